"""Build the result of the demo as a struct for JSON output, a text report and a chart."""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from statistics import median

import msgspec

from ftkit.lab.demo.beside import WeightComparison
from ftkit.lab.demo.recovery import Recovery, Resume, incidents, measure, measure_resume
from ftkit.lab.demo.show import MIN_ROUNDS, MIN_STEPS, ShownJob
from ftkit.lab.history import History
from ftkit.lab.oracle.local import all_is_sent_once, no_step_undone
from ftkit.lab.oracle.outcome import Outcome
from ftkit.lab.oracle.protocol import one_state_per_version, steps_rise_by_one
from ftkit.lab.oracle.samples import samples_once
from ftkit.lab.picture import DARK, LIGHT, FaultMark, as_svg, evals, losses, num_steps


class DemoClaim(msgspec.Struct, frozen=True, kw_only=True):
    """One line of the demo's final checklist, such as "the model learns", and whether it was true."""

    name: str
    ok: bool
    detail: str


def proven(name: str, outcome: Outcome) -> DemoClaim:
    """Turn the result of a log check into a line of the demo's final checklist.

    The line has the title `name`. For a failed check, it shows the first violation. For a passed check, it
    shows how much data was examined.
    """
    detail = outcome.violations[0].text if outcome.violations else outcome.looked_at
    return DemoClaim(name=name, ok=outcome.ok, detail=detail)


def recovered(recoveries: Sequence[Recovery]) -> DemoClaim:
    """Check that the job recovered from every fault.

    The other replica groups must have resumed training. The group that was hit must have rejoined.
    """
    name = "the job survives each fault"
    for r in recoveries:
        if r.first_commit_ms is None or r.back is None:
            why = "not all survivors resumed training" if r.first_commit_ms is None else "it did not rejoin"
            return DemoClaim(name=name, ok=False, detail=f"{r.fault.kind} of {r.fault.victim}: {why}")
    told = ", ".join(f"{r.fault.kind} {r.longest_pause_ms:.0f} ms" for r in recoveries)
    return DemoClaim(
        name=name, ok=True, detail=f"longest pause of a survivor: {told}" if told else "no fault"
    )


def resumed(resume: Resume) -> DemoClaim:
    """Check that after all groups were killed, training resumed at the step that follows a checkpoint."""
    name = "the job survives the loss of all replicas"
    saved = resume.checkpoint_step
    first = resume.first_step
    if saved is None or first is None:
        why = "no checkpoint was loaded" if saved is None else "no step was committed after the restart"
        return DemoClaim(name=name, ok=False, detail=why)
    detail = f"killed after step {resume.last_step}, checkpoint of step {saved}, continued with step {first}"
    return DemoClaim(name=name, ok=first == saved + 1, detail=detail)


def learned(losses: Sequence[float], *, by_rounds: bool = False) -> DemoClaim:
    """Check that the loss of the last steps is well below the loss of the first steps.

    A round of local training has several steps, so fewer rounds than steps are needed.
    """
    name = "the model learns"
    size = 2 if by_rounds else 5
    if len(losses) < (MIN_ROUNDS if by_rounds else MIN_STEPS):
        return DemoClaim(name=name, ok=False, detail=f"only {len(losses)} steps")
    first, last = sum(losses[:size]) / size, sum(losses[-size:]) / size
    return DemoClaim(name=name, ok=last < first - 0.5, detail=f"loss {first:.2f} to {last:.2f} nats per byte")


class DemoReport(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of a demo."""

    ok: bool
    trouble: str
    """A description of what failed or timed out; empty if nothing did."""
    replicas: tuple[str, ...]
    seed: int
    seconds: float
    steps: int
    usual_step_ms: float | None
    """The median time between two commits in the absence of faults."""
    recoveries: tuple[Recovery, ...]
    resume: Resume | None = None
    """How the job resumed after all groups were killed, or None if they were not."""
    weights: WeightComparison | None = None
    """How the weights compare with an undisturbed run, or None if the job has no planned batch."""
    checks: tuple[DemoClaim, ...]
    held_out: tuple[tuple[int, float], ...]
    """The (step, loss) pairs measured on held-out text."""
    data_parallel: tuple[tuple[int, float], ...] = ()
    """The (step, held-out loss) pairs of an ordinary data parallel run, for comparison.

    This field is filled only if the demo trains with DiLoCo. Both runs see the same number of samples.
    """
    ends: dict[str, str]
    """The state version (quorum id and step) that each replica had when it left the job."""
    picture: str
    """The path of the SVG chart of the run.

    The chart shows the training speed, the loss, and when each replica took part. A version for dark
    backgrounds is in the same folder.
    """
    folder: str


def usual_step_s(history: History) -> float | None:
    """Return how many seconds a step normally takes, or None if there are too few steps.

    The result is the median time between two commits. Intervals that span a change of quorum or a restart are
    left out.
    """
    gaps = [
        after.monotonic - before.monotonic
        for replica in history.replicas
        for before, after in itertools.pairwise(history.commits(replica))
        if before.epoch == after.epoch and before.pid == after.pid
    ]
    return median(gaps) if gaps else None


def make_report(
    job: ShownJob,
    *,
    seed: int,
    seconds: float,
    beside: Sequence[tuple[int, float]] = (),
    weights: WeightComparison | None = None,
) -> DemoReport:
    """Measure the cost of each fault, run the final checks, write the charts, and return the report."""
    history = job.history
    picture = job.setup.folder / "pace-light.svg"
    resume = None if job.all_killed_at is None else measure_resume(history, job.all_killed_at)
    until = math.inf if resume is None else resume.at
    recoveries = [measure(history, incident) for incident in incidents(history) if incident.at < until]
    claims = (
        recovered(recoveries),
        *(() if resume is None else (resumed(resume),)),
        proven("all replicas hold the same bits", one_state_per_version(history, tellers=len(job.names))),
        proven("no committed step is lost while a replica lives", steps_rise_by_one(history)),
        *(
            (
                proven("no step of a survivor is undone", no_step_undone(history)),
                proven("what was learnt is sent exactly once", all_is_sent_once(history)),
            )
            if history.trains_locally
            else (proven("each sample is used exactly once", samples_once(history)),)
        ),
        learned([loss for _, loss in losses(history)], by_rounds=history.trains_locally),
    )
    if weights is not None:
        name = "the weights equal those of an undisturbed run on one process"
        claims += (DemoClaim(name=name, ok=weights.ok, detail=weights.detail),)
    usual = usual_step_s(history)
    lineage = history.lineage()
    marks = [mark(recovery) for recovery in recoveries]
    if resume is not None:
        marks.append(FaultMark(resume.at, job.names[-1], "all killed; they resume from a checkpoint"))
    for path, colours in ((picture, LIGHT), (picture.with_name("pace-dark.svg"), DARK)):
        path.write_text(as_svg(history, marks, colours, beside), encoding="utf-8")
    return DemoReport(
        ok=not job.trouble and all(claim.ok for claim in claims),
        trouble=job.trouble,
        replicas=job.names,
        seed=seed,
        seconds=round(seconds, 1),
        steps=lineage[-1].step if lineage else 0,
        usual_step_ms=None if usual is None else round(1000 * usual, 1),
        recoveries=tuple(recoveries),
        resume=resume,
        weights=weights,
        checks=claims,
        held_out=tuple((num_steps(line), round(line.loss, 4)) for line in evals(history)),
        data_parallel=tuple((step, round(loss, 4)) for step, loss in beside),
        ends={end.replica: end.version for name in job.names for end in history.lines(name, "end")},
        picture=str(picture),
        folder=str(job.setup.folder),
    )


def mark(recovery: Recovery) -> FaultMark:
    """Return the chart annotation that names a fault and the pause that it caused."""
    fault = recovery.fault
    pause = recovery.longest_pause_ms
    did = "killed" if fault.kind == "SIGKILL" else "frozen"
    told = "" if pause is None else f"; the others pause {pause / 1000:.1f} s"
    return FaultMark(fault.at, fault.victim, f"{fault.victim} {did}{told}")


def as_text(report: DemoReport) -> str:
    """Format the report as human-readable text."""
    lines = [f"{report.steps} steps in {report.seconds:.0f} s"]
    if report.usual_step_ms is not None:
        lines[0] += f", {report.usual_step_ms:.0f} ms per step without faults"
    for recovery in report.recoveries:
        lines += ["", *_recovery(recovery)]
    if report.resume is not None:
        lines += ["", *_resume(report.resume)]
    lines.append("")
    lines += [f"{'ok  ' if c.ok else 'FAIL'}  {c.name}: {c.detail}" for c in report.checks]
    if report.trouble:
        lines.append(f"FAIL  {report.trouble}")
    if report.held_out and report.data_parallel:
        (step, loss), (others, theirs) = report.held_out[-1], report.data_parallel[-1]
        lines += ["", f"held-out loss after {step} steps of each replica: {loss:.3f}; plain data parallel "
                  f"training, after {others}: {theirs:.3f}"]  # fmt: skip
    lines += ["", f"chart of steps per second and loss: {report.picture}", f"logs: {report.folder}"]
    return "\n".join(lines)


def _recovery(r: Recovery) -> list[str]:
    fault = r.fault
    what = "killed" if fault.kind == "SIGKILL" else "frozen with its keeper"
    head = f"{fault.kind}: {fault.victim} was {what} in quorum {fault.epoch}; ms since then:"
    rows: list[tuple[str, float | None]] = [
        ("the first survivor aborts the quorum", r.detected_ms),
        ("no collective is in flight", r.aborted_ms),
        (f"quorum {r.epoch or '?'} is agreed on", r.epoch_ms),
        ("the process groups are configured", r.configured_ms),
        ("every survivor has committed a step", r.first_commit_ms),
    ]
    lines = [head, *_rows(rows)]
    lines.append(f"    {_pauses(r.pause_ms)} pause of the survivors, step to step; "
                 f"{r.repeated_steps} attempts at a step were repeated")  # fmt: skip
    if r.back is None:
        return [*lines, f"  {fault.victim} did not rejoin"]
    since = "SIGCONT" if fault.thawed_at is not None else "the fault"
    lines.append(f"  back in quorum {r.back.epoch}; ms since {since}:")
    size = f"{r.back.healed_bytes / 1e6:.1f} MB"
    rows = [
        ("the new process is ready to join", r.back.started_ms),
        ("it requests the live state", r.back.healing_ms),
        (f"it is healed ({size} in {1000 * r.back.heal_s:.0f} ms)", r.back.healed_ms),
        ("it has committed a step", r.back.first_commit_ms),
    ]
    return [*lines, *_rows(rows), f"    {_pauses(r.back.pause_ms)} pause of the survivors while it joined"]


def _resume(r: Resume) -> list[str]:
    head = f"SIGKILL: all replicas were killed after step {r.last_step}, and etcd was emptied; ms since then:"
    rows = [
        (f"a restarted replica has loaded the checkpoint of step {r.checkpoint_step}", r.loaded_ms),
        (f"step {r.first_step} is committed", r.first_commit_ms),
    ]
    return [head, *_rows(rows)]


def _rows(rows: list[tuple[str, float | None]]) -> list[str]:
    return [f"  {ms:9,.1f}  {text}" for text, ms in rows if ms is not None]


def _pauses(pauses: dict[str, float]) -> str:
    if not pauses:
        return "unknown"
    low, high = min(pauses.values()), max(pauses.values())
    return f"{high:,.0f} ms" if high - low < 1 else f"{low:,.0f} to {high:,.0f} ms"
