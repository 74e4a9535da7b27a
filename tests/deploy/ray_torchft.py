"""Train with Ray Train's `TorchftConfig` and torchft's API. Only the call of `start_ray` mentions ftkit.

The second of two workers kills itself once. Each worker process keeps its first and last step and its
weights in a JSON file.
"""

import json
import os
import signal
from datetime import timedelta
from pathlib import Path

import torch

STEPS, KILL_AT = 12, 5


def create(seed):
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        model = torch.nn.Linear(4, 2)
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def loss(model, step, rank):
    inputs = torch.randn(8, 4, generator=torch.Generator().manual_seed(2 * step + rank))
    return (model(inputs) - inputs[:, :2]).square().mean()


def work(config):
    import ray.train
    from torchft import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo
    from torchft.checkpointing.pg_transport import PGTransport

    rank, folder = ray.train.get_context().get_world_rank(), Path(config["folder"])
    model, inner = create(seed=rank)

    def load(state):
        model.load_state_dict(state["model"])
        inner.load_state_dict(state["optimizer"])

    def save():
        return {"model": model.state_dict(), "optimizer": inner.state_dict()}

    # Ray's RANK and WORLD_SIZE count all workers, so its programs describe their own group.
    group, limit = ProcessGroupGloo(), timedelta(seconds=60)
    transport = PGTransport(group, timeout=limit, device=torch.device("cpu"))
    place = {"replica_id": f"train_{rank}", "rank": 0, "world_size": 1}
    manager = Manager(group, load, save, 2, timeout=limit, checkpoint_transport=transport, **place)
    wrapped, optimizer, steps = DistributedDataParallel(manager, model), Optimizer(manager, inner), []
    while manager.current_step() < STEPS:
        optimizer.zero_grad()
        step = manager.current_step()
        loss(wrapped, step, rank).backward()
        optimizer.step()
        if manager.current_step() > step:
            steps.append(step + 1)
            life = {"rank": rank, "steps": [steps[0], steps[-1]], "weights": model.weight.tolist()}
            (folder / f"worker-{os.getpid()}.json").write_text(json.dumps(life))
            if rank == 1 and step + 1 == KILL_AT:
                os.kill(os.getpid(), signal.SIGKILL)
    manager.shutdown()


def main():
    from ray.train import FailureConfig, RunConfig, ScalingConfig
    from ray.train.torch import TorchTrainer
    from ray.train.v2.torch.torchft_config import TorchftConfig

    import ftkit.torchft
    from tests.deploy.offline import start_ray

    start_ray(runtime_env={"env_vars": ftkit.torchft.install()})
    TorchTrainer(
        work,
        train_loop_config={"folder": os.getcwd()},
        torch_config=TorchftConfig(lighthouse_kwargs={"min_replicas": 2}, backend="gloo"),
        scaling_config=ScalingConfig(num_workers=2),
        run_config=RunConfig(storage_path=os.getcwd(), failure_config=FailureConfig(max_failures=1)),
    ).fit()


if __name__ == "__main__":
    main()
