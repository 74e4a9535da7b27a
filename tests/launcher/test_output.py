"""Tests of merging the output of many ranks into one terminal."""

from __future__ import annotations

import contextlib
import io
import os
import threading
from pathlib import Path

from ftkit.launcher.output import Console, forward_output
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


def test_the_log_file_recovers_after_a_write_error(tmp_path: Path) -> None:
    """The error is reported once, not for each line."""
    log, out = tmp_path / "folder" / "t0.log", io.StringIO()
    read_end, write_end = os.pipe()
    with open(read_end) as output:
        words = (output, Console(out, colour=False, width=2), "t0", 0, log)
        thread = threading.Thread(target=forward_output, args=words)
        thread.start()
        with open(write_end, "w", buffering=1) as rank:
            rank.write("one\ntwo\n")
            wait_until(lambda: "two" in out.getvalue())
            log.parent.mkdir()
            rank.write("three\n")
        thread.join()
    warning, *lines = out.getvalue().splitlines()
    assert f"log file {log} is missing lines" in warning
    assert lines == ["[t0] one", "[t0] two", "[t0] three"]
    assert log.read_text() == "three\n"
