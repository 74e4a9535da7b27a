"""Test that the emulated NCCL behaves as NCCL's source does. Each case runs in an emulated run of its own."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from ctypes import byref, c_int, c_void_p

import pytest

from tests.emulator.control import emulated, inject
from tests.emulator.driver import (
    IN_PROGRESS,
    INTERNAL_ERROR,
    INVALID_ARGUMENT,
    INVALID_USAGE,
    LARGE,
    REMOTE_ERROR,
    SUCCESS,
    Rank,
    broken_rules,
    communicator,
    finish,
    group,
    library,
    new_id,
    on_a_thread,
    stays,
    until,
)

pytestmark = [pytest.mark.gpu, emulated]


def a_launch_is_in_progress_and_refuses_the_next_call() -> None:
    a, b = communicator(warm=False)
    assert a.first_result == a.allreduce() == IN_PROGRESS
    assert a.allreduce() == INVALID_ARGUMENT
    b.allreduce()
    finish(a, b)
    assert a.buffer[0] == b.buffer[0] == 3


def only_the_first_use_of_an_algorithm_makes_the_host_wait_for_the_peer() -> None:
    a, b = communicator()
    a.allreduce()
    assert a.settle() == SUCCESS
    a.allreduce(LARGE)
    b.allreduce()
    assert stays(lambda: a.state() == IN_PROGRESS)
    b.settle()
    b.allreduce(LARGE)
    finish(a, b)
    assert a.buffer[0] == 12


def without_runtime_connect_only_pairs_connect_lazily() -> None:
    os.environ["NCCL_RUNTIME_CONNECT"] = "0"
    a, _ = communicator(warm=False)
    a.allreduce(LARGE)
    assert a.settle() == SUCCESS
    a.send()
    assert stays(lambda: a.state() == IN_PROGRESS)


def runtime_connect_is_read_once() -> None:
    communicator()
    os.environ["NCCL_RUNTIME_CONNECT"] = "0"
    a, _ = communicator(warm=False)
    a.allreduce()
    assert stays(lambda: a.state() == IN_PROGRESS)


def each_direction_of_a_pair_connects_separately() -> None:
    a, b = communicator(warm=False)
    a.send()
    b.receive()
    finish(a, b)
    assert b.buffer[0] == 1
    b.send()
    assert stays(lambda: b.state() == IN_PROGRESS)


def a_group_receives_and_sends_together() -> None:
    ranks = communicator(warm=False)
    for rank in ranks:
        with group():
            assert rank.receive() == rank.send() == SUCCESS
    finish(*ranks)
    assert [rank.buffer[0] for rank in ranks] == [2, 1]


def a_large_send_ends_only_when_it_is_received() -> None:
    a, b = communicator(warm=False)
    a.send()
    b.receive()
    finish(a, b)
    a.send(len(a.buffer))
    assert a.settle() == SUCCESS
    assert stays(lambda: not a.is_idle())
    b.receive(len(b.buffer))
    finish(a, b)


def an_empty_collective_needs_no_peer() -> None:
    a, _ = communicator(warm=False)
    assert a.allreduce(0) == SUCCESS
    assert a.is_idle()


def a_poll_of_no_communicator_leaves_its_result_alone() -> None:
    state = c_int(IN_PROGRESS)
    assert library.ncclCommGetAsyncError(None, byref(state)) == INVALID_ARGUMENT
    assert state.value == IN_PROGRESS


def an_initialization_takes_the_configured_time() -> None:
    for name in ("INIT_MS", "EMULATED_NCCL_INIT_MS"):
        os.environ[name], start = "400", time.monotonic()
        communicator(warm=False)
        assert time.monotonic() - start >= 0.4
        del os.environ[name]


def an_initialization_waits_for_the_kernels_of_other_communicators() -> None:
    a, b = communicator()
    a.allreduce()
    a.settle()
    unique = new_id()
    new = Rank(unique, 0), Rank(unique, 1)
    assert stays(lambda: new[0].state() == IN_PROGRESS)
    b.allreduce()
    finish(*new)


def an_abort_ends_an_initialization() -> None:
    assert Rank(new_id(), 0).abort() == SUCCESS
    os.environ["EMULATED_NCCL_INIT_MS"], unique = "1000000", new_id()
    ranks = Rank(unique, 0), Rank(unique, 1)
    assert stays(lambda: ranks[0].state() == IN_PROGRESS)
    assert [rank.abort() for rank in ranks] == [SUCCESS, SUCCESS]


def a_grouped_abort_ends_a_connection_before_it_frees_the_communicator() -> None:
    a, _ = communicator()
    a.allreduce(LARGE)
    with group():
        a.abort()
        assert on_a_thread(a.state).result() == INTERNAL_ERROR


def an_abort_waits_for_the_next_poll_of_the_proxy_thread() -> None:
    start = time.monotonic()
    communicator()[0].abort()
    assert time.monotonic() - start >= 0.5


def an_abort_leaves_garbage_and_waits_for_the_kernels_of_other_communicators() -> None:
    os.environ["EMULATED_NCCL_PROXY_POLL_MS"] = "0"
    (a, _), (other, peer) = communicator(), communicator()
    for rank in (a, other):
        rank.allreduce()
        rank.settle()
    abort = on_a_thread(a.abort)
    until(a.is_idle)
    assert a.buffer[0] not in (3, 6)
    assert stays(lambda: not abort.done())
    peer.allreduce()
    assert abort.result(20) == SUCCESS


def a_revocation_ends_the_kernels_and_refuses_new_ones() -> None:
    a, _ = communicator()
    a.allreduce()
    a.settle()
    library.ncclCommRevoke(a.handle, 0)
    finish(a)
    assert a.allreduce() == INVALID_USAGE


def a_split_is_in_progress_on_the_parent() -> None:
    ranks, parts = communicator(), (c_void_p(), c_void_p())
    for rank, part in zip(ranks, parts, strict=True):
        library.cudaSetDevice(rank.rank)
        assert library.ncclCommSplit(rank.handle, 0, -rank.rank, byref(part), None) == IN_PROGRESS
        assert rank.rank == 1 or stays(lambda: not parts[0])
    finish(*ranks)
    library.ncclCommUserRank(parts[0], byref(new_rank := c_int()))
    assert new_rank.value == 1


def a_network_error_is_reported_and_the_kernel_waits_for_the_abort() -> None:
    a, b = communicator()
    a.allreduce()
    a.settle()
    inject("break-nonblocking")
    until(lambda: a.state() == REMOTE_ERROR)
    b.allreduce()
    assert stays(lambda: not a.is_idle())
    assert a.allreduce() == REMOTE_ERROR
    a.abort()
    assert a.is_idle()


def with_implicit_order_a_kernel_waits_until_the_previous_kernel_starts() -> None:
    os.environ["NCCL_LAUNCH_ORDER_IMPLICIT"] = "1"
    (a, _), (other, peer) = communicator(), communicator()
    for rank in (a, a, other, peer):  # The first kernel waits for its peer, so the second one cannot start.
        rank.allreduce()
        rank.settle()
    assert stays(lambda: not other.is_idle())
    a.abort()
    finish(other, peer)


@pytest.mark.parametrize(
    "case",
    [
        a_launch_is_in_progress_and_refuses_the_next_call,
        only_the_first_use_of_an_algorithm_makes_the_host_wait_for_the_peer,
        without_runtime_connect_only_pairs_connect_lazily,
        runtime_connect_is_read_once,
        each_direction_of_a_pair_connects_separately,
        a_group_receives_and_sends_together,
        a_large_send_ends_only_when_it_is_received,
        an_empty_collective_needs_no_peer,
        a_poll_of_no_communicator_leaves_its_result_alone,
        an_initialization_takes_the_configured_time,
        an_initialization_waits_for_the_kernels_of_other_communicators,
        an_abort_ends_an_initialization,
        a_grouped_abort_ends_a_connection_before_it_frees_the_communicator,
        an_abort_waits_for_the_next_poll_of_the_proxy_thread,
        an_abort_leaves_garbage_and_waits_for_the_kernels_of_other_communicators,
        a_revocation_ends_the_kernels_and_refuses_new_ones,
        a_split_is_in_progress_on_the_parent,
        a_network_error_is_reported_and_the_kernel_waits_for_the_abort,
        with_implicit_order_a_kernel_waits_until_the_previous_kernel_starts,
    ],
)
def test_the_emulator_follows_nccl(case: Callable[[], None]) -> None:
    assert not broken_rules(case)


def the_peer_dies(fault: str) -> None:
    unique = new_id()
    peer = os.fork()
    if not peer:
        inject(fault)
    own = Rank(unique, int(not peer))
    if not peer or fault == "die-while-connecting":
        assert own.settle() == SUCCESS
        own.allreduce()
    if not peer:
        own.settle()
        os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(peer, 0)[1]) == 9
    assert stays(lambda: own.state() == IN_PROGRESS)
    assert own.abort() == SUCCESS


@pytest.mark.parametrize("fault", ["die-while-forming", "die-while-initializing", "die-while-connecting"])
def test_a_call_stays_in_progress_after_the_peer_has_died(fault: str) -> None:
    assert not broken_rules(the_peer_dies, fault)
