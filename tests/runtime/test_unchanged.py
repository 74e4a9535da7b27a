"""A remembered checksum is used only while the memory is unchanged, however the memory is written."""

from __future__ import annotations

import ctypes
import logging
import os
from contextlib import closing
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from ftkit.config import Settings
from ftkit.core.model import BROKEN, FRESH, Quorum, QuorumMember, Version
from ftkit.core.rank import Rank
from ftkit.keeper.messages import Source, Sources
from ftkit.runtime.activity.progress import ProgressReporter
from ftkit.runtime.quorum import transfer_report
from ftkit.runtime.quorum.copy_ahead import CopyAhead
from ftkit.runtime.quorum.mailbox import Mailbox
from ftkit.runtime.state import digest as digests
from ftkit.runtime.state.digest import digest, total
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.state.unchanged import survey as surveys
from ftkit.runtime.state.unchanged import writes
from ftkit.runtime.state.unchanged.checksums import Checksums
from ftkit.runtime.state.region import Region
from transport import HTTPTransport, Progress
from transport.state.manifest import checksum

PIECE = 1 << 16
SIZE = 50_001


def can_watch():
    watch = writes.WriteWatch()
    try:
        return watch.is_available
    finally:
        watch.close()


watched = pytest.mark.skipif(not can_watch(), reason="this kernel cannot report writes to memory")


@pytest.fixture
def known():
    checksums = Checksums(PIECE)
    yield checksums
    checksums.close()


def learnt(known, *tensors):
    known.learn(map(Region.of, tensors))
    return tensors[0]


@watched
def test_remembered_checksums_equal_those_of_the_transport_and_the_digest(known):
    tensor = learnt(known, torch.randn(SIZE))
    raw = tensor.numpy().tobytes()
    assert list(known.pieces(tensor, PIECE)) == [
        checksum([raw[at : at + PIECE]]) for at in range(0, len(raw), PIECE)
    ]
    assert known.total(tensor) is not None
    assert digest([tensor], [], known=known.total) == digest([tensor], [])
    assert digests.checksum([tensor], known.total) == digests.checksum([tensor])
    assert known.pieces(tensor, 2 * PIECE) is None


@watched
def test_the_hash_for_different_sharding_layouts_follows_a_write(known):
    tensor = learnt(known, torch.randn(SIZE))
    for _ in range(2):
        expected = total([tensor], [], lambda *_: True)
        assert [total([tensor], [], lambda *_: True, (), known.remember) for _ in range(2)] == [expected] * 2
        tensor.data[SIZE // 2] += 1
    assert known.has_served_digest


def read_from_pipe(tensor, array):
    reader, writer = os.pipe()
    os.write(writer, b"abcd")
    os.readv(reader, [array[SIZE // 2 :].data])
    os.close(reader), os.close(writer)


WRITES = {
    "data": lambda tensor, array: tensor.data[SIZE // 2].add_(1),
    "an earlier numpy view": lambda tensor, array: array.__setitem__(SIZE // 2, 7),
    "a raw pointer": lambda tensor, array: ctypes.memset(tensor.data_ptr() + SIZE, 1, 4),
    "the kernel": read_from_pipe,
    "the first element": lambda tensor, array: array.__setitem__(0, 7),
    "the last element": lambda tensor, array: array.__setitem__(-1, 7),
    "a swap that keeps the sum": lambda tensor, array: array.__setitem__([2000, 4000], array[[4000, 2000]]),
}


@watched
@pytest.mark.parametrize("how", WRITES)
def test_a_write_that_the_version_counter_misses_ends_the_use_of_the_checksums(known, how):
    tensor = torch.randn(SIZE)
    array, version = tensor.numpy(), tensor._version
    before = known.pieces(learnt(known, tensor), PIECE)
    assert before is not None
    WRITES[how](tensor, array)
    assert tensor._version == version
    assert (known.pieces(tensor, PIECE), known.total(tensor)) == (None, None)
    known.learn([Region.of(tensor)], [Region.of(tensor)])
    assert known.pieces(tensor, PIECE) not in (None, before)


@watched
def test_a_scan_ahead_hides_no_write_before_or_after_its_block(known):
    early, late = torch.rand(SIZE), torch.rand(SIZE)
    known.learn([Region.of(early), Region.of(late)])
    early.data[SIZE // 2] += 1
    with known.scanned_ahead():
        assert known.total(early) is None
    assert known.total(late) is not None
    with known.scanned_ahead():
        pass
    late.data[SIZE // 2] += 1
    assert known.total(late) is None


def test_a_write_while_the_tensor_is_hashed_is_noticed(known):
    tensor, calls = torch.randn(SIZE), []

    def write_behind_the_reader():
        calls.append(1)
        if len(calls) == 3:
            tensor.data[2000] += 1

    known.learn([Region.of(tensor)], stop=write_behind_the_reader)
    assert known.has(Region.of(tensor))
    assert known.pieces(tensor, PIECE) is None


@watched
def test_watching_a_view_anew_does_not_hide_a_write_to_its_base(known):
    tensor = learnt(known, torch.randn(SIZE))
    tensor.data[SIZE // 2] += 1
    learnt(known, tensor[1000:-1000])
    assert known.total(tensor) is None


@watched
def test_a_neighbour_in_the_same_page_and_a_forked_reader_do_not_count_as_writes(known):
    whole = torch.randn(2 * SIZE)
    tensor = learnt(known, whole[:SIZE])
    whole[SIZE:] += 1
    if (child := os.fork()) == 0:
        os._exit(0)
    os.waitpid(child, 0)
    assert known.total(tensor) is not None


def test_memory_that_another_process_can_write_is_not_remembered(known, tmp_path):
    mapped = torch.from_numpy(np.memmap(tmp_path / "weights", np.float32, "w+", shape=SIZE))
    shared = torch.randn(SIZE).share_memory_()
    learnt(known, mapped, shared)
    assert (known.total(mapped), known.total(shared)) == (None, None)


def test_a_freed_tensor_is_not_kept_alive_and_reading_it_raises():
    tensor = torch.randn(SIZE)
    region, shrunk = Region.of(tensor), torch.randn(20 << 20)
    assert b"".join(map(bytes, region.read(4, 100))) == tensor[1:25].numpy().tobytes()
    del tensor
    assert not region.exists
    pieces = Region.of(shrunk).read(0, shrunk.nbytes)
    next(pieces)
    shrunk.untyped_storage().resize_(0)
    for reader in (region.read(0, 8), pieces):
        with pytest.raises(OSError, match=r"\[Errno 14\]"):
            list(reader)


@watched
def test_a_bit_that_flips_without_a_write_is_found_by_reading_again(known):
    tensor = learnt(known, torch.randn(SIZE))
    before = digest([tensor], [], known=known.total)
    tensor.view(torch.int32)[SIZE // 2] ^= 1
    known._watch.start(*writes.inner_pages(tensor.data_ptr(), tensor.nbytes))  # the kernel forgets the write
    assert digest([tensor], [], known=known.total) == before
    known.reread()
    assert digest([tensor], [], known=known.total) != before


def test_nothing_is_remembered_if_the_kernel_cannot_report_writes(known, monkeypatch):
    monkeypatch.setattr(writes, "_USERFAULTFD", {})
    assert known.total(learnt(known, torch.randn(SIZE))) is None


def test_only_tensors_that_stay_the_same_are_offered(monkeypatch):
    monkeypatch.setattr(surveys, "MIN_TOTAL", 1)
    monkeypatch.setattr(surveys, "SURVEY_S", 0.0)
    model = nn.ParameterDict({name: torch.randn(SIZE) for name in ("frozen", "unused", "trained", "thawed")})
    model["frozen"].requires_grad_(False)
    loose = {"table": torch.randn(SIZE), "average": torch.randn(SIZE), "tied": model["frozen"].data}
    state = StateRegistry()
    state.declare_model(model)
    state.register("all", lambda _: None, lambda: {**model.state_dict(), **loose})
    with HTTPTransport(token="secret") as source, HTTPTransport(token="secret") as joiner:
        survey = surveys.Survey(state, source)
        survey.begin()

        def offered_after_two_steps(*trained):
            for _ in range(2):
                sum(model[name].sum() for name in trained).backward()
                loose["average"].data.mul_(0.9)
                survey.step_ended()
                survey.wait()
            into = {name: torch.zeros(4 * SIZE, dtype=torch.uint8) for name in survey.regions}
            names = joiner.fetch_offer(source.address, into, deadline_s=60)[1]
            assert all(torch.equal(into[name], survey.regions[name].memory()) for name in names)
            return {name.removeprefix("all/") for name in names}

        assert offered_after_two_steps("trained") == {"frozen", "unused", "thawed", "table"}
        assert offered_after_two_steps("trained", "thawed") == {"frozen", "unused", "table"}
        survey.close()


@pytest.mark.parametrize("has_resumed", [False, True])
def test_a_member_that_has_resumed_from_a_checkpoint_copies_nothing_ahead(monkeypatch, has_resumed):
    monkeypatch.setattr(surveys, "MIN_TOTAL", 1)
    monkeypatch.setattr(surveys, "SURVEY_S", 0.0)

    def survey_of(table, transport):
        state = StateRegistry()
        state.register("table", lambda _: None, lambda: table)
        survey = surveys.Survey(state, transport)
        survey.begin()
        return closing(survey)

    theirs, ours = torch.zeros(SIZE), torch.ones(SIZE)
    settings, mailbox = Settings.resolve({}), Mailbox()
    rank = Rank("own", min_replicas=1, max_retries=1, init_sync=True, digest_every=0, patience_s=60)
    if has_resumed:
        rank.offer(Quorum(id=1, members=(QuorumMember("own", "i", FRESH),)))
        rank.met(rank.greeting())
        rank.resume(Version(1, 100))
    with (
        HTTPTransport(token="secret") as source,
        HTTPTransport(token="secret") as joiner,
        survey_of(theirs, source) as offering,
        survey_of(ours, joiner) as survey,
    ):
        offering.step_ended()
        offering.step_ended()
        sources = Sources(1, (Source("other", source.address, True),))
        keeper = SimpleNamespace(send=lambda _: mailbox.deliver(sources))
        parts = {"keeper": keeper, "mailbox": mailbox, "progress": ProgressReporter()}
        with CopyAhead(survey, settings, rank, record=lambda *_, **__: None, **parts).running():
            assert rank.version == (Version(1, 100) if has_resumed else BROKEN)
    assert torch.equal(ours, theirs) != has_resumed


def test_only_a_long_transfer_reports_its_progress(caplog):
    caplog.set_level(logging.INFO, transfer_report.__name__)
    shown = []
    with transfer_report.TransferReport("healing", lambda *pair: shown.append(pair)) as report:
        for seconds in (0.5, 1.5, 2.0, 3.0, 12.0):
            done = int(seconds * 50e6)
            figures = {"bytes_done": done, "bytes_total": 10**9, "elapsed_s": seconds, "rate": 50e6}
            report.update(Progress(version="v", num_sources=1, **figures))
    assert [done // 10**6 for done, _ in shown] == [75, 100, 150, 600, 0]
    assert [(record.levelname, record.message) for record in caplog.records] == [
        ("INFO", "healing: 10 % of 1000 MB after 2 s (50 MB/s, about 18 s left)"),
        ("WARNING", "healing: 60 % of 1000 MB after 12 s (50 MB/s, about 8 s left)"),
    ]
