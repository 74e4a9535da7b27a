"""Tests of merging the output of many ranks into one terminal."""

from __future__ import annotations

import contextlib
import io
import os
import threading
from pathlib import Path

import pytest

from ftkit.launcher import spool
from ftkit.launcher.output import Console, forward_output, log_file
from tests.conftest import wait_until


def written(data: bytes, log: Path | None = None) -> list[str]:
    out = io.StringIO()
    output = io.TextIOWrapper(io.BytesIO(data), encoding="utf-8", errors="replace")
    forward_output(output, Console(out, colour=False, width=2), "t0", 0, log)
    return out.getvalue().splitlines()


def test_lines_are_prefixed_and_kept_whole() -> None:
    assert written(b"one\ntwo\nthree") == ["[t0] one", "[t0] two", "[t0] three"]


def test_a_progress_bar_becomes_lines() -> None:
    """tqdm ends each update with a carriage return, which would overwrite the other groups' lines."""
    assert written(b"1%\r2%\r3%\r\ndone\n") == ["[t0] 1%", "[t0] 2%", "[t0] 3%", "[t0] done"]


def test_output_without_line_ends_does_not_pile_up() -> None:
    assert len(written(b"x" * 200_000)) == 4


def test_invalid_utf8_is_replaced() -> None:
    assert written(b"\xff\xfe\n") == ["[t0] ��"]


def test_an_unencodable_character_does_not_stop_the_output() -> None:
    raw = io.BytesIO()
    console = Console(io.TextIOWrapper(raw, encoding="latin-1"), colour=False, width=2)
    console.line("t0", "✓ größer")
    console.line("t0", "on")
    assert raw.getvalue().decode("latin-1").splitlines() == ["[t0] ? größer", "[t0] on"]


def test_writing_to_a_closed_console_does_not_raise() -> None:
    out = io.StringIO()
    out.close()
    console = Console(out, colour=False, width=2)
    console.line("t0", "x")
    console.line("t0", "y")


def test_the_console_recovers_after_a_write_error() -> None:
    """A full non-blocking pipe stands in for a temporarily full disk, which fails in the same way."""
    read_end, write_end = os.pipe()
    os.set_blocking(read_end, False)
    os.set_blocking(write_end, False)
    with open(read_end, "rb", buffering=0), open(write_end, "w") as out:
        console = Console(out, colour=False, width=2)
        with contextlib.suppress(BlockingIOError):
            while True:
                os.write(write_end, bytes(4096))
        console.line("t0", "x")
        os.read(read_end, 1 << 20)
        console.line("t0", "on")
        assert os.read(read_end, 1 << 20).endswith(b"[t0] on\n")


def test_the_log_file_holds_the_raw_output_of_all_incarnations(tmp_path: Path) -> None:
    log = tmp_path / "t0.log"
    for text in (b"first\n", b"second"):
        written(text, log)
    lines = log.read_text().splitlines()
    assert [line for line in lines if not line.startswith("---")] == ["first", "second"]
    assert sum(line.startswith("--- t0 started") for line in lines) == 2


def test_the_log_file_recovers_after_a_write_error(tmp_path: Path, caplog) -> None:
    log = tmp_path / "folder" / "t0.log"
    log.parent.touch()
    with log_file(log) as keep:
        keep("one\n")
        wait_until(lambda: f"log file {log} is missing lines" in caplog.text)
        log.parent.unlink()
        keep("two\n")
    assert log.read_text() == "two\n"


def test_a_write_error_is_reported_once(caplog) -> None:
    assert written(b"one\ntwo\n", Path("/dev/full")) == ["[t0] one", "[t0] two"]
    assert caplog.text.count("is missing lines") == 1


@pytest.mark.parametrize("stalls", [False, True])
def test_only_a_target_that_stalls_loses_output_and_the_loss_is_reported(stalls, monkeypatch, caplog) -> None:
    monkeypatch.setattr(spool, "MOST_BYTES", 10)
    monkeypatch.setattr(spool, "STALL_S", 0.0 if stalls else 60.0)
    taken, resumed = bytearray(), threading.Event()

    def take(data: bytes) -> int:
        resumed.wait(None if stalls else 0.001)
        taken.append(data[0])
        return 1

    queue = spool.Spool("the reader", take)
    rank = threading.Thread(target=lambda: [queue.write(b"ab") for _ in range(30)])
    rank.start()
    rank.join()
    queue.write(b"!")
    resumed.set()
    wait_until(lambda: taken.endswith(b"!"))
    queue.finish()
    assert taken == b"ab" * (5 if stalls else 30) + b"!"
    assert ("dropped 50 bytes" in caplog.text) == stalls
