"""A state is copied from the live memory of a rank that keeps training."""

from __future__ import annotations

import logging
import threading
from functools import partial

import pytest
import torch

from ftkit.runtime.quorum import transfer_report
from ftkit.runtime.state import live as lives
from ftkit.runtime.state.live import LiveState
from ftkit.runtime.state.region import Region
from transport import HTTPTransport, Progress

SIZE = 1 << 16
PIECE = SIZE  # A tensor of SIZE floats has four pieces.


@pytest.fixture
def pair(monkeypatch):
    monkeypatch.setattr(lives, "SMALL_STATE", 4 * SIZE)
    with (
        HTTPTransport(token="secret", chunk_bytes=PIECE) as source,
        HTTPTransport(token="secret", chunk_bytes=PIECE) as joiner,
    ):
        yield LiveState(source), LiveState(joiner)


def receive(source, joiner, outline, into):
    fetch = partial(joiner.transport.fetch_offer, source.transport.address, deadline_s=60, verify=False)
    return joiner.fill(outline, lambda: None, into, fetch)


@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def test_numbers_and_indices_come_from_the_step_boundary_and_large_tensors_from_live_memory(pair, device):
    def state(step):
        tensors = {
            "bias": torch.full([3], step),
            "order": torch.arange(SIZE // 4) + step,
            "w": torch.randn(SIZE),
        }
        return {"step": step, **{name: tensor.to(device) for name, tensor in tensors.items()}}

    source, joiner = pair
    theirs, ours = state(7), state(0)
    outline = source.outline(theirs)
    for name in ("bias", "order", "w"):
        theirs[name] += 1
    received = receive(source, joiner, outline, ours)
    assert (received["step"], received["bias"][0], received["order"][0]) == (7, 7, 7)
    assert torch.equal(ours["w"], theirs["w"])
    assert not outline.is_whole


def test_tensors_that_are_temporary_or_freed_neither_stay_alive_nor_fail_the_copy(pair):
    source, joiner = pair
    theirs = {name: torch.ones(SIZE) for name in ("kept", "temporary", "replaced")}
    ours = {name: torch.full([SIZE], 2.0) for name in theirs}
    outline = source.outline(theirs)
    del theirs["temporary"]
    source.forget_temporaries()
    del theirs["replaced"]
    receive(source, joiner, outline, ours)
    assert {name: t.unique().tolist() for name, t in ours.items()} == {
        "kept": [1],
        "temporary": [2],
        "replaced": [0],
    }


def test_a_storage_that_is_freed_in_the_middle_of_a_read_does_not_crash_the_reader():
    shrunk = torch.ones(80 << 20, dtype=torch.uint8)
    pieces = Region.of(shrunk).read(0, shrunk.nbytes)
    assert next(pieces)[0] == 1
    shrunk.untyped_storage().resize_(0)
    assert sum(map(len, pieces)) == 72 << 20


def test_a_denied_read_never_becomes_zeros(monkeypatch):
    """A container may deny `process_vm_readv`, and a joiner may evaluate or save what it has received."""

    def deny(*_):
        raise PermissionError

    memory = torch.randint(256, [SIZE], dtype=torch.uint8)
    monkeypatch.setattr("ftkit.runtime.state.region.read_process", deny)
    assert bytes(next(Region.of(memory).read(3, SIZE))) == memory[3:].numpy().tobytes()
    monkeypatch.setattr("os.preadv", deny)
    with pytest.raises(OSError, match="could not read a tensor"):
        next(Region.of(memory).read(3, SIZE))


def test_only_the_chosen_pieces_are_fetched_and_a_changing_tensor_is_no_error(pair, caplog):
    caplog.set_level(logging.INFO)
    source, joiner = pair
    theirs, ours = ({name: torch.full([SIZE], value) for name in "abc"} for value in (1.0, 0.0))
    source.note(theirs)
    joiner.note(ours)
    address, done = source.transport.address, threading.Event()

    def train():
        while not done.is_set():
            theirs["b"].add_(1)

    def fetch(**pieces):
        into = {name: memory for name, memory in joiner.memories().items() if name in pieces}
        options = {"deadline_s": 60, "verify": False, "paced": False}
        return sorted(joiner.transport.fetch_offer(address, into, pieces=pieces, **options)[1])

    thread = threading.Thread(target=train)
    thread.start()
    try:
        assert all(fetch(a=range(1, 3), b=range(4)) == ["a", "b"] for _ in range(5))
    finally:
        done.set()
        thread.join()
    assert ours["a"].view(4, -1).mean(1).tolist() == [0, 1, 1, 0]
    assert ours["b"].all()
    assert not fetch(unknown=range(1))
    assert not ours["c"].any()
    assert not caplog.records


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
