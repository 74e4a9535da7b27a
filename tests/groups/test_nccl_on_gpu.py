"""Test torch's real NCCL classes under the faults that they handle worst."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import timedelta
from pathlib import Path
from threading import Timer
from typing import Any

import pytest
import torch
import torch.distributed as dist

import ftkit
from ftkit.errors import Aborted, GroupError
from ftkit.groups import communicator, nccl
from ftkit.groups.store import RendezvousStore
from tests.algorithms.hsdp_world import Place, World
from tests.conftest import wait_until

pytestmark = [pytest.mark.gpu, pytest.mark.slow]
emulated = pytest.mark.skipif("EMULATED_NETWORK" not in os.environ, reason="needs tests/emulator")

LONG = timedelta(seconds=15)


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Any]:
    world, store = World(tmp_path, "", groups=3, ranks=1, device="cuda"), RendezvousStore()
    yield lambda case: world.run(in_a_group, case, store.address, tmp_path)
    world.close()
    store.close()


class Member:
    def __init__(self, rank: int, store: str, folder: Path) -> None:
        self.rank, self._store, self._folder, self._quorum = rank, store, folder, 0
        self.group = nccl.ProcessGroupNCCL(timeout_s=30, device="cuda")

    def meet(self, size: int) -> None:
        self._quorum += 1
        self.group.configure(self._store, f"epoch/{self._quorum}", self.rank, size, timeout_s=30)

    def count(self) -> float:
        one = torch.ones(2**16, device="cuda")
        self.group.allreduce(one).wait(LONG)
        return one[0].item()

    def wait_for_all(self, where: str, size: int) -> None:
        (self._folder / f"{where}.{self.rank}").touch()
        wait_until(lambda: len([*self._folder.glob(f"{where}.*")]) == size)


def in_a_group(place: Place, _: object, case: Any, store: str, folder: Path) -> Any:
    """Run a case, and check that the first two members can continue afterwards."""
    # After a collective of the script's own, torch and NCCL ignore changes of their environment variables.
    dist.all_reduce(torch.ones(1, device="cuda"))
    member = Member(place.group, store, folder)
    with member.group:
        member.meet(3)
        assert member.count() == 3
        member.wait_for_all("begun", 3)
        case(member)
        if member.rank < 2:
            member.meet(2)
            assert member.count() == 2
            member.wait_for_all("ended", 2)
    return True


def order(fault: str) -> None:
    Path(os.environ["EMULATED_NETWORK"], f"{fault}.{os.getpid()}").touch()


def one_stays_away(member: Member) -> None:
    if member.rank == 2:
        return member.wait_for_all("waited", 3)
    work = member.group.allreduce(torch.ones(2**16, device="cuda"))
    work.synchronize()
    with pytest.raises(GroupError, match="within the timeout"):
        work.wait(timedelta(seconds=0.1))
    assert member.group.errored() is None
    member.wait_for_all("waited", 3)
    member.group.abort("a peer is gone")
    torch.cuda.synchronize()
    with pytest.raises(Aborted):
        work.wait(LONG)
    return None


def test_an_abort_frees_the_device_of_a_collective_that_waits(run: Any) -> None:
    assert all(run(one_stays_away))


def longest_pause_of_python(place: Place, _: object, store: str) -> float:
    """Return the longest time for which this thread could not run while a communicator was initialized."""
    os.environ["EMULATED_NCCL_INIT_MS"] = "6000"
    longest = 0.0
    with nccl.ProcessGroupNCCL(timeout_s=30, device="cuda") as group, ThreadPoolExecutor(1) as pool:
        forming = pool.submit(group.configure, store, "slow", place.group, 2, timeout_s=30)
        while not forming.done():
            before = time.monotonic()
            time.sleep(0.01)
            longest = max(longest, time.monotonic() - before)
        forming.result()
    return longest


@emulated
def test_other_threads_run_while_a_communicator_is_initialized(tmp_path: Path) -> None:
    """If a joiner dies meanwhile, the initialization lasts for minutes, and the survivors must train on."""
    with (
        closing(World(tmp_path, "", groups=2, ranks=1, device="cuda")) as world,
        closing(RendezvousStore()) as store,
    ):
        assert max(world.run(longest_pause_of_python, store.address)) < 3


def many_steps(member: Member) -> None:
    before = torch.cuda.memory_allocated()
    for step in range(50):
        if step % 10 == 0:
            member.meet(3)
        member.count()
    wait_until(lambda: torch.cuda.memory_allocated() - before < 2**20)


def test_steps_and_quorums_leak_no_memory(run: Any) -> None:
    assert all(run(many_steps))


def one_dies_while_forming(member: Member) -> None:
    communicator._HANGS_S = 1.0
    if member.rank == 2:
        order("die-while-forming")
    Timer(1.0, member.group.abort).start()
    with suppress(Aborted):
        member.meet(3)
    time.sleep(2 * communicator._HANGS_S)


@emulated
def test_a_death_while_the_communicator_forms_neither_crashes_nor_blocks_the_others(run: Any) -> None:
    assert run(one_dies_while_forming) == [True, True, None]


def the_network_breaks(member: Member) -> None:
    """Before the error, another thread queries collectives during launches, as the watchdog does."""
    works = [member.group.allreduce(torch.ones(3, device="cuda")) for _ in range(20)]
    with ThreadPoolExecutor() as pool:
        asking = pool.submit(lambda: [work.wait(LONG) for work in works])
        while len(works) < 60:
            works.append(member.group.allreduce(torch.ones(3, device="cuda")))
        asking.result()
    works[-1].wait(LONG)
    member.wait_for_all("warm", 3)
    if member.rank == 0:
        work = member.group.allreduce(torch.ones(3, device="cuda"))
        order("break")
        with pytest.raises(GroupError, match=r"failed.*NCCL"):
            work.wait(LONG)
    member.wait_for_all("broken", 3)


@emulated
def test_an_error_of_the_network_fails_the_group_but_not_the_process(run: Any) -> None:
    assert all(run(the_network_breaks))


def one_never_connects(member: Member) -> None:
    """Without the interruption, each of these launches would block for 30 minutes."""
    group, large = member.group, torch.ones(2**21, device="cuda")
    launches = {
        "bucket": lambda: group.allreduce(large),
        "transfer": lambda: (group.send, group.recv)[member.rank](large, 2),
        "timeout": lambda: group.allreduce(large),
    }
    for name, launch in launches.items():
        group.timeout_s = 1.0 if name == "timeout" else 30.0
        member.meet(3)
        member.wait_for_all(f"formed-{name}", 3)
        if member.rank < 2:
            if name != "timeout":
                Timer(0.5, group.abort).start()
            with pytest.raises(GroupError, match="within 1 s" if name == "timeout" else "aborted"):
                launch().wait(LONG)
            torch.cuda.synchronize()
        member.wait_for_all(f"interrupted-{name}", 3)
    group.timeout_s = 30.0


def test_a_launch_that_connects_to_an_absent_peer_can_be_interrupted(run: Any) -> None:
    """NCCL connects inside the first launch that needs a peer, and torch polls until that has succeeded."""
    assert all(run(one_never_connects))


def sends_in_a_ring(member: Member) -> None:
    sent, received = torch.full((2**18,), member.rank + 1.0, device="cuda"), torch.zeros(2**18, device="cuda")
    steps = [
        lambda: member.group.send(sent, (member.rank + 1) % 3),
        lambda: member.group.recv(received, (member.rank - 1) % 3),
    ]
    for step in steps if member.rank == 0 else steps[::-1]:
        step().wait(LONG)
    assert received[-1].item() == (member.rank - 1) % 3 + 1


def test_send_and_recv_move_a_tensor_between_two_ranks(run: Any) -> None:
    assert all(run(sends_in_a_ring))


def meets_on_the_first_gpu(place: Place, _: object, store: str, folder: Path) -> str:
    member = Member(place.group, store, folder)
    with member.group, pytest.raises(GroupError) as error:
        member.meet(2)
    return str(error.value)


def test_replicas_that_share_a_gpu_get_an_error_with_advice(tmp_path: Path) -> None:
    """This happens when a script calls `model.cuda()` and is launched several times on one host."""
    with (
        closing(World(tmp_path, "", groups=2, ranks=1)) as world,  # No process is given a GPU of its own.
        closing(RendezvousStore()) as store,
    ):
        told = world.run(meets_on_the_first_gpu, store.address, tmp_path)
    assert any("--devices-per-group" in text for text in told), told


def one_freezes(place: Place, settings: dict[str, Any], folder: Path) -> Any:
    communicator._HANGS_S, communicator._LINGERS_S = 3.0, 1.0
    net = torch.nn.Linear(4, 1, device="cuda")
    with ftkit.Manager(**settings) as manager:
        model, optimizer = ftkit.prepare(manager, net, torch.optim.SGD(net.parameters(), lr=0.1))
        for step in manager.steps(8):
            if place.group == 2 and step == 3:
                os.kill(os.getpid(), signal.SIGSTOP)
            optimizer.zero_grad()
            model(torch.ones(4, device="cuda")).sum().backward()
            optimizer.step()
        time.sleep(manager.settings.collective_timeout + 2)  # The abort is still waiting after its limit.
        answer = manager.num_participants(), net.bias.item()
    (folder / f"done.{place.group}").touch()
    return answer


@emulated
def test_a_frozen_rank_ends_no_neighbor_although_their_aborts_wait_for_it(
    tmp_path: Path, etcd_url: str
) -> None:
    """NCCL behaves like that in a default Docker container."""
    with closing(World(tmp_path, etcd_url, groups=3, ranks=1, device="cuda")) as world:
        world.run(abort_like_a_container)
        frozen = world.processes[2]
        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(
                world.run, one_freezes, tmp_path, min_replicas=1, expected_replicas=3, timeout=10
            )
            wait_until(lambda: len([*tmp_path.glob("done.*")]) == 2 or running.done(), 90)
            frozen.kill()
            first, second, _ = running.result()
    assert first == second
    assert first[0] == 2


def abort_like_a_container(place: Place, _: object) -> bool:
    os.environ["NCCL_CUMEM_HOST_ENABLE"] = "0"
    return True


def chooses_its_gpu_late(place: Place, _: object, store: str) -> Any:
    torch.cuda.set_device(0)
    with nccl.ProcessGroupNCCL(timeout_s=30) as group:
        torch.cuda.set_device(place.group)
        group.configure(store, "late", place.group, 2)
        group.allreduce(total := torch.ones(1, device="cuda")).wait()
        return group.device.index, total.item()


def test_a_script_may_set_its_device_after_it_has_created_the_group(tmp_path: Path) -> None:
    """torchft's group allows that. All ranks would otherwise stay on GPU 0."""
    if torch.cuda.device_count() < 2:
        pytest.skip("it is about two devices")
    with closing(World(tmp_path, "", groups=2, ranks=1)) as world, closing(RendezvousStore()) as store:
        assert world.run(chooses_its_gpu_late, store.address) == [(0, 2), (1, 2)]


def callbacks_follow(member: Member) -> None:
    group, seen = member.group, []

    def halve(future: torch.futures.Future[Any]) -> torch.Tensor:
        seen.append((len(future.value()[0]), torch.cuda.current_device()))
        return future.value()[0].div_(2)

    def reduce_again(future: torch.futures.Future[Any]) -> torch.Tensor:
        return group.allreduce(future.value()[0]).get_future().wait()[0]

    with torch.cuda.stream(torch.cuda.Stream()):
        sizes = [2**20, 4, 2**10]
        works = [group.allreduce(torch.ones(size, device="cuda")) for size in sizes]
        futures = [work.get_future().then(halve) for work in works]
        assert [(future.wait() + 1).max().item() for future in futures] == [2.5] * 3
    assert seen == [(size, group.device.index) for size in sizes]
    assert group.allreduce(torch.ones(1, device="cuda")).get_future().then(reduce_again).wait().item() == 9
    member.wait_for_all("reduced", 3)
    if member.rank == 0:
        future = group.allreduce(torch.ones(1, device="cuda")).get_future()
        group.abort()
        with pytest.raises(Aborted):
            future.wait()
    member.wait_for_all("aborted", 3)


def test_the_callbacks_of_futures_run_in_order_on_the_groups_gpu_and_stream(run: Any) -> None:
    """A new thread would use GPU 0, and the script's stream would not wait for the callback's kernels."""
    assert all(run(callbacks_follow))
