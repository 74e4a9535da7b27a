"""Test NCCL groups on a stand-in with torch's timing; `test_nccl_on_gpu.py` uses the real classes."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest
import torch
import torch.distributed as dist

from ftkit.errors import Aborted, ConfigError, GroupError
from ftkit.groups import nccl, torch_nccl
from ftkit.groups.nccl import ProcessGroupNCCL
from ftkit.groups.store import RendezvousStore
from tests.conftest import wait_until
from tests.runtime import nccl_stand_in

HAS_NCCL = dist.is_nccl_available() and torch.cuda.is_available()


@pytest.mark.skipif(HAS_NCCL, reason="there is a CUDA device")
def test_without_a_device_the_error_says_what_to_use() -> None:
    with pytest.raises(ConfigError, match="use ProcessGroupGloo"):
        ProcessGroupNCCL(timeout_s=5)


class Pair:
    """Two members of a group over the stand-in, in one process."""

    def __init__(self, timeout_s: float) -> None:
        self._store = RendezvousStore()
        self._quorum = 0
        with nccl_stand_in.a_gpu():
            self.groups = [ProcessGroupNCCL(timeout_s=timeout_s, device="cpu") for _ in range(2)]

    def meet(self) -> None:
        self._quorum += 1
        where = (self._store.address, f"epoch/{self._quorum}")
        threads = [
            threading.Thread(target=group.configure, args=(*where, rank, 2), kwargs={"timeout_s": 20})
            for rank, group in enumerate(self.groups)
        ]
        for thread in threads:
            thread.start()
        nccl_stand_in.device.finish(2)  # the collectives that form the communicator
        for thread in threads:
            thread.join()

    def close(self) -> None:
        for group in self.groups:
            group.close()
        self._store.close()


@pytest.fixture
def pair(monkeypatch: pytest.MonkeyPatch) -> Iterator[Pair]:
    monkeypatch.setattr(nccl_stand_in, "device", nccl_stand_in.Device())
    nccl_stand_in.install(lambda where, name, what: monkeypatch.setattr(where, name, what, raising=False))
    made = Pair(timeout_s=20)
    made.meet()
    yield made
    made.close()


SHORT = timedelta(seconds=0.03)
LONG = timedelta(seconds=15)


def test_a_wait_that_times_out_leaves_the_collective_running(pair: Pair) -> None:
    """torch's own `wait(timeout)` would have aborted the communicator."""
    tensors = [torch.ones(3), torch.ones(3)]
    works = [group.allreduce(tensor) for group, tensor in zip(pair.groups, tensors, strict=True)]
    for _ in range(3):
        with pytest.raises(GroupError, match="within the timeout"):
            works[0].wait(SHORT)
    nccl_stand_in.device.finish(2)
    assert all(work.wait(LONG) for work in works)
    assert torch.equal(tensors[0], torch.full((3,), 2.0))


def test_no_thread_keeps_a_collective_that_has_ended(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """A collective holds its gradient bucket, so the next step would need a second one on the GPU."""
    works = [group.allreduce(torch.ones(3)) for group in pair.groups]
    time.sleep(3 * nccl._LOOK_S)  # The thread that checks for timeouts sees the pending collectives.
    monkeypatch.setattr(nccl, "_LOOK_S", 1.0)
    time.sleep(0.3)  # It now sleeps until the end of the test.
    nccl_stand_in.device.finish(2)
    assert all(work.wait(LONG) for work in works)
    references = [weakref.ref(work) for work in works]
    works.clear()
    assert [reference() for reference in references] == [None, None]


def test_synchronize_does_not_block_the_cpu(pair: Pair) -> None:
    """The current stream waits, so that what is launched next runs after the collective."""
    works = [group.allreduce(torch.ones(3)) for group in pair.groups]
    works[0].synchronize()
    assert not works[0].is_completed()
    nccl_stand_in.device.finish(2)
    works[0].wait(LONG)


def test_a_barrier_blocks_the_cpu(pair: Pair) -> None:
    barriers = [group.barrier() for group in pair.groups]
    assert not barriers[0].is_completed()
    threading.Timer(0.05, nccl_stand_in.device.finish, (2,)).start()
    barriers[0].wait()
    assert barriers[0].is_completed()


def test_an_aborted_collective_does_not_count_as_successful(pair: Pair) -> None:
    """torch reports an aborted collective as completed, and its wait() succeeds."""
    works = [group.allreduce(torch.ones(3)) for group in pair.groups]
    pair.groups[0].abort("a peer is gone")
    assert works[0].is_completed()
    for timeout in (None, SHORT):
        with pytest.raises(Aborted, match="a peer is gone"):
            works[0].wait(timeout)
    with pytest.raises(Aborted):
        pair.groups[0].allreduce(torch.ones(3)).wait()


def test_the_members_meet_again_after_an_abort(pair: Pair) -> None:
    for _ in range(3):
        for group in pair.groups:
            group.allreduce(torch.ones(3))
        for group in pair.groups:
            group.abort("the quorum is over")
        pair.meet()
    tensors = [torch.ones(3), torch.ones(3)]
    works = [group.allreduce(tensor) for group, tensor in zip(pair.groups, tensors, strict=True)]
    nccl_stand_in.device.finish(2)
    assert all(work.wait(LONG) for work in works)
    assert torch.equal(tensors[1], torch.full((3,), 2.0))


def test_a_collective_that_ends_too_late_fails_the_group_and_frees_the_device(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise a thread that reads the result would wait forever for a dead peer."""
    monkeypatch.setattr(nccl_stand_in, "device", nccl_stand_in.Device())
    nccl_stand_in.install(lambda where, name, what: monkeypatch.setattr(where, name, what, raising=False))
    pair = Pair(timeout_s=0.5)
    pair.meet()
    work = pair.groups[0].allreduce(torch.ones(3))
    wait_until(work.is_completed)
    with pytest.raises(GroupError, match=r"did not end within 0\.5 s"):
        work.wait(LONG)
    assert isinstance(pair.groups[0].errored(), GroupError)
    pair.close()


def test_an_error_of_the_network_fails_the_group_but_not_the_process(pair: Pair) -> None:
    """torch's watchdog would kill the process, so this group has none; other groups keep theirs."""
    assert nccl_stand_in.getenv(torch_nccl.NO_WATCHDOG) == "0"
    work = pair.groups[0].allreduce(torch.ones(3))
    inner = work._inner._inner
    inner.group.break_down(inner, "remote process exited")
    with pytest.raises(GroupError, match="remote process exited"):
        work.wait(LONG)
    with pytest.raises(GroupError, match="remote process exited"):
        pair.groups[0].allreduce(torch.ones(3)).wait()


def test_an_abort_ends_a_rendezvous_whose_peer_does_not_launch(pair: Pair) -> None:
    """The communicator forms in the first collective, in which a peer may be missing."""
    for group in pair.groups:
        group.abort()
    over: list[GroupError] = []

    def configure(rank: int) -> None:
        try:
            pair.groups[rank].configure(pair._store.address, "half", rank, 2, timeout_s=30)
        except GroupError as error:
            over.append(error)

    threads = [threading.Thread(target=configure, args=(rank,)) for rank in range(2)]
    for thread in threads:
        thread.start()
    attempts = [wait_until(lambda group=group: group._attempt) for group in pair.groups]
    wait_until(lambda: all("all 2 ranks" in attempt.phase for attempt in attempts))
    for group in pair.groups:
        group.abort("given up")
    for thread in threads:
        thread.join(20)
    assert len(over) == 2, "long before the 30 s that the rendezvous could have taken"


def test_a_communicator_that_does_not_form_is_abandoned(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """Aborting it would hang until torch times out, and a hanging abort terminates the process."""
    forming, gives_up, aborted = threading.Event(), threading.Event(), threading.Event()

    class Forming(nccl_stand_in.ProcessGroupNCCL):
        def eager_connect_single_device(self, device: torch.device) -> None:
            forming.set()
            gives_up.wait(20)
            raise dist.DistBackendError("NCCL timeout")

        def abort(self) -> None:
            aborted.set()

    with monkeypatch.context() as patch, ThreadPoolExecutor() as pool:
        patch.setattr(dist, "ProcessGroupNCCL", Forming)
        attempt = pool.submit(pair.groups[0].configure, pair._store.address, "never", 0, 1, timeout_s=20)
        assert forming.wait(15)
        pair.groups[0].abort("a peer is gone")
        assert isinstance(attempt.exception(15), Aborted)
    pair.meet()
    assert not aborted.wait(0.7)
    gives_up.set()
    assert aborted.wait(15)


class Slow(nccl_stand_in.ProcessGroupNCCL):
    """A group whose initialization takes 1.5 s."""

    def eager_connect_single_device(self, device: torch.device) -> None:
        time.sleep(1.5)


def test_a_slow_initialization_may_outlast_the_wait_for_the_ranks(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first initialization in a process can take a minute, although every rank is present."""
    monkeypatch.setattr(dist, "ProcessGroupNCCL", Slow)
    nccl_stand_in.device.finish()
    pair.groups[0].configure(pair._store.address, "slow", 0, 1, timeout_s=1)
    assert pair.groups[0].configured


def test_an_initialization_that_times_out_names_nccl_and_no_peer(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    released = threading.Event()

    class Stuck(nccl_stand_in.ProcessGroupNCCL):
        def eager_connect_single_device(self, device: torch.device) -> None:
            released.wait(20)

    monkeypatch.setattr(dist, "ProcessGroupNCCL", Stuck)
    monkeypatch.setattr(nccl, "_INIT_S", 1.2)
    with nccl_stand_in.a_gpu():
        group = ProcessGroupNCCL(timeout_s=0.1, device="cpu")
    with group:
        with pytest.raises(GroupError, match=r"within 1\.2 s: .* NCCL did not finish its initialization"):
            group.configure(pair._store.address, "slower", 0, 1, timeout_s=1)
        released.set()


@pytest.mark.parametrize("version", ["2.7.1", "2.9.1+cu128"])
def test_a_torch_release_whose_nccl_groups_hang_is_refused(
    monkeypatch: pytest.MonkeyPatch, version: str
) -> None:
    monkeypatch.setattr(dist, "is_nccl_available", lambda: True)
    monkeypatch.setattr(torch, "__version__", type(torch.__version__)(version))
    with nccl_stand_in.a_gpu(), pytest.raises(ConfigError, match=r"2\.10 or newer.*ProcessGroupGloo"):
        ProcessGroupNCCL(device="cpu")


@pytest.mark.parametrize(("given", "kept"), [("2", "2"), ("0", "0"), (None, "3")])
def test_forming_a_group_neither_calls_setenv_nor_changes_the_settings_of_other_groups(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, given: str | None, kept: str
) -> None:
    """A group forms on a background thread, and `setenv` there can crash a thread that is in `getenv`."""
    monkeypatch.setenv(torch_nccl.ON_ERROR, given or "")
    if given is None:
        monkeypatch.delenv(torch_nccl.ON_ERROR)
    torch_nccl.prepare(1.0)
    seen: list[str | None] = []
    calls: list[object] = []

    class Reading(nccl_stand_in.ProcessGroupNCCL):
        def __init__(self, *arguments: Any) -> None:
            super().__init__(*arguments)
            seen.append(nccl_stand_in.getenv(torch_nccl.ON_ERROR))

    with monkeypatch.context() as patch:
        patch.setattr(dist, "ProcessGroupNCCL", Reading)
        for name in ("putenv", "unsetenv"):
            patch.setattr(os, name, lambda *arguments: calls.append(arguments))
        pair.meet()
    assert (seen, calls) == (["0", "0"], [])
    assert nccl_stand_in.getenv(torch_nccl.ON_ERROR) == kept


def test_no_thread_queries_torch_during_a_launch(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """torch would remember NCCL's answer "in progress", and would miss all later network errors."""
    first = pair.groups[0].allreduce(torch.ones(3))
    torch_work, queries = first._inner._inner, []

    def slow_launch(*arguments: Any) -> object:
        with monkeypatch.context() as patch, ThreadPoolExecutor() as pool:
            patch.setattr(torch_work, "is_completed", lambda: queries.append("query"))
            assert not pool.submit(first.is_completed).result()
        return torch_work

    monkeypatch.setattr(torch_work.group, "broadcast", slow_launch, raising=False)
    pair.groups[0].broadcast(torch.ones(3))
    assert not queries


_HANGING = """
import logging, threading, torch
from ftkit.groups import communicator, exclusion

class Stuck:
    def abort(self):
        threading.Event().wait()

logging.basicConfig(format="%(message)s")
communicator._HANGS_S = 0.5
communicator.Communicator(Stuck(), torch.device("cpu"), exclusion.Exclusion()).begin_abort()
threading.Event().wait(60)
"""


@pytest.mark.usefixtures("fork_server")
def test_an_abort_that_hangs_terminates_the_process_with_a_reason() -> None:
    """Nothing else frees the device; a launcher starts the group again."""
    done = subprocess.run([sys.executable, "-c", _HANGING], capture_output=True, text=True, timeout=50)
    assert done.returncode == 1
    assert "NCCL has not aborted a communicator within 0.5 s" in done.stderr
