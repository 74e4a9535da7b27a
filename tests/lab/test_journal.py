"""The journals of trainers that may be killed while they write."""

import math
from pathlib import Path

from ftkit.lab.journal import TORN, UNREADABLE, JournalReader, Line, Tail

HASH = b'{"type": "hash", "monotonic": 1.5, "replica": "a", "pid": 7, "version": "1-10", "sha256": "ab"}'


def parse(*texts: bytes) -> list[Line]:
    return JournalReader("f").read(texts, ended=True)


def test_unknown_fields_of_a_line_are_ignored() -> None:
    [line] = parse(HASH[:-1] + b', "later": [1]}')
    assert line == Line(
        type="hash", file="f", number=1, monotonic=1.5, replica="a", pid=7, version="1-10", sha256="ab"
    )


def test_partial_lines_are_flagged_and_unknown_line_types_are_ignored() -> None:
    """A SIGKILL may truncate a line anywhere, and the restarted process appends after it."""
    assert [line.type for line in parse(HASH[:40])] == [TORN]
    assert [line.type for line in parse(HASH[:40] + HASH, HASH)] == [UNREADABLE, "hash"]
    assert parse(b'{"type": "weather"}') == []
    assert [line.type for line in parse(b"\xff\xfe")] == [TORN]


def test_a_nan_loss_is_parsed() -> None:
    """Python's json writes NaN, which is invalid JSON. Steps with a NaN loss must still be counted."""
    line = b'{"type": "eval", "monotonic": 1.5, "replica": "a", "pid": 7, "step": 3, "loss": NaN}'
    [read] = parse(line)
    assert read.type == "eval"
    assert math.isnan(read.loss)
    assert parse(line.replace(b"eval", b"weather")) == []


def test_a_line_is_returned_once_and_only_when_it_is_complete(tmp_path: Path) -> None:
    tail, path = Tail(tmp_path), tmp_path / "a.0.jsonl"
    assert tail.poll() == []
    with path.open("wb", buffering=0) as file:
        file.write(HASH + b"\n" + HASH[:30])
        assert len(tail.poll()) == 1
        assert tail.poll() == []
        file.write(HASH[30:] + b"\n")
        assert len(tail.poll()) == 1


def test_lines_of_several_files_are_merged_by_time(tmp_path: Path) -> None:
    for name, at in (("a", b"3.0"), ("b", b"2.0"), ("c", b"9.0")):
        (tmp_path / f"{name}.0.jsonl").write_bytes(HASH.replace(b"1.5", at) + b"\n")
    assert [line.monotonic for line in Tail(tmp_path).poll()] == [2.0, 3.0, 9.0]


def test_a_step_that_a_joiner_only_follows_is_not_its_commit() -> None:
    step = b'{"type": "step", "replica": "a", "epoch": -1, "committed": true, "members": ["b"]}'
    assert [line.committed for line in parse(step, step.replace(b'["b"]', b'["a"]'))] == [False, True]
