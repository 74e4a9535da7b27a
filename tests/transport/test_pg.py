"""Test the transport over real gloo groups of several ranks in one process, including their failures."""

from __future__ import annotations

import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch._C._distributed_c10d import TCPStore

from tests.support.gloo_members import CHUNK, Job, member_of, size_of, state
from tests.timing import limit
from transport import HTTPTransport, Progress, TransportAborted, TransportTimeout, pg

Make = Callable[..., HTTPTransport]
Same = Callable[[Any, Any], None]
ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture
def job() -> Iterator[Callable[..., Job]]:
    jobs: list[Job] = []

    def make(count: int, **settings: Any) -> Job:
        jobs.append(Job(count, **settings))
        return jobs[-1]

    yield make
    for each in jobs:
        each.close()


def test_all_bytes_come_over_the_group_in_place(job: Callable[..., Job], assert_same: Same) -> None:
    here = job(2)
    here.publish(state())
    into = state(0.0)
    before = into["large"]["w3"].data_ptr()
    got = here.fetch(into)
    assert_same(got, state())
    assert got["large"]["w3"].data_ptr() == before
    assert here.bytes_sent == size_of(state())


def test_the_state_comes_from_one_source_even_if_the_sources_differ(job: Callable[..., Job]) -> None:
    """No checksum would detect a mix, and halves of two different random states are not a valid state."""
    here = job(4)
    for number, member in enumerate(here.members[:-1]):
        member.publish("v", {f"w{i}": torch.full((300_000,), float(number)) for i in range(8)})
    got = here.fetch(None)
    assert len({float(value) for tensor in got.values() for value in tensor.unique()}) == 1


def test_each_joiner_gets_its_own_source_if_there_are_enough_sources(
    job: Callable[..., Job], assert_same: Same
) -> None:
    """With fewer sources, the joiners serve each other over HTTP."""
    here = job(4)
    for sources, joining in ((here.members[:2], here.members[2:]), (here.members[:1], here.members[1:])):
        for group in here.groups:
            group.bytes_sent = 0
        for member in sources:
            member.publish("v", state())
        joiners, got = [member.address for member in joining], dict[int, Any]()

        def fetch(
            number: int, at: Any = sources, joining: Any = joining, joiners: Any = joiners, got: Any = got
        ) -> None:
            addresses = [member.address for member in at]
            got[number] = joining[number].fetch(addresses, "v", state(0.0), deadline_s=20, joiners=joiners)

        threads = [threading.Thread(target=fetch, args=(number,)) for number in range(len(joining))]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        for number in range(len(joining)):
            assert_same(got[number], state())
        assert here.bytes_sent == (size_of(state()) * 2 if len(sources) == 2 else 0)
        for member in here.members:
            member.withdraw()


def test_a_group_with_two_devices_uses_both(job: Callable[..., Job], assert_same: Same) -> None:
    """gloo chooses the device by the tag."""
    here = job(2, devices=2)
    here.publish(state())
    assert_same(here.fetch(state(0.0)), state())
    assert here.bytes_sent == size_of(state())
    assert {tag % 2 for tag in here.groups[0].tags} == {0, 1}


def test_large_tensors_are_not_copied_wherever_a_chunk_begins(job: Callable[..., Job]) -> None:
    """Copying into new memory would take more than half of the time."""
    sent, into = ([torch.full((3 * CHUNK // 8,), fill + i) for i in range(10)] for fill in (1.0, 20.0))
    here = job(2)
    here.publish(sent)
    here.fetch(into)
    assert torch.equal(into[9], sent[9])
    for group, tensors in zip(here.groups, (sent, into), strict=True):
        first = [(tensor.data_ptr(), tensor.data_ptr() + tensor.nbytes) for tensor in tensors]
        assert len(group.places) == 11
        places = group.places[:-1]  # Omit the last message.
        assert all(any(low <= place < high for low, high in first) for place in places)


def test_views_of_one_tensor_are_sent_once(job: Callable[..., Job]) -> None:
    flat = torch.randn(1_000_000)
    here = job(2)
    here.publish([flat[i:] for i in range(0, 1000, 10)])
    got: Any = here.fetch(None)
    assert torch.equal(got[7], flat[70:])
    assert here.bytes_sent <= 4_000_001


def test_one_transport_moves_several_states_one_after_the_other(
    job: Callable[..., Job], assert_same: Same
) -> None:
    here = job(2)
    for fill in (1.0, 2.0, 3.0):
        here.publish(state(fill))
        assert_same(here.fetch(state(0.0)), state(fill))
        here.members[0].withdraw()
    assert here.bytes_sent == 3 * size_of(state())


@pytest.mark.parametrize("into", [None, state(0.0)], ids=["new", "there"])
def test_a_group_that_breaks_half_way_is_finished_over_http(
    job: Callable[..., Job], assert_same: Same, into: Any
) -> None:
    """The received data is compared with the checksums: a corrupt chunk is replaced and the rest is kept."""
    here, seen = job(2, timeout_s=0.5), list[Progress]()
    here.groups[0].flip = True
    here.groups[1].recv_left = 6  # Three messages, with three whole chunks, arrive before the failure.
    here.publish(state())
    got = here.members[1].fetch(here.sources, "v", into, deadline_s=20, progress=seen.append)
    assert_same(got, state())
    assert seen[-1].bytes_done == seen[-1].bytes_total
    # Newly allocated memory may happen to hold more chunks from an earlier state.
    most = seen[-1].bytes_total if into is None else 6 * CHUNK
    assert 0 < seen[-1].bytes_kept < most


def test_data_from_memory_that_changed_during_the_send_is_discarded(
    job: Callable[..., Job], assert_same: Same, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This group cannot be aborted: the source keeps sending changed memory, and can only report that."""
    monkeypatch.setattr("transport.source.memory.ABORT_WAIT_S", 0.0)
    here, live = job(2, timeout_s=1.0), state()

    def change() -> None:
        here.members[0].withdraw()
        for tensor in live["large"].values():
            tensor.zero_()

    here.groups[0].before_first = change
    here.publish(live)
    assert_same(here.fetch(state(0.0)), state())


def test_a_source_that_does_not_send_costs_the_timeout_and_no_more(
    job: Callable[..., Job], assert_same: Same
) -> None:
    """gloo then fails the whole group, so the data from all other sources must come over HTTP too."""
    here = job(3, timeout_s=0.5)
    here.groups[0].mute = True
    here.publish(state())
    assert_same(here.fetch(state(0.0), deadline_s=15), state())


def test_half_of_the_time_is_left_for_http_if_only_the_group_is_silent(
    job: Callable[..., Job], assert_same: Same
) -> None:
    """The source answers over HTTP, and the group's timeout is far beyond the deadline."""
    here = job(2, timeout_s=60.0)
    here.groups[0].mute = True
    here.publish(state())
    with pytest.MonkeyPatch.context() as patch:  # The joiner's clock runs 20 times as fast.
        begun = time.monotonic()
        clock = SimpleNamespace(monotonic=lambda: begun + 20 * (time.monotonic() - begun))
        patch.setattr("transport.joiner.watch.time", clock)
        assert_same(here.fetch(state(0.0), deadline_s=20), state())


@pytest.mark.timing
def test_an_abort_ends_a_fetch_that_waits_for_a_message(job: Callable[..., Job]) -> None:
    """torch's `abort` does nothing for gloo, so the wait would last until the group's timeout."""
    here = job(2, timeout_s=60.0)
    here.groups[0].mute = True
    here.groups[0].before_first = here.members[1].abort
    here.publish(state())
    begun = time.monotonic()
    with pytest.raises(TransportAborted):
        here.fetch(state(0.0), deadline_s=60)
    here.members[0].withdraw()
    assert time.monotonic() - begun < limit(1.0)


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
def test_only_the_unsent_data_of_a_killed_source_is_fetched_again(
    job: Callable[..., Job], assert_same: Same
) -> None:
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    command = [sys.executable, "-m", "tests.transport.pg_source_process", str(store.port), "2", "3"]
    child = subprocess.Popen(
        command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    )
    with child:
        try:
            here = job(2, store=store, others=1)
            here.publish(state())
            assert child.stdout is not None
            here.sources.insert(0, child.stdout.readline().strip())
            begun = time.monotonic()
            assert_same(here.fetch(state(0.0)), state())
            assert time.monotonic() - begun < 8  # The death is noticed before the timeout of 10 s.
            assert child.wait(10) == -signal.SIGKILL
        finally:
            child.kill()


@pytest.mark.parametrize("hands_over", [True, False])
def test_on_one_host_memory_is_read_directly_if_the_source_shares_it(
    job: Callable[..., Job], assert_same: Same, hands_over: bool
) -> None:
    """Direct reads take half the time. A source that does not share its memory sends over HTTP."""
    here = job(2)
    here.members[0].close()
    here.members[0] = member_of(here.groups[0], same_host=hands_over)
    here.members[1].close()
    here.members[1] = member_of(here.groups[1], same_host=True)
    here.sources = [here.members[0].address]
    here.publish(state())
    assert_same(here.fetch(state(0.0)), state())
    assert here.bytes_sent == 0


@pytest.mark.parametrize("is_member", [False, True], ids=["no group", "another group"])
def test_a_source_outside_of_the_group_sends_over_http(
    job: Callable[..., Job], make_transport: Make, assert_same: Same, is_member: bool
) -> None:
    here = job(2)
    here.members[0].configure(pg.Group.of(here.groups[0], "epoch 3"))  # type: ignore[arg-type]
    source = here.members[0] if is_member else make_transport(chunk_bytes=1 << 20)
    source.publish("v", state())
    here.sources = [source.address]
    assert_same(here.fetch(state(0.0)), state())
    assert here.bytes_sent == 0


def test_without_a_group_all_data_is_sent_over_http(job: Callable[..., Job], assert_same: Same) -> None:
    here = job(2)
    here.members[1].configure(None)
    here.publish(state())
    assert_same(here.fetch(state(0.0)), state())
    assert here.bytes_sent == 0


def test_nothing_writes_to_the_destination_after_the_deadline(job: Callable[..., Job]) -> None:
    here = job(2, timeout_s=5.0)
    with pytest.raises(TransportTimeout):
        here.fetch(state(0.0), deadline_s=0.3)
    assert not [thread for thread in threading.enumerate() if thread.name == "transport-fetch"]


def test_small_tensors_take_little_memory_however_many_there_are(
    job: Callable[..., Job], assert_same: Same
) -> None:
    """Small tensors are copied into shared messages, which would duplicate the state without a size limit."""
    many = [torch.full((60_000,), float(i)) for i in range(150)]
    most = (pg.UNDER_WAY + 1) * (pg.SHARED + pg.LARGE)
    here = job(2)
    here.publish(many)
    assert_same(here.fetch([torch.zeros(60_000) for _ in many]), many)
    assert pg.SHARED <= here.groups[0].most_bytes <= most < size_of(many) / 2
