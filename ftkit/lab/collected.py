"""Find the journals (JSON logs) of a finished run in files that a user has copied from its hosts.

Journals may be in subfolders, compressed, or present twice. They may also be mixed with other output, with
each line prefixed by compose, kubectl or srun.

The clocks of different hosts cannot be compared. Processes are therefore ordered by their quorum ids.
"""

from __future__ import annotations

import codecs
import gzip
import heapq
import io
import json
import os
import re
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path

from ftkit.errors import ConfigError
from ftkit.lab.history import History, Life
from ftkit.lab.journal import HARM, TOLD, TORN, UNREADABLE, JournalReader, Line
from ftkit.telemetry.logs import parse_line

_OBJECT = re.compile(rb'\{\s*"')
_COLOUR = re.compile(rb"\x1b\[[0-9;]*[A-Za-z]")
_TYPE = re.compile(rb'"type"\s*:\s*"(?:%s)"' % "|".join(sorted(TOLD | HARM)).encode())


def read(folder: Path, *more: Path) -> History:
    """Read the journals of a finished run, from folders or files of any number of hosts, into a history."""
    return History(collect([folder, *more]), one_clock=False)


def collect(paths: Iterable[Path]) -> list[Line]:
    """Search files and folders for journal lines, and return the parsed lines.

    The lines of one process stay together. A line that was already found in another file is skipped.
    """
    seen: set[bytes] = set()
    others: list[Line] = []
    sequences: list[list[Life]] = []
    for path, name in _files(paths):
        try:
            texts, is_journal = _journal_texts(path, name)
        except (EOFError, zlib.error, gzip.BadGzipFile) as error:
            raise ConfigError(f"{path} is a damaged gzip file: {error}") from error
        lines = JournalReader(name).read(texts, ended=True)
        # A line has the time and pid of its writer, so an equal line in another file is a copy.
        lines = [line for line in lines if texts[line.number - 1] not in seen]
        seen.update(texts)
        for line in lines:
            if line.type == UNREADABLE and not is_journal:
                line.type = TORN  # Processes that share an output can cut each other's lines.
        others += [line for line in lines if line.type not in TOLD]
        lives = History(lines).lives
        if is_journal and len({(life.replica, life.rank) for life in lives}) == 1:
            sequences.append(lives)  # One rank's own file has its processes in their real order.
        else:
            sequences += [[life] for life in lives]
    return others + [line for life in heapq.merge(*sequences, key=_beginning) for line in life.lines]


def _files(paths: Iterable[Path]) -> Iterator[tuple[Path, str]]:
    """Yield every file to search, as a pair of its path and the name to show in reports.

    The same line can appear in a journal and in another log. Reports should point to the journal, so
    `*.jsonl` files come first.
    """
    found: list[tuple[Path, str]] = []
    for root in paths:
        if not root.is_dir():
            found.append((root, str(root)))
            continue
        visited: set[Path] = set()
        for folder, subfolders, names in os.walk(root, followlinks=True):
            if Path(folder).resolve() in visited:  # A link leads back to a folder that has been read.
                subfolders.clear()
                continue
            visited.add(Path(folder).resolve())
            subfolders[:] = sorted(name for name in subfolders if not name.startswith("."))
            files = (Path(folder, name) for name in sorted(names))
            found += [(path, str(path.relative_to(root))) for path in files if path.is_file()]
    yield from sorted(found, key=lambda item: item[0].suffix != ".jsonl")


def _journal_texts(path: Path, name: str) -> tuple[list[bytes], bool]:
    """Read a file, and return the JSON text of each line and whether the file is a pure journal.

    A file that also holds other program output is not pure. Each line of such output is returned as empty
    bytes, so that the line numbers stay correct.
    """
    texts = list(_raw_lines(path))
    parts = [_journal_part(text) for text in texts]
    has_prefixes = any(part and not text.startswith(part) for part, text in zip(parts, texts, strict=True))
    if ".jsonl" in path.suffixes and not has_prefixes and (any(parts) or name == path.name):
        return texts, True
    return parts, False


def _raw_lines(path: Path) -> Iterator[bytes]:
    """Yield the stripped lines of a text file, which may be compressed. A binary file has no lines."""
    with path.open("rb") as raw:
        file: io.BufferedReader | gzip.GzipFile = raw
        if raw.peek(2).startswith(b"\x1f\x8b"):
            file = gzip.GzipFile(fileobj=raw)
        head = file.peek(4096)[:4096]
        if head.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):  # PowerShell's `>` writes UTF-16.
            yield from (text.strip().encode() for text in file.read().decode("utf-16", "replace").split("\n"))
        elif b"\0" not in head or ".jsonl" in path.suffixes:
            yield from (text.removeprefix(codecs.BOM_UTF8).strip() for text in file)


def _journal_part(text: bytes) -> bytes:
    """Extract the JSON journal entry from a line of program output, or return b"" if there is none."""
    if b"monotonic" not in text:
        return b""
    if text.startswith(b'{"log":'):  # Docker's json-file driver stores each line in a JSON string.
        try:
            text = str(json.loads(text)["log"]).encode(errors="replace")
        except ValueError:
            return b""
    text = _COLOUR.sub(b"", text)
    start = _OBJECT.search(text)
    if start and (logged := parse_line(text[start.start() :].decode(errors="replace"))):
        return _journal_part(str(logged["message"]).encode(errors="replace"))  # FTKIT_LOG_FORMAT=json
    return text[start.start() :].strip() if start and _TYPE.search(text) else b""


def _beginning(life: Life) -> tuple[int, int, bool]:
    """Return a key for sorting processes by when they began to train.

    Clocks of different hosts cannot be compared. The key therefore uses the quorum id and step of the first
    commit.

    Log rotation can split the lines of one process into several parts with the same quorum id and step. The
    part with the `start` line then sorts first.
    """
    first = next((line for line in life.lines if line.committed), life.lines[-1])
    return first.state.epoch, first.state.step, life.lines[0].type != "start"
