"""NCCL finds room for each new communicator, although torch's cache has filled the GPU."""

from __future__ import annotations

import gc
import os
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

import ftkit
from ftkit.errors import GroupError
from ftkit.groups.nccl import ProcessGroupNCCL
from ftkit.groups.store import RendezvousStore
from tests.algorithms import hsdp_world
from tests.algorithms.hsdp_world import Place, World, manager
from tests.conftest import wait_until
from tests.emulator.control import emulated, fill_cache

pytestmark = [pytest.mark.gpu, pytest.mark.slow, emulated]

MIB = 1 << 20
BUFFERS = 128 * MIB
"""The size of each of the emulated NCCL's allocations."""


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Any]:
    with (
        closing(World(tmp_path, "", groups=2, ranks=1, device="cuda")) as world,
        closing(RendezvousStore()) as store,
    ):
        yield lambda case, *arguments: world.run(in_a_pair, case, store.address, *arguments)


def in_a_pair(place: Place, _: object, case: Any, store: str, *arguments: Any) -> bool:
    with ProcessGroupNCCL(timeout_s=30) as group:
        names = map(str, range(100))
        case(group, lambda: group.configure(store, next(names), place.group, 2, timeout_s=30), *arguments)
    return True


def count(group: ProcessGroupNCCL, size: int = 1) -> float:
    ones = torch.ones(size, device="cuda")
    group.allreduce(ones).wait(timedelta(seconds=30))
    return ones[0].item()


def without_room(group: ProcessGroupNCCL, meet: Any) -> None:
    fill_cache()
    with (
        mock.patch.object(torch.cuda, "empty_cache"),
        pytest.raises(GroupError, match="unhandled cuda error"),
    ):
        meet()
    meet()
    assert count(group) == 2


def test_a_communicator_fails_beside_a_full_cache_unless_ftkit_makes_room(run: Any) -> None:
    """The first attempt has the planted bug, which shows that the other tests can fail."""
    assert all(run(without_room))


def refilled(group: ProcessGroupNCCL, meet: Any) -> None:
    os.environ["EMULATED_NCCL_INIT_MS"] = "5000"
    fill_cache()
    with ThreadPoolExecutor() as pool:
        meeting = pool.submit(meet)
        wait_until(lambda: torch.cuda.memory_reserved() < BUFFERS)
        fill_cache()
        meeting.result()
    assert count(group) == 2


def test_the_script_may_fill_the_cache_again_during_an_initialization(run: Any) -> None:
    """Training continues for the seconds that NCCL needs, and NCCL allocates late."""
    assert all(run(refilled))


def ahead(group: ProcessGroupNCCL, meet: Any, store: str) -> None:
    meet()
    os.environ["EMULATED_NCCL_INIT_MS"] = "1000"
    empty, callers = torch.cuda.empty_cache, set()

    def note_and_empty() -> None:
        callers.add((threading.get_ident(), len(group.session().pending)))
        empty()

    fill_cache()
    with mock.patch.object(torch.cuda, "empty_cache", note_and_empty):
        attempt = group.prepare(store, "ahead", group.rank, 2, timeout_s=30)
        pending = torch.ones(1, device="cuda")
        while pending.item():
            pending.fill_(not attempt.decided.is_set())
            group.allreduce(pending).wait()
        attempt.result()
    assert callers == {(threading.get_ident(), 0)}
    group.adopt(attempt)
    assert count(group) == 2


def test_beside_a_communicator_in_use_only_its_thread_empties_the_cache(run: Any) -> None:
    """Behind a kernel that waits for a dead peer, the allocator's lock could freeze all Python threads."""
    with closing(RendezvousStore()) as store:
        assert all(run(ahead, store.address))


def peak_is_reset(group: ProcessGroupNCCL, meet: Any) -> None:
    meet()
    held = [torch.empty(1024 * MIB, dtype=torch.uint8, device="cuda") for _ in range(15)]
    del held
    count(group)
    torch.cuda.reset_peak_memory_stats()
    assert not group.has_room_for_next()


def test_the_scripts_peak_counts_although_the_script_has_reset_torchs_figure(run: Any) -> None:
    assert all(run(peak_is_reset))


def first_uses(group: ProcessGroupNCCL, meet: Any) -> None:
    meet()
    tensor = torch.ones(2**19, device="cuda")
    launches = [
        lambda: group.allreduce(tensor),
        lambda: (group.send, group.recv)[group.rank](tensor, 1 - group.rank),
        lambda: group.allgather_into_tensor(tensor, tensor[: 2**18].clone()),
    ]
    for launch in launches:
        fill_cache()
        launch().wait(timedelta(seconds=30))
    fill_cache()
    with mock.patch.object(torch.cuda, "empty_cache", side_effect=AssertionError("a steady step is slowed")):
        for launch in launches:
            launch().wait(timedelta(seconds=30))


def test_only_the_first_launch_of_each_kind_makes_room(run: Any) -> None:
    """NCCL allocates again when it first uses an algorithm or a peer, and the cache may be full by then."""
    assert all(run(first_uses))


def with_free_memory(group: ProcessGroupNCCL, meet: Any) -> None:
    torch.empty(100 * MIB, dtype=torch.uint8, device="cuda")
    meet()
    assert count(group, 2**19) == 2
    assert group.has_room_for_next()
    assert torch.cuda.memory_reserved() >= 100 * MIB


def test_the_cache_stays_while_much_memory_is_free(run: Any) -> None:
    assert all(run(with_free_memory))


def room_for_one(group: ProcessGroupNCCL, meet: Any) -> None:
    meet()
    held = [torch.empty(1024 * MIB, dtype=torch.uint8, device="cuda") for _ in range(15)]
    held.append(torch.empty(torch.cuda.mem_get_info()[0] - BUFFERS // 2, dtype=torch.uint8, device="cuda"))
    assert not group.has_room_for_next()
    for _ in range(3):
        meet()
        assert count(group) == 2


def test_the_old_communicator_is_freed_first_if_two_do_not_fit(run: Any) -> None:
    assert all(run(room_for_one))


def beyond_the_margin(group: ProcessGroupNCCL, meet: Any, is_launch: bool) -> None:
    with mock.patch("ftkit.groups.headroom.MARGIN_BYTES", 0):
        if is_launch:
            meet()
        fill_cache()
        with pytest.raises(GroupError, match="unhandled cuda error"):
            count(group, 2**19) if is_launch else meet()
        meet()
        fill_cache()
        assert count(group, 2**19) == 2


@pytest.mark.parametrize("is_launch", [False, True])
def test_a_communicator_that_needs_more_than_the_margin_fails_only_once(run: Any, is_launch: bool) -> None:
    assert all(run(beyond_the_margin, is_launch))


def aborted(group: ProcessGroupNCCL, meet: Any) -> None:
    gc.disable()
    meet()
    before = torch.cuda.memory_allocated()
    count(group, 2**19)
    if group.rank == 0:
        work = group.allreduce(torch.ones(2**19, device="cuda"))
        group.abort()
        with suppress(GroupError):
            work.wait(timedelta(seconds=30))
        del work
    meet()
    wait_until(lambda: torch.cuda.memory_allocated() < before + MIB, 10)


def test_an_aborted_collective_frees_its_tensors_without_a_garbage_collection(run: Any) -> None:
    """Python rarely collects old cycles, so each death of a peer would cost a copy of the gradients."""
    assert all(run(aborted))


class Trainer:
    def __init__(self, own: ftkit.Manager) -> None:
        net = torch.nn.Linear(256, 256, device="cuda")
        inner = torch.optim.SGD(net.parameters(), lr=1e-3)
        own.register_state({"model": net, "optimizer": inner})
        self._net, self._optimizer = ftkit.DistributedDataParallel(own, net), ftkit.Optimizer(own, inner)

    def step(self) -> bool:
        self._optimizer.zero_grad()
        time.sleep(0.02)
        self._net(torch.ones(1, 256, device="cuda")).square().mean().backward()
        self._optimizer.step()
        return self._optimizer.committed


def through_changes(place: Place, settings: dict[str, Any], folder: Path, changes: int) -> Any:
    """Let the third replica join and leave. The others fill their caches before each of these changes."""

    def is_filled(change: int) -> bool:
        return len([*folder.glob(f"filled-{change}-*")]) == 2

    if place.group == 2:
        for change in range(0, changes, 2):
            wait_until(lambda change=change: is_filled(change), 100)
            with suppress(ftkit.Left), manager(settings) as own:
                trainer = Trainer(own)
                while not is_filled(change + 1):
                    trainer.step()
                raise ftkit.Left("the others are ready for the next change")
        return True
    failed, outside, size = 0, [], 0
    before = outside_torch()  # From torch 2.15 on, the script's own group has already made its communicator.
    with manager(settings) as own:
        trainer = Trainer(own)
        while not is_filled(changes):
            failed += not trainer.step() and len(outside) <= changes
            if own.num_participants() != size and len(outside) <= changes:
                size = own.num_participants()
                # The old communicator is freed in the background. The new one has made three allocations.
                with suppress(AssertionError):
                    wait_until(lambda: outside_torch() - before <= 3 * BUFFERS, 5)
                fill_cache()
                outside.append(((outside_torch() - before) // MIB, torch.cuda.memory_allocated() // 1024))
                (folder / f"filled-{len(outside) - 1}-{place.group}").touch()
    return failed, outside


def outside_torch() -> int:
    free, total = torch.cuda.mem_get_info()
    return total - free - torch.cuda.memory_reserved()


@pytest.mark.timeout(1300)
@pytest.mark.parametrize("changes", [12, pytest.param(200, marks=pytest.mark.extended)])
def test_membership_changes_on_a_full_cache_fail_no_step_and_leak_no_memory(
    changes: int, tmp_path: Path, etcd_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hsdp_world, "ANSWER_S", 100 + 5 * changes)
    with closing(World(tmp_path, etcd_url, groups=3, ranks=1, device="cuda")) as world:
        *members, _ = world.run(through_changes, tmp_path, changes, min_replicas=2)
    for failed, used in members:
        print(f"{len(used) - 1} changes, {failed} failed steps")
        print("(MiB of NCCL, KiB of tensors):", sorted(set(used)))
        assert (failed, len(used)) == (0, changes + 1)
        assert max(nccl for nccl, _ in used) <= 3 * BUFFERS // MIB
        assert max(tensors for _, tensors in used) <= 4 * 257  # The weights take 257 KiB.


def without_statistics(group: ProcessGroupNCCL, meet: Any) -> None:
    refusal = RuntimeError("CUDAPluggableAllocator does not yet support getDeviceStats")
    with mock.patch.object(torch.cuda, "memory_stats_as_nested_dict", side_effect=refusal):
        meet()
        assert count(group) == 2


def test_an_allocator_without_statistics_does_not_fail_the_launches(run: Any) -> None:
    """This stands for a pluggable allocator, with which the NCCL class of newer torch fails by itself."""
    assert all(run(without_statistics))
