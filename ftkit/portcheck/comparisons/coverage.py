"""Check which data the survivors train on while a replica stays away."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from statistics import median

from ftkit.portcheck import advice
from ftkit.portcheck.findings import Finding, Gravity
from ftkit.portcheck.records import PortRun, Update


def draws_at_random(base: PortRun) -> bool:
    """Return whether a script draws each batch from a new seed, so that no data belongs to a replica."""
    updates = base.of_process(0)[1:]
    has_loader = any(one.has_loader or one.samples for one in updates)
    return not has_loader and any(one.seed is not None for one in updates)


def check_coverage(base: PortRun, run: PortRun) -> Iterator[Finding]:
    """Compare the data with that of as many undisturbed steps as the survivors had time for."""
    plan = run.plan
    start = plan.updates_before.get(plan.fault_step, 0)
    stop = start + (run.length - start) * (plan.groups - 1) // plan.groups
    ours, theirs = _data_of(run), _data_of(base)
    uses = Counter(sample for samples in ours.values() for sample in samples)
    shares = [
        {sample for index in range(start, stop) for sample in theirs.get((index, process), ())}
        for process in range(plan.groups * plan.ranks)
    ]
    lost = [len(share - uses.keys()) / len(share) for share in shares if share]
    if min(lost, default=1) > 0.5:
        text = "the data that the survivors train on, because it cannot be recognized in another run"
        yield Finding(Gravity.NOT_COMPARED, text)
        return
    due = set.union(*shares)
    count = f"{len(due & uses.keys())} of the {len(due)} samples that were due"
    if max(lost) > 0.25 and median(uses.values()) >= 2:
        text = f"the survivors have trained on only {count}, and on others {max(uses.values())} times"
        yield Finding(Gravity.FAILED, text, _fix(base.of_process(0)))
    elif max(lost) == 1:
        text = "the survivors have not reached the absent replica's data; use less data or more steps"
        yield Finding(Gravity.INCONCLUSIVE, text)
    else:
        yield Finding(Gravity.COMPARED, f"{plan.kind.value}: the survivors have trained on {count}")


def _data_of(run: PortRun) -> dict[tuple[int, int], list[int]]:
    """Return each update's data, as close to its source as the check has seen it."""
    for field in ("dealt", "samples"):
        if any((found := {key: getattr(one, field) for key, one in run.updates.items()}).values()):
            return found
    return {key: one.batch[:1] for key, one in run.updates.items()}


def _fix(updates: list[Update]) -> str:
    if any(one.reads_lanes_in_order for one in updates):
        return advice.INTERLEAVE
    return "" if any(one.num_draws for one in updates) else advice.DIVIDE
