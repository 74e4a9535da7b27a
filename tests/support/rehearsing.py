"""A job whose joiner rehearses a step."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

from tests.runtime.cluster import Cluster, Group

SCRIPT = Path(__file__).parents[1] / "runtime/rehearsing_trainer.py"
SAMPLES = 96


def rows(group: Group, key: str) -> list[dict]:
    return [row for row in group.rows() if key in row]


def start(
    c: Cluster, *args: object, num_ranks: int = 1, **settings: object
) -> tuple[list[Group], list[Group]]:
    """Start a job, and then a replica whose name would make it the writer. Return in its first backward."""
    begin = c.start_ranks if num_ranks > 1 else lambda *words, **more: [c.start(*words, **more)]
    old = begin("trainer-1", *(word for word in args if word != "--raises"))
    c.wait(lambda: len(old[0].commits()) > 3, "the job to train", old)
    new = begin("trainer-0", *args, "--waits", **settings)
    c.wait(lambda: all(rows(rank, "backward") for rank in new), "the first backward pass", old + new)
    return old, new


def train_on(c: Cluster, group: Group, num_steps: int) -> None:
    before = len(group.commits())
    c.wait(lambda: len(group.commits()) > before + num_steps, "the job to train on", [group])


def is_undisturbed(group: Group) -> bool:
    """Return whether nothing has failed. A script that accumulates by hand repeats the job's first step."""
    return not any(row["step"] for kind in ("abort", "failed_step", "drifted") for row in group.events(kind))


def rehearse_and_join(c: Cluster, loop: str, num_ranks: int = 1) -> tuple[list[Group], list[Group]]:
    """Let the rehearsal last for more than an epoch, and check the steps that follow it."""
    old, new = start(c, "--loop", loop, num_ranks=num_ranks)
    train_on(c, old[0], 100 if loop == "manual" else 50)
    assert not new[0].events("want")
    (c.folder / "go").touch()
    c.wait_together([old[0], new[0]], commits=30)
    for mine, theirs in zip(new, old, strict=True):
        first = rows(mine, "backward")[0]
        assert (first["backward"] > 3, first["place"], first["writes"]) == (True, [1, 2], False)
        expected = {row["step"]: (row["hash"], row["epoch"]) for row in theirs.commits()}
        found = {row["step"]: (row["hash"], row["epoch"]) for row in mine.commits()[:25]}
        assert found == {step: expected[step] for step in found}
        counted = [row["counted"] for row in rows(theirs, "counted")]
        assert all(row["counted"] in counted for row in rows(mine, "counted")[:10])
        assert all(row["counted"][0] >= min(found) for row in rows(mine, "counted"))
        assert is_undisturbed(mine), mine.stderr()
        assert is_undisturbed(theirs), theirs.stderr()
        assert len(mine.events("rehearsed")) == 1
        warnings = [line for line in mine.stderr().splitlines() if "WARNING of ftkit" in line]
        assert not warnings
    if loop not in ("gan", "manual"):
        last = new[0].commits()[24]["step"]
        steps = [row for group in old + new for row in group.commits() if row["step"] <= last]
        counts = Counter(sample for row in steps for sample in row["samples"])
        assert len(counts) == SAMPLES
        assert max(counts.values()) - min(counts.values()) <= 1, "each epoch has each sample once"
    return old, new
