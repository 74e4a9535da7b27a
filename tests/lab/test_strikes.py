"""A fault in a group of several ranks hits one rank or all ranks, and never a process of another group."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from ftkit.lab.journal import Tail
from ftkit.lab.processes import Victim, ranks_of

LAUNCHER = """
import os, subprocess, sys
words = [sys.executable, "-c", "print('ready', flush=True); input()"]
started = [
    subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE,
                     env={**os.environ, "FTKIT_REPLICA_ID": name, "RANK": rank})
    for name, rank in (("a", "1"), ("a", "0"), ("b", "0"))
]
for one in started:
    one.stdout.readline()
print(*(one.pid for one in started), flush=True)
input()
"""


@pytest.fixture
def launched() -> Iterator[list[int]]:
    """Provide the pids of group a's ranks 1 and 0, and of another group under the same launcher."""
    words = [sys.executable, "-c", LAUNCHER]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as launcher:
        assert launcher.stdout is not None
        pids = [int(word) for word in launcher.stdout.readline().split()]
        try:
            yield pids
        finally:
            for pid in pids:
                os.kill(pid, signal.SIGCONT)
                os.kill(pid, signal.SIGKILL)
            launcher.kill()


@pytest.mark.parametrize(
    ("kind", "chance", "struck"),
    [("kill", 0.2, [0]), ("kill", 0.9, [1]), ("drain", 0.5, [1]), ("freeze", 0.0, [0, 1])],
)
def test_a_fault_hits_one_rank_or_all_ranks_of_a_group(
    launched: list[int], tmp_path: Path, kind: str, chance: float, struck: list[int]
) -> None:
    second, first, _ = launched
    ranks = [first, second]
    assert ranks_of(first) == ranks_of(second) == ranks
    undo = Victim("a", first, tmp_path / "chaos.jsonl", lambda: True).strike(kind, chance)
    assert [line.pid for line in Tail(tmp_path).poll()] == [ranks[number] for number in struck]
    if undo is not None:
        undo()
