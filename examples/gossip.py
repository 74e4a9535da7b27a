"""Train by gossip: after each step, a member averages its weights with those of one peer.

FTKIT_ETCD=embedded FTKIT_TOKEN=a-secret python examples/gossip.py NAME [STEPS]
With GPUs, give each member its own in CUDA_VISIBLE_DEVICES.

The planned batch does not apply, because the members average weights with each other and share no step.
"""

import sys

import torch
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import ftkit
from ftkit.config import Settings
from ftkit.errors import GroupError
from transport import HTTPTransport, TransportError

if len(sys.argv) not in (2, 3):
    sys.exit("usage: gossip.py NAME [STEPS]")
name, steps = sys.argv[1], int(sys.argv[2]) if len(sys.argv) > 2 else 20_000
device = "cuda" if torch.cuda.is_available() else "cpu"
model = torch.nn.Linear(8, 1, device=device)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
weights = parameters_to_vector(model.parameters()).detach()
vector_to_parameters(weights, model.parameters())  # The parameters are now views of `weights`.
received = torch.empty_like(weights)  # A transfer that fails halfway must not reach the model.


def catch_up(quorum, step):
    """Return the job's step. A member that has not trained yet first fetches a peer's weights."""
    all_steps = torch.zeros(group.size, dtype=torch.long, device=device)
    group.allgather_into_tensor(all_steps, torch.tensor([step], device=device)).wait()
    source, version = list(quorum.members)[all_steps.argmax()], str(quorum.id)
    if source == name:
        transport.publish(version, {"weights": weights}, snapshot=True)
        print(f"quorum {version}: serving {weights.sum():.6f} to {group.size} members", flush=True)
    elif step == 0:
        quorum.on_end(lambda why: transport.abort(version))
        transport.fetch([quorum.members[source]["url"]], version, {"weights": received}, deadline_s=60)
        weights.copy_(received)
        print(f"quorum {version}: starting from {weights.sum():.6f} of {source}", flush=True)
    return int(all_steps.max())


def train(step):
    inputs = torch.randn(32, 8, device=device)
    optimizer.zero_grad()
    loss = (model(inputs) - inputs.sum(1, keepdim=True)).square().mean()
    loss.backward()
    optimizer.step()
    if group.size > 1:
        distance = 1 + step % (group.size - 1)
        target, source = (group.rank + distance) % group.size, (group.rank - distance) % group.size
        group.exchange(send={target: weights}, recv={source: received}).wait()
        weights.lerp_(received, 0.5)
    if (step + 1) % 100 == 0:
        print(f"step {step + 1}: loss {loss:.6f}", flush=True)


env, step = Settings.resolve(), 0
if env.token is None:
    sys.exit("set FTKIT_TOKEN to the same secret for all members")
with (
    HTTPTransport(token=env.token, hides_token=True, bind=env.bind, advertise=env.advertise) as transport,
    (ftkit.ProcessGroupNCCL if device == "cuda" else ftkit.ProcessGroupGloo)() as group,
    ftkit.Membership(name, {"url": transport.address}, job="gossip") as membership,
):
    while step < steps:
        quorum = membership.wait()
        try:
            group.configure_from(quorum)  # The group is aborted when the quorum ends.
            step = catch_up(quorum, step)
            while step < steps and quorum.is_current:
                train(step)
                step += 1
        except (GroupError, TransportError) as error:
            print(f"quorum {quorum.id} has ended: {error}", flush=True)
            quorum.end(str(error))  # All members then continue in a new quorum.
