"""Compare the run in which the first writer is absent with the undisturbed run."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from itertools import groupby

from ftkit.portcheck import advice
from ftkit.portcheck.comparisons.common import (
    NUMBER,
    compare_lengths,
    data_fix,
    files_of,
)
from ftkit.portcheck.comparisons.evidence import size_fix
from ftkit.portcheck.findings import Finding, Gravity, difference, failure, listed, until_failure
from ftkit.portcheck.records import (
    COMPLETE,
    LEFT,
    PortRun,
    Update,
)

_VARYING = re.compile(r"[^\W_]*\d[^\W_]*")
"""The words of a path that may differ between two writers, such as a time, a process id or a version."""


def check_absence(base: PortRun, run: PortRun) -> Iterator[Finding]:
    """Compare the schedule of a run with smaller steps, and check the script's own seeds."""
    victim = run.of_process(0)
    survivor = run.of_process(run.plan.ranks)
    usual = base.of_process(run.plan.ranks)
    first = usual[0]
    before = [tuple(update.batch) for update in victim if not update.is_restart]
    if len(set(before)) > 1 and before == [tuple(update.batch) for update in survivor[: len(before)]]:
        yield failure(victim[0], "all replicas train on the same batches", data_fix(first))
    repeats = [update for update in victim if update.is_restart and tuple(update.batch) in before]
    batches = [batch for batch, _ in groupby(tuple(update.batch) for update in usual)]
    has_new_batches = len(set(batches)) == len(batches) and not first.has_loader
    if has_new_batches and len({tuple(update.batch) for update in repeats}) > 1:
        yield failure(repeats[0], "the restarted replica repeats its earlier batches", data_fix(first))
    is_planned = first.has_planned_batch or first.is_indexed or not first.has_loader
    fix = advice.WORLD_SIZE if any(update.has_live_size for update in usual) else ""
    if not is_planned and run.length > base.length:
        fix = advice.PLANNED
    if any("num_bad_epochs" in name for name in usual[-1].state):
        yield Finding(Gravity.NOT_COMPARED, "the rates without a replica, because they follow the loss")
    else:
        yield from until_failure(_schedules(usual, survivor, fix, 1 - 1 / run.plan.groups))
        yield Finding(Gravity.COMPARED, "absent replica: the rates")
    may_stop_early = not (COMPLETE in base.signals and (COMPLETE in run.signals or run.length > base.length))
    # If an iteration has several updates, ftkit undoes and repeats those of an interrupted one.
    has_turns = len({tuple(one.rates) for one in usual}) > 1 or any(one.is_within_iteration for one in usual)
    may_repeat = run.length > base.length and has_turns
    if is_planned and not (may_stop_early or may_repeat):
        yield from compare_lengths(base, run, fix)
    elif run.length != base.length:
        yield Finding(Gravity.NOT_COMPARED, "the number of steps without a replica")
    if len(victim) < len(before) + 2 and not first.has_loader:
        text = "the replica has returned too late to show whether it repeats its batches; use more steps"
        yield Finding(Gravity.INCONCLUSIVE, text)
    yield from _fixed_queue(usual)
    if survivor_has_ended(run):
        yield from _idle_writer(base, run)
        yield from _abandoned_logs(base, run)
        yield Finding(
            Gravity.COMPARED, "absent replica: a survivor as the writer at the end of an epoch and of the job"
        )
    elif base.has_ended:
        yield Finding(Gravity.INCONCLUSIVE, "the job has not ended with a survivor as the writer")


def _fixed_queue(usual: list[Update]) -> Iterator[Finding]:
    """Name a queue that advances by whole global batches. It may have survived one absence by chance."""
    writes = [update for update in usual if update.queue_places]
    sizes = {update.num_gathered for update in writes}
    advances = len({max(update.queue_places) for update in writes}) > 1
    if advances and len(sizes) == 1:
        rows = sizes.pop()
        if all(place % rows == 0 for update in writes for place in update.queue_places):
            text = (
                f"a queue is written in slices of {rows} gathered rows, so a smaller step can make one cross "
                f"its end; if the script handles that, check with a short queue that {rows} does not divide"
            )
            yield Finding(Gravity.INCONCLUSIVE, text, advice.QUEUE)


def _idle_writer(base: PortRun, run: PortRun) -> Iterator[Finding]:
    """Check that the survivor has taken over the writer's files.

    A model that is saved whenever it has improved proves nothing, but a log or a final model does.
    """
    updates = base.of_process(0)
    # A file that every replica writes, such as Hydra's log, says nothing about the writer.
    common = _touched(base.with_end(base.plan.ranks)).keys()
    written = files_of(base, 0, since=1)
    written = {path: keeps for path, keeps in written.items() if _VARYING.sub("#", path) not in common}
    # The names of a script's best models may differ in their numbers.
    earlier = {NUMBER.sub("", path) for update in updates for path in update.written}
    has_final = any(NUMBER.sub("", path) not in earlier for path in written)
    survivor = run.with_end(base.plan.ranks)[1:]
    has_written = _touched(survivor).keys() - common
    if written and (has_final or _asks_once(base) or any(written.values())) and not has_written:
        text = f"the survivor has become the writer, but has written no file such as {min(written)}"
        yield Finding(Gravity.FAILED, text, advice.ASK)
    if any(one.num_saves for one in updates[1:]) and not any(one.num_saves for one in survivor):
        yield Finding(Gravity.NOT_COMPARED, "the saves of a new writer, because it has made none")


def _asks_once(base: PortRun) -> bool:
    first, *later = base.with_end(0)
    return first.num_writer_queries > 0 and not (
        first.framework or any(one.num_writer_queries for one in later)
    )


def _touched(updates: Iterable[Update]) -> dict[str, str]:
    """Return the files that some updates have changed, by their paths without the varying words."""
    return {
        _VARYING.sub("#", path): path
        for one in updates
        for path in (*one.written, *one.renamed, *one.extended)
    }


def _abandoned_logs(base: PortRun, run: PortRun) -> Iterator[Finding]:
    """Check that the survivor has continued each log of the first writer, or has begun a similar one."""
    usual = base.with_end(0)
    survivor = run.with_end(base.plan.ranks)
    # A name that is not alike in the two runs is random, as that of a temporary file is.
    left = _touched(run.of_process(0)).keys() - _touched(survivor[1:]).keys()
    pairs = [(usual[-1], survivor[-1])]
    if [update.epoch for update in usual] == [update.epoch for update in survivor]:
        # A record begins with the code after the previous update, so the survivor must have made both alone.
        pairs += [
            (one, other)
            for one, other in zip(usual, survivor, strict=True)
            if run.updates.keys().isdisjoint({(one.index - 1, 0), (one.index, 0)})
        ]
    for one, other in pairs:
        logs = one.extended | {path for path, keeps in one.written.items() if keeps}
        missing = {path for path in logs if _VARYING.sub("#", path) in left}
        if other.num_saves < one.num_saves:  # A log may list only the best models.
            missing &= {path for update in usual if not update.num_saves for path in update.extended}
        if missing:
            text = f"the survivor has become the writer, but has not continued {listed(missing)}"
            yield Finding(Gravity.FAILED, text, advice.ASK if _asks_once(base) else advice.NEW_WRITER)
    # Another process may write the log, as with wandb, or no line was due while the survivor was the writer.
    opened = _touched(survivor)
    if paths := {path for name, path in _touched(usual[:1]).items() if name not in opened}:
        text = (
            f"files of the setup that no later writer has opened, which is wrong for a log: {listed(paths)}"
        )
        yield Finding(Gravity.NOT_COMPARED, text)


def survivor_has_ended(run: PortRun) -> bool:
    """Return whether the job has ended while its first writer was absent."""
    has_returned = any(update.is_restart for update in run.updates.values())
    return run.has_ended and "killed" in run.signals and (LEFT in run.signals or not has_returned)


def _schedules(usual: list[Update], updates: list[Update], fix: str, alive: float) -> Iterator[Finding]:
    """Check that the rates take the planned values in order. A longer epoch may keep one for longer.

    `alive` is the share of the replicas that have survived.
    """
    for name in dict.fromkeys(name for update in usual for name in update.rates):
        planned = [rate for rate, _ in groupby(one.rates[name] for one in usual if name in one.rates)]
        rates = [(one.rates[name], one) for one in updates if name in one.rates]
        for number, (rate, pairs) in enumerate(groupby(rates, lambda pair: pair[0])):
            update = next(pairs)[1]
            expected = planned[min(number, len(planned) - 1)]
            # A scheduler sets one more rate after the last planned step.
            is_final = number == len(planned) and update.step > usual[-1].step and float(rate) >= 0
            if rate != expected and not is_final:
                is_early = update.step <= usual[-1].step  # A schedule that runs on may halve the rate too.
                scaled = size_fix(float(rate), float(expected), alive) if is_early else ""
                yield failure(update, difference(name, expected, rate), scaled or fix)
