"""Run a spec under ftkit and under plain torch, and decide whether both have trained the same model.

If the job had all its replicas in every step and the order of the data is fixed, the oracle is the unported
script. Otherwise that script replays the batches that the job has committed, so that no verdict depends on
when a replica returned. A replica's absence becomes a step in which two ranks have the same batch. The
replayed batches are then checked by themselves: for example, an epoch must hold each sample once.

With `planned_batch`, the oracle is simply the same job without its faults. If its plan is larger than its
replicas, the oracle also has another number of replicas.
"""

from __future__ import annotations

import json
import math
import re
from collections import Counter
from dataclasses import dataclass, replace
from itertools import cycle, groupby, pairwise, repeat
from operator import itemgetter
from pathlib import Path

from tests.generated import render
from tests.generated.explained import unexplained
from tests.generated.job import Broken, Job, Process, Refused, Torchrun
from tests.generated.spec import BATCH, Spec
from tests.generated.writers import Life, wrong_writes

TOLERANCE = 1e-7
"""The scripts compute in float64. Some frameworks round a validation loss to float32."""
PLANNED_TOLERANCE = 1e-9
"""Two runs with `planned_batch` differ only in the order of their sums."""


@dataclass(frozen=True)
class Verdict:
    outcome: str
    """One of "equal", "refused" and "failed"."""
    reason: str = ""
    struck: tuple[str, ...] = ()
    """The faults that have happened. A job may end before its last planned fault."""
    survived: tuple[str, ...] = ()
    """The kinds of those faults after which all replicas have trained together again."""
    loaded_snapshot: bool = False

    @property
    def kind(self) -> str:
        """The part of the reason that stays the same while a failure is shrunk."""
        return self.reason.partition(":")[0]


@dataclass(frozen=True)
class Step:
    """A committed step."""

    epoch: int
    batches: list[list[list[int]]]
    """The samples of each micro-batch of each rank that has contributed."""
    commits: dict[int, dict]
    """What those ranks have recorded after the update, unless they died first."""
    seeds: list[int]
    """The seed with which each rank's process has started. It identifies the process."""
    fillers: list[list[bool]]
    """Which micro-batches have got no gradient, because the rank had run out of lanes."""
    second_turn: Step | None = None
    """The second optimizer's step, if a replica has taken part only in the first one's."""


def judge(spec: Spec, folder: Path, etcd: str, source: str | None = None) -> Verdict:
    """Judge a spec, and leave its scripts and logs in `folder`. `source` replaces the port."""
    with Job(spec, folder / "ftkit", source or render.port(spec)) as job:
        try:
            job.run(etcd)
            _check_drift(job)
            _check_compiler(job)
            if spec.planned_batch:
                _compare_with_undisturbed(job, folder / "undisturbed", etcd)
            elif spec.local == "none":
                _compare(job, folder / "torch")
            else:
                from tests.generated import rounds  # It imports torch, which takes seconds.

                rounds.compare(job)
            if source is None:
                _check_alarms(job)
                _check_writers(job)
        except Refused as error:
            return Verdict("refused", str(error))
        except Broken as error:
            return Verdict("failed", str(error), _struck(job))
        return Verdict("equal", "", _struck(job), _survived(job), _has_loaded_snapshot(job))


def _survived(job: Job) -> tuple[str, ...]:
    together = [
        (note["time"], process.order["after"])
        for process in job.processes
        for note in process.notes("commit") + process.notes("merge")
        if len(note["members"]) == job.spec.replicas_after(process.order["after"])
    ]
    found = []
    for note in (note for process in job.processes for note in process.notes("fault")):
        kind = job.spec.faults[note["number"]].kind
        start = -1 if kind in ("error", "freeze", "hang", "late start") else note["number"]
        if any(time > note["time"] and after >= start for time, after in together):
            found.append(kind)
    return tuple(found)


def _has_loaded_snapshot(job: Job) -> bool:
    return any(
        re.search(r"resumed at step \d+ from the snapshot", process.log()) for process in job.processes
    )


def _struck(job: Job) -> tuple[str, ...]:
    notes = sorted(
        (n for process in job.processes for n in process.notes("fault")), key=lambda n: n["number"]
    )
    return tuple(
        f"{job.spec.faults[n['number']].kind} after {n['step']} steps at {n['place']}" for n in notes
    )


def _require(condition: object, otherwise: str) -> None:
    if not condition:
        raise Broken(otherwise)


def _check_drift(job: Job) -> None:
    for process in job.processes:
        drift = re.search(r"(held another state than|diverged from) .*", process.log())
        _require(not drift, f"drift: a replica {drift and drift[0][:120]}")


def _check_compiler(job: Job) -> None:
    """Require that a script which compiles has not silently run without the compiler."""
    for process in job.processes if job.spec.compiles != "none" else ():
        has_trained = process.notes("commit") or process.notes("step")
        for end in process.notes("end") if has_trained else ():
            _require(end["graphs"], f"compiler: {process.order['name']} has compiled nothing")


def _check_alarms(job: Job) -> None:
    """Require that a right script gets no warning, apart from those that its spec explains."""
    output = "\n".join(process.log() for process in job.processes)
    spec = job.as_it_happened()
    last_faults = [fault for number, fault in enumerate(spec.faults) if job.steps_after(number) == 0]
    alarms = unexplained(spec, output, last_faults)
    _require(not alarms, f"false alarm: {alarms and alarms[0][:200]}")


def _check_writers(job: Job) -> None:
    spec, lives = job.as_it_happened(), []
    for one in job.processes:
        place = f"trainer-{one.order['replica']}", one.order["rank"], one.order["after"]
        lives.append(Life(*place, one.notes("commit"), one.notes("write")))
    fresh_starts = {-1, *(n for n, fault in enumerate(spec.faults) if fault.hits_all or spec.replicas == 1)}
    times = [note["time"] for process in job.processes for note in process.notes("fault")]
    by_name = spec.front in ("lightning", "fabric", "accelerate") and (spec.has_default_plan or spec.waits)
    wrong = next(wrong_writes(lives, fresh_starts, times, ranks_by_name=by_name), None)
    _require(not wrong, f"writer: {wrong}")


def _compare(job: Job, folder: Path) -> None:
    spec, steps = job.spec, _committed(job)
    is_whole = all(len(step.batches) == spec.world and not any(map(any, step.fillers)) for step in steps)
    seconds = {n: _ranks_of(spec, step.second_turn) for n, step in enumerate(steps) if step.second_turn}
    is_whole &= not seconds
    _check_samples(spec, steps, is_whole=is_whole)
    replays = not (is_whole and _has_fixed_order(spec))
    with Torchrun(spec, folder, render.original(spec, replays=replays)) as oracle:
        (folder / "batches.json").write_text(json.dumps(_replay(spec, steps)))
        oracle.run(steps[0].seeds[0], _factors(spec, steps), seconds, _lost_plateaus(job))
    updates = [process.notes("update") for process in oracle.processes]
    _check_steps(spec, steps, updates)
    _check_ends(job, oracle.processes)
    _check_log(job, folder)


def _compare_with_undisturbed(job: Job, folder: Path, etcd: str) -> None:
    spec = replace(job.spec, faults=(), plan="replicas", resumes_on="same")
    # All planned replicas show that the plan is what `planned_batch` trains, but one replica is cheaper.
    is_alone = job.spec.plan != "replicas" and job.spec.world > 3
    spec = replace(spec, replicas=1 if is_alone else job.spec.planned_replicas)
    with Job(spec, folder, (job.folder / "train.py").read_text()) as calm:
        calm.run(etcd, job.spec.world * is_alone)
    sizes = {len(note["members"]) for process in calm.processes for note in process.notes("commit")}
    _require(sizes == {spec.replicas}, f"oracle: the undisturbed run has had {sizes} replicas")
    _check_ends(job, calm.processes, PLANNED_TOLERANCE)
    _check_log(job, folder)


def _lost_plateaus(job: Job) -> list[int]:
    """Return the steps at which the whole job has continued from a checkpoint of Lightning's own.

    Lightning saves before it steps a `ReduceLROnPlateau`, so its resume loses that step without ftkit too.
    """
    spec, found = job.spec, []
    for number, fault in enumerate(spec.faults if spec.front == "lightning" and spec.own_resume else ()):
        started = [process for process in job.processes if process.order["after"] == number]
        steps = [note["step"] for process in started for note in process.notes("commit")]
        is_from_ftkit = any("resumed at step" in process.log() for process in started)
        if steps and (fault.hits_all or spec.replicas == 1) and not is_from_ftkit:
            found.append(min(steps))
    return found


def _has_fixed_order(spec: Spec) -> bool:
    if spec.loader == "stateful":  # ftkit draws its seed and its shuffle in the other order.
        return False
    if spec.loader == "counting stream" and spec.own_resume and spec.front == "plain":
        return False  # The script does not save the count, so its resume repeats orders under torchrun too.
    if spec.loader == "counting stream" and spec.renews_loader and spec.front == "lightning":
        return False  # Lightning's unused iterators count too, and ftkit creates none.
    if spec.divides:
        return spec.loader != "shuffle"  # The port seeds its ranks in another way.
    if spec.front in ("fabric", "lightning", "trainer"):
        return spec.divides_stream or not spec.is_dealt
    return spec.loader == "sampler" or (spec.front == "accelerate" and spec.loader == "sequential")


def _since_total_loss(job: Job) -> list[Process]:
    """Return the processes that give the final model. An earlier one may have ended without storing it."""
    faults = job.spec.faults[: len(_struck(job))]
    # After a fault in the last step, the job may finish. The processes that start later then exit at once.
    too_late = {one.order["after"] for one in job.processes if "nothing is left to do" in one.log()}
    last = max((n for n, fault in enumerate(faults) if fault.hits_all and n not in too_late), default=-1)
    return [process for process in job.processes if process.order["after"] >= last]


def _committed(job: Job) -> list[Step]:
    """Return the steps of the final model. If a step has several commits, the latest quorum's last counts.

    A replica that thaws may still receive the ballots of a vote that its peers have since repeated (I4).
    """
    spec, steps = job.spec, []
    votes = [(note, process) for process in job.processes for note in process.notes("vote")]
    votes.sort(key=lambda pair: pair[0]["time"])
    commits = [note for process in job.processes for note in process.notes("commit")]
    _require(commits, "steps: the job has committed no step")
    final = [note for process in _since_total_loss(job) for note in process.notes("commit")]
    for number in range(max(note["step"] for note in final or commits) + 1):
        found = (note for note in commits if note["step"] == number)
        last = max(found, key=itemgetter("quorum", "time"), default=None)
        _require(last, f"steps: no replica has committed step {number}")
        step = _step_of(spec, last, votes)
        if (members := last.get("first_members", last["members"])) != last["members"]:
            first = last | {"members": members, "version": last["version"] - 1}
            step = replace(_step_of(spec, first, votes), second_turn=step)
        steps.append(step)
    return steps


def _step_of(spec: Spec, last: dict, votes: list[tuple[dict, Process]]) -> Step:
    """Return the step whose last commit is noted in `last`."""
    number = last["step"]
    latest = {
        (f"trainer-{process.order['replica']}", process.order["rank"]): (vote, process)
        for vote, process in votes
        if vote["version"] == last["version"] and vote["time"] < last["time"]
    }
    places = [(member, rank) for member in last["members"] for rank in range(spec.ranks)]
    _require(latest.keys() >= set(places), f"steps: not all members have voted in step {number}")
    ranks = [latest[place] for place in places]
    epochs = {vote["epoch"] for vote, _ in ranks}
    _require(len(epochs) == 1, f"epochs: the ranks of step {number} are in the epochs {epochs}")
    own = {
        place: note
        for place, (vote, process) in enumerate(ranks)
        for note in process.notes("commit")
        if note["step"] == number and note["time"] > vote["time"]
    }
    epoch = {"trainer": number // spec.steps_per_epoch}.get(spec.front, epochs.pop())
    epoch = number if spec.loader == "none" else epoch
    seeds = [process.order["seed"] for _, process in ranks]
    fillers = [vote["fillers"] for vote, _ in ranks]
    return Step(epoch, [vote["batches"] for vote, _ in ranks], own, seeds, fillers)


def _distinct(items: list) -> list:
    return [item for index, item in enumerate(items) if item not in items[:index]]


def _ranks_of(spec: Spec, step: Step) -> list[list[list[int]]]:
    """Return the batches with which all planned ranks get the step's average gradient.

    A rank for which the epoch has no batch left runs a copy of another rank's batch, which has no weight.
    """
    real = _distinct(step.batches)
    batches = step.batches if spec.world % len(real) or spec.loader == "lanes" else real
    return batches * (spec.world // len(batches))


def _factors(spec: Spec, steps: list[Step]) -> list[list[float]]:
    """Return the weight of each batch of each planned rank. A step averages over the ranks that have data."""
    if spec.loader != "lanes":
        return []
    factors: list[list[float]] = [[] for _ in range(spec.world)]
    for step in steps:
        size = spec.ranks if spec.shards else 1  # The ranks of a sharded model have one weight.
        idle = [all(map(all, step.fillers[at : at + size])) for at in range(0, len(step.fillers), size)]
        weight = len(idle) / idle.count(False)
        for own, fillers in zip(factors, cycle(step.fillers)):
            own += [0 if is_filler else weight for is_filler in fillers]
    return factors


def _replay(spec: Spec, steps: list[Step]) -> list[list[list[list[int]]]]:
    """Return the samples by rank, epoch and batch."""
    epochs = range(steps[-1].epoch + 1)
    return [
        [[rows for s in steps if s.epoch == epoch for rows in _ranks_of(spec, s)[rank]] for epoch in epochs]
        for rank in range(spec.world)
    ]


def _check_samples(spec: Spec, steps: list[Step], *, is_whole: bool) -> None:
    """Check what must hold for the batches, in whatever order the script draws them."""
    if spec.loader == "none":
        drawn = Counter(tuple(rows) for step in steps for rank in step.batches for rows in rank)
        return _require(max(drawn.values()) == 1, "samples: a random batch was drawn twice")
    _require(all(a.epoch <= b.epoch for a, b in pairwise(steps)), "epochs: the job has gone back an epoch")
    passes = []
    for epoch, group in groupby(steps, lambda step: step.epoch):
        found = [*group]
        if is_whole or spec.has_fixed_epochs:
            length = len(found)
            _require(length == spec.steps_per_epoch, f"epochs: epoch {epoch} has {length} steps")
        passes.append([rows for step in found for rows in _distinct([*_dealt(spec, step)])])
    size = spec.batches * spec.world
    is_cut = spec.has_fixed_epochs and not is_whole
    continues = is_cut and not spec.renews_loader
    if continues:  # The next epoch continues the pass over the data.
        batches = [rows for found in passes for rows in found]
        passes = [batches[start : start + size] for start in range(0, len(batches), size)]
    for number, batches in enumerate(passes):
        samples = [sample for rows in batches for sample in rows]
        is_partial = number == len(passes) - 1 if continues else is_cut  # A new loader begins a new pass.
        _require(is_partial or len(batches) == size, f"samples: pass {number} has {len(batches)} batches")
        padding = max(size * BATCH - spec.samples, spec.world - 1 if spec.samples % spec.world else 0)
        least = len(samples) - padding if is_partial or spec.drop_last else spec.samples
        different = len(set(samples))
        _require(different >= least, f"samples: pass {number} has {different} different samples, not {least}")
    repeats_order = spec.renews_loader and spec.front == "fabric"  # Each new loader sets the epoch 0.
    repeats_order |= spec.renews_loader and (spec.front, spec.loader) == ("lightning", "stateful")
    # A script's own checkpoint holds no generator, and a worker counts in its own copy of the stream.
    repeats_order |= spec.own_resume and spec.front == "plain" and spec.loader not in ("sampler", "ftkit")
    repeats_order |= spec.loader == "counting stream" and spec.workers > 0
    if (
        spec.loader in ("sampler", "shuffle", "generator", "stateful", "counting stream", "ftkit")
        and not repeats_order
    ):
        orders = [sorted(batches) for batches in passes]
        _require(len(_distinct(orders)) == len(orders), "samples: two passes were shuffled alike")
    return None


def _dealt(spec: Spec, step: Step):
    """Yield the batches of a step in the order in which they were dealt out."""
    if spec.loader == "ftkit":  # Each rank takes all its batches at once.
        yield from (rows for rank in step.batches for rows in rank)
        return
    for micro in range(max(map(len, step.batches))):
        for rank, fillers in zip(step.batches, step.fillers, strict=True):
            if micro < len(rank) and not fillers[micro]:
                yield rank[micro]


def _close(found: object, expected: object, tolerance: float = TOLERANCE) -> bool:
    if isinstance(found, list | tuple) and isinstance(expected, list | tuple):
        return len(found) == len(expected) and all(map(_close, found, expected, repeat(tolerance)))
    if isinstance(found, float) and isinstance(expected, float):
        return math.isclose(found, expected, rel_tol=tolerance, abs_tol=tolerance)
    return found == expected


def _check_steps(spec: Spec, steps: list[Step], updates: list[list[dict]]) -> None:
    for number, (step, *ranks) in enumerate(zip(steps, *updates, strict=False)):
        batches, last = _ranks_of(spec, step), [rank["batches"] for rank in ranks]
        _require(
            _ranks_of(spec, step.second_turn or step) == last,
            f"batches: step {number} has {step.batches}, not {last}",
        )
        for place, commit in step.commits.items():
            own = step.batches[place]
            expected = ranks[place if batches[place] == own else batches.index(own)]
            expected = expected | {"weights": ranks[place]["weights"]}  # The ranks may hold shards.
            # Lightning's hook reads the counts of the previous step, which a new process does not have.
            is_new = spec.front == "lightning" and number and steps[number - 1].seeds != step.seeds
            for name in ("rate", "weights") if is_new else ("rate", "weights", "usage"):
                found = f"rank {place} has {commit[name]} in step {number}"
                _require(_close(commit[name], expected[name]), f"{name}: {found}, not {expected[name]}")
    _require(len(steps) == len(updates[0]), f"steps: the job has made {len(steps)}, not {len(updates[0])}")


def _check_ends(job: Job, oracle: list[Process], tolerance: float = TOLERANCE) -> None:
    """Compare what each process holds at the end of its script, unless it has come too late to join."""
    ended = [process for process in _since_total_loss(job) if process.notes("end")]
    _require(ended, "end: no replica has reached the end of its script")
    for process in ended:
        if not (process.notes("commit") or job.spec.checkpoint_every) and process.order["after"] >= 0:
            continue
        expected = oracle[process.order["rank"] if job.spec.shards else 0].notes("end")[0]["values"]
        if job.spec.per_rank:
            of_rank = oracle[process.order["rank"]].notes("end")[0]["values"]
            expected = of_rank | {name: value for name, value in expected.items() if name.startswith("net.")}
        found, who = process.notes("end")[0]["values"], process.order["name"]
        for name in sorted(found.keys() | expected.keys()):
            ours, theirs = found.get(name), expected.get(name)
            values = f"is {ours} instead of {theirs}" if len(f"{ours}{theirs}") < 200 else "differs"
            _require(_close(ours, theirs, tolerance), f"{name.partition('.')[0]}: {name} of {who} {values}")


def _check_log(job: Job, folder: Path) -> None:
    """Require the oracle's log. Each fault may cost one line, or repeat lines."""
    if job.spec.logger not in ("file", "tracker"):
        return
    found, expected = (
        [line.split() for line in path.read_text().splitlines()] if path.exists() else []
        for path in (job.folder / "log.txt", folder / "log.txt")
    )
    faults = job.spec.faults[: len(_struck(job))]
    last = {number: float(value) for number, value in found}
    wrong = [number for number, value in expected if not _close(last.get(number), float(value))]
    may_miss = sum(fault.kind != "error" for fault in faults)
    _require(len(wrong) <= may_miss, f"log: the lines {wrong} are missing or wrong")
    may_repeat = any(fault.hits_all for fault in faults)
    _require(may_repeat or len(found) <= len(last) + may_miss, "log: several replicas have written a line")
