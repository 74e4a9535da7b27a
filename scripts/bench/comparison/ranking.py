"""Combine the runs of a trace into medians and ranges, and compare ftkit with the better peer."""

from __future__ import annotations

from collections.abc import Sequence

from scripts.bench.comparison.losses import UNCOUNTED
from scripts.bench.figures import Row, spread


def combine(runs: Sequence[Row]) -> Row:
    """Return one system's row: that of its median run, with the ranges and the most wrong samples of all."""
    if failed := [run for run in runs if "error" in run]:
        return failed[0]
    row = {**sorted(runs, key=lambda run: run["lost_s"])[len(runs) // 2]}
    for figure in (name for name in ("lost", "lost_with_notices", "overhead", "total") if f"{name}_s" in row):
        row[f"{figure}_spread_s"] = spread([run[f"{figure}_s"] for run in runs])
        row[f"{figure}_s"] = row[f"{figure}_spread_s"][0]
    return row | most_wrong(runs) | {"keeps_its_batches": all(run.get("keeps_its_batches") for run in runs)}


def most_wrong(runs: Sequence[Row]) -> Row:
    """Return the highest count of lost or repeated samples. It is 0 only if every run could count."""
    counts = [run["samples_lost_or_repeated"] for run in runs]
    return {"samples_lost_or_repeated": max(counts, key=lambda count: 0.5 if count == UNCOUNTED else count)}


def over_best_peer(rows: Sequence[Row], figure: str = "lost_s", floor_s: float = 0.0) -> Row:
    """Return ftkit's loss above `floor_s` over the better peer's, with default settings and the best ones.

    A ratio is None if one of its runs has failed, or if noise has put a loss at or below the floor.
    """
    lost: Row = {row["system"]: row.get(figure) for row in rows}
    found = {}
    for label, suffix in (("default", "-default"), ("best", "")):
        peers = [lost[name + suffix] for name in ("torchft", "torchrun") if name + suffix in lost]
        if f"ftkit{suffix}" in lost and peers:
            ours = lost[f"ftkit{suffix}"]
            is_known = None not in (ours, *peers) and min(ours, *peers) > floor_s
            found[label] = round((ours - floor_s) / (min(peers) - floor_s), 2) if is_known else None
    return found
