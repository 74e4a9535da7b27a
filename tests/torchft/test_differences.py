"""The switch names what it does differently from torchft, and commits no aborted result."""

import gc
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor

from ftkit import torchft
from ftkit.config.torchft import with_torchft
from ftkit.errors import AlreadyFinished, ConfigError
from ftkit.torchft import groups, switch
from tests.algorithms.hsdp_world import World
from tests.conftest import wait_until

ALONE = {"alone": True, "handle_sigterm": False}


class Clamping(groups.ProcessGroupGloo):
    def allreduce(self, tensors, opts):
        return super().allreduce([tensor.clamp_(-1, 1) for tensor in tensors], opts)


class OtherNetwork(groups.ProcessGroupGloo):
    def _create_pg(self, store, rank, world_size):
        raise NotImplementedError


class Compressing(torchft.HTTPTransport):
    def send_checkpoint(self, *given):
        raise NotImplementedError


class Summing(switch.Manager):
    def allreduce(self, tensor):
        return super().allreduce(tensor, average=False)


class Median(switch.LocalSGD):
    def _average(self):
        raise NotImplementedError


class Named(groups.ProcessGroupGloo):
    def __init__(self):
        super().__init__(10)

    def _describe(self):
        return "it overrides nothing"


def test_each_override_that_ftkit_does_not_call_is_refused_and_no_other():
    def refused(what):
        return pytest.raises(ConfigError, match=f"^{what},")

    model, patched = torch.nn.Linear(1, 1), groups.ProcessGroupGloo()
    patched.allreduce = print
    for group, what in (
        (groups.ErrorSwallowingProcessGroupWrapper(Clamping()), "Clamping overrides allreduce"),
        (OtherNetwork(), "OtherNetwork overrides _create_pg"),
        (patched, "ProcessGroupGloo overrides allreduce"),
    ):
        with refused(what):
            switch.Manager(group, **ALONE)
    switch.Manager(Named(), checkpoint_transport=torchft.HTTPTransport(), **ALONE).shutdown()
    with refused("Compressing overrides send_checkpoint"):
        switch.Manager(checkpoint_transport=Compressing(), **ALONE)
    with Summing(**ALONE) as manager, refused("Summing overrides allreduce"):  # The script's calls reach it.
        torchft.DistributedDataParallel(manager, model)
    optimizer = torch.optim.SGD(model.parameters())
    with switch.Manager(**ALONE) as manager, refused("Median overrides _average"):
        Median(manager, model, optimizer, 2).__enter__()


def receive_without_the_heap(place, _):
    state = {"weight": distribute_tensor(torch.arange(4.0), init_device_mesh("cpu", (1,)), [Shard(0)])}
    sender, receiver = torchft.HTTPTransport(), torchft.HTTPTransport(state_dict=lambda: state)
    sender.send_checkpoint([1], 1, state)
    found = [torchft.HTTPTransport().recv_checkpoint(0, sender.metadata(), 1)]
    gc.freeze()  # The search of the heap now finds nothing.
    found += [one.recv_checkpoint(0, sender.metadata(), 1) for one in (sender, receiver)]
    sender.shutdown()
    return [one["weight"].to_local().tolist() for one in found]


@pytest.mark.slow
def test_a_transport_finds_a_mesh_in_an_example_state_or_else_on_the_heap(tmp_path):
    with closing(World(tmp_path, "", groups=1, ranks=1)) as world:
        assert world.run(receive_without_the_heap) == [[[0, 1, 2, 3]] * 3]


def test_the_switch_wins_over_a_folder_beside_the_script_and_keeps_the_sites_module(tmp_path):
    (tmp_path / "torchft").mkdir()
    (tmp_path / "torchft/__init__.py").touch()
    (tmp_path / "site").mkdir()
    (tmp_path / "site/sitecustomize.py").write_text("print('site')")
    (tmp_path / "train.py").write_text("import importlib.util as u; print(u.find_spec('torchft').origin)")
    environment = os.environ | with_torchft({"PYTHONPATH": str(tmp_path / "site")})
    said = subprocess.check_output([sys.executable, tmp_path / "train.py"], env=environment, text=True)
    assert said.split() == ["site", os.path.join(torchft.DIRECTORY, "torchft.py")]


@pytest.fixture
def pair(etcd_url, job, fork_server):
    """Run `train(manager, net, until)` on a replica, and on a second one that joins after three steps."""

    def run(train, *, has_state=True, **more):
        steps = {}

        def replica(name):
            net = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Tanh(), torch.nn.Linear(4, 1))
            wait_until(lambda: name == "r1" or steps.get("r1", 0) >= 3)
            state = (net.load_state_dict, net.state_dict) if has_state else (None, None)
            options = {"etcd": etcd_url, "job": job, "replica_id": name, "handle_sigterm": False}
            with switch.Manager(groups.ProcessGroupGloo(), *state, 1, **options | more) as manager:
                steps[name] = 0
                step, together = train(manager, net), 0
                while together < 5:
                    step()
                    steps[name] += 1
                    together += manager.num_participants() == 2 or (
                        "world_size_mode" in more and "r0" in steps
                    )
                    time.sleep(0.2 if "world_size_mode" in more else 0.01)
            return [parameter.tolist() for parameter in net.parameters()]

        with ThreadPoolExecutor(2) as pool:
            return list(pool.map(replica, ["r1", "r0"]))

    return run


def average(manager, net):
    for parameter in net.parameters():
        manager.allreduce(parameter.grad).wait()


def forward_first(manager, net):
    optimizer = switch.Optimizer(manager, torch.optim.SGD(net.parameters(), lr=0.1))

    def step():
        loss = net(torch.randn(8, 4)).square().mean()
        optimizer.zero_grad()
        loss.backward()
        average(manager, net)
        optimizer.step()

    return step


def two_optimizers(manager, net):
    optimizers = [switch.Optimizer(manager, torch.optim.SGD(net[at].parameters(), lr=0.1)) for at in (0, 2)]

    def step():
        for optimizer in optimizers:
            optimizer.zero_grad()
        assert manager.current_step() % 2 == 0, "no replica joins between the two updates"
        net(torch.randn(8, 4)).square().mean().backward()
        average(manager, net)
        time.sleep(0.1)  # The join is almost certain to become ready here.
        for optimizer in optimizers:
            optimizer.step()

    return step


def in_turns(manager, net):
    optimizers = [switch.Optimizer(manager, torch.optim.SGD(net[at].parameters(), lr=0.1)) for at in (0, 2)]

    def step():
        for turn, optimizer in enumerate(optimizers):
            optimizer.zero_grad()
            assert manager.current_step() % 2 == turn, "no replica joins between the two turns"
            net(torch.randn(8, 4)).square().mean().backward()
            average(manager, net)
            time.sleep(0.1 * (1 - turn))
            optimizer.step()

    return step


@pytest.mark.slow
def test_a_join_despite_shrink_only_is_named(pair, caplog):
    def train(manager, net):
        def step():
            for turn in range(2):
                manager.start_quorum(shrink_only=manager.current_step() % 2 == 1 and turn == 1)
                manager.should_commit()

        return step

    pair(train)
    assert "has joined in start_quorum(shrink_only=True)" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("train", [forward_first, two_optimizers, in_turns])
def test_a_replica_joins_whatever_the_order_of_the_calls(pair, train, caplog):
    first, second = pair(train)
    assert first == second
    assert not [text for text in caplog.messages if "torchft" in text or "diverged" in text]
    assert not torch.nn.modules.module._global_forward_pre_hooks


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [False, True])
def test_passes_before_the_quorum_are_named_only_if_torchft_would_heal_later(pair, caplog, is_async):
    """A script with an outer step of its own runs its inner steps without the manager."""

    def train(manager, net):
        def step():
            net(torch.randn(8, 4)).sum().backward()
            manager.start_quorum()
            votes.append(manager.should_commit())

        return step

    votes = []
    pair(train, use_async_quorum=is_async)
    assert all(votes) != is_async
    assert ("a forward pass ran before start_quorum" in caplog.text) == is_async


@pytest.mark.slow
def test_a_joiner_warns_if_no_state_is_registered(pair, caplog):
    pair(lambda manager, net: lambda: (manager.start_quorum(), manager.should_commit()), has_state=False)
    assert "the script has registered none" in caplog.text


@pytest.mark.slow
def test_a_spare_that_torchft_would_have_trained_does_not_exit_as_a_success(pair):
    """Scripts save the model on replica 0, after a loop that a spare never leaves."""
    with pytest.raises((ConfigError, AlreadyFinished), match="may rely on it to save the model"):
        pair(forward_first, world_size_mode=torchft.WorldSizeMode.FIXED_WITH_SPARES)


def own_collective(place, settings, device, waits):
    """The peer dies before the script's all-reduce. The backward pass alone could be salvaged."""
    group = (groups.ProcessGroupNCCL if device == "cuda" else groups.ProcessGroupGloo)()
    net, seen = torch.nn.Linear(8, 1, device=device), []
    with switch.Manager(group, net.load_state_dict, net.state_dict, **settings) as manager:
        model = torchft.DistributedDataParallel(manager, net)
        for step in range(4):
            manager.start_quorum()
            if place.group == 1 and step == 2:
                time.sleep(1)
                os._exit(9)
            total = torch.ones(8, device=device)
            work = group.allreduce([total], dist.AllreduceOptions())
            try:
                is_seen = waits and work.wait() and group.errored() is not None
            except RuntimeError:
                is_seen = device == "cpu"  # torchft's NCCL group does not raise.
            model(torch.ones(8, device=device)).sum().backward()
            is_committed = manager.should_commit()
            seen.append((is_seen, is_committed and total[0].item()))
    return seen


@pytest.mark.slow
@pytest.mark.parametrize("waits", [True, False])
@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def test_a_step_whose_own_collective_was_aborted_is_not_committed(tmp_path, etcd_url, device, waits):
    with closing(World(tmp_path, etcd_url, groups=2, ranks=1, device=device)) as world:
        seen, _ = world.run(own_collective, device, waits, min_replicas=1, expected_replicas=2)
    assert seen == [(False, 2), (False, 2), (waits, False), (False, 1)]
