"""Repeat a job's local training with plain torch in this process, and compare each step and each round.

The job's records say which samples a replica trained on, and at which step it offered its weights, merged a
round or adopted the global parameters. All weights, rates and counters come from the unported script and
from the formulas of DiLoCo (arXiv 2311.08105), of Streaming DiLoCo (2501.18512) and of the manual. A replica
that joins or resumes must continue exactly as the replica whose state it has received would have continued.
"""

from __future__ import annotations

import math
import threading
import warnings
from collections import Counter, defaultdict
from copy import deepcopy
from dataclasses import dataclass, field, replace

import torch
from torch.nn.utils import parameters_to_vector

from tests.generated import render
from tests.generated.host import fingerprint_of, values_of
from tests.generated.job import Broken, Job, Process
from tests.generated.spec import BATCH, Spec

TOLERANCE = 2e-4
"""ftkit keeps the global parameters in float32, and the optimizers amplify that rounding."""
FRAGMENTS = {"one": [[0, 1, 2, 3]], "modules": [[0, 1], [2, 3]], "parts": [[0, 3], [1, 2]]}
"""The numbers of the parameters in each fragment. They have 32, 8, 24 and 3 elements."""
_using_torch = threading.Lock()


@dataclass(frozen=True)
class Round:
    """What all replicas share after a round."""

    weights: torch.Tensor
    momentum: torch.Tensor
    number: int = 0
    samples: tuple[int, ...] = ()
    """The samples that have reached all fragments."""
    updates: Counter = field(default_factory=Counter)
    """How many rounds of each fragment had samples."""
    is_empty: bool = False


@dataclass(frozen=True)
class Offer:
    weights: torch.Tensor
    share: int
    """The samples or steps since the fragment's last round."""
    completes: list[int]
    """The samples that all other fragments have already averaged."""
    num_drawn: int
    outer_rate: float


@dataclass
class Moment:
    """The script's state after a step or a round of a replica."""

    begin: float
    state: dict
    fingerprint: float
    is_in_step: bool
    round: int
    inner_steps: int
    since: int
    is_on_time: bool
    next_rows: set[int]


def _require(condition: object, otherwise: str) -> None:
    if not condition:
        raise Broken(otherwise)


class Copy:
    """The unported script in the place of one start of a replica."""

    def __init__(self, spec: Spec, ranks: list[Process]) -> None:
        self._spec, self._name = spec, ranks[0].order["name"]
        self._script: dict = {}
        torch.manual_seed(ranks[0].order["seed"])
        exec(render.original(replace(spec, device="cpu")), self._script)
        self._parameters = [*self._script["net"].parameters()]
        self._parts = {name: part for name, part in self._script["parts"].items() if name != "net"}
        self._parts |= {f"outer {number}": one for number, one in enumerate(self._script.get("outers", ()))}
        self._masks = [
            torch.cat([torch.full((one.numel(),), n in own) for n, one in enumerate(self._parameters)])
            for own in FRAGMENTS[spec.fragments]
        ]
        self._interval = spec.sync_every // len(self._masks)
        self._steps = zip(*(process.notes("step") for process in ranks), strict=False)
        self._rate = self._script["optimizer"].param_groups[0]["lr"]
        self._inner_steps = self._since = 0
        self._is_in_step = self._may_be_dry = False
        self._is_on_time = True
        self._scheduled = 0
        """The step that a scheduler of `schedulers` had reached at the last adoption."""
        self._next_rows = {0}
        """The samples with which a stateful loader may continue. Equal states may differ in this."""
        self._drawn: list[int] = []
        """The samples since this replica has adopted the global parameters."""
        self._marks = [0] * len(self._masks)
        """How many of those samples each fragment has averaged."""
        self._averaged = 0
        """How many samples the job had averaged in the round that this replica has taken last."""
        self._last: dict = {}
        """The record of the last merge or adoption."""
        self._offered: dict = {}
        self._early_rates = ""
        """A rate that is right only if an adoption follows. A peer's arrives before its other state."""
        self.round = Round(self.weights(), torch.zeros_like(self.weights()))
        self.moments: list[Moment] = []

    def weights(self) -> torch.Tensor:
        return parameters_to_vector(self._parameters).detach()

    def _part_of(self, tensor: torch.Tensor) -> torch.Tensor:
        return tensor.chunk(self._spec.ranks if self._spec.shards else 1)[0]

    def _shaped(self, weights: torch.Tensor) -> list[torch.Tensor]:
        parts = weights.split([one.numel() for one in self._parameters])
        return [part.view_as(one) for part, one in zip(parts, self._parameters, strict=True)]

    def error(self, weights: torch.Tensor, note: dict) -> float:
        """Return how far these weights are from the record of the replica's first rank."""
        expected = torch.cat([self._part_of(one).flatten() for one in self._shaped(weights)])
        return (expected - torch.tensor(note["weights"])).abs().max().item()

    def step(self) -> None:
        script, notes = self._script, next(self._steps, ())
        if not notes:  # A rank has died first.
            return
        self._check_rows(notes[0]["batches"])
        may_be_dry, self._may_be_dry = self._may_be_dry, False
        if notes[0]["is_dry"]:
            _require(may_be_dry, f"steps: {self._name} has dropped the gradients of an ordinary step")
            return
        self._check_epoch(notes[0].get("epoch"))
        if self._is_in_step:
            script["tail"]()
        script["head"]()
        if self._spec.scheduler == "step":
            place = self._inner_steps + min(self._since, self._interval)
            script["optimizer"].param_groups[0]["lr"] = self._rate * 0.98 ** max(place, self._scheduled)
        for name, expected in values_of(script).items():
            found = notes[0]["values"][name]
            is_equal = len(found) == len(expected) and all(map(math.isclose, found, expected))
            problem = "" if is_equal else f"{name}: {self._name} has {found[-4:]} instead of {expected[-4:]}"
            if name == "outer rates":
                self._early_rates = self._early_rates or problem
            else:
                _require(not problem, problem)
        for note in notes:
            for rows in note["batches"]:
                share = len(rows) / sum(map(len, note["batches"]))
                script["backward"](script["features"][rows], script["labels"][rows], share)
                self._drawn += rows
        for parameter in self._parameters:
            parameter.grad /= len(notes)
        script["update"]()
        self._since, self._is_in_step = self._since + 1, True

    def _check_epoch(self, epoch: int | None) -> None:
        """Require that `loader.epoch` counts the averaged samples, and no others but this replica's own."""
        own = len(self._drawn) - min(self._marks)
        least, most = (count // self._spec.samples for count in (self._averaged, self._averaged + own))
        text = f"epochs: {self._name} is in epoch {epoch} after {self._averaged} and {own} samples"
        _require(epoch is None or least <= epoch <= most, text)

    def _check_rows(self, batches: list[list[int]]) -> None:
        """Require that a stateful loader continues. A peer may have drawn the batches of its next step."""
        if self._spec.loader != "stateful":
            return
        skipped = {(batches[0][0] - row) % self._spec.samples for row in self._next_rows}
        allowed = {0, BATCH * len(batches) * self._may_be_dry}
        _require(skipped & allowed, f"samples: the loader of {self._name} has skipped {skipped}")
        self._next_rows = {batches[-1][-1] + 1}

    def offer(self, note: dict) -> Offer:
        _require(not self._early_rates, self._early_rates)
        fragment, drawn = (note["round"] - 1) % len(self._masks), len(self._drawn)
        marks = [drawn if other == fragment else mark for other, mark in enumerate(self._marks)]
        completes = self._drawn[min(self._marks) : min(marks)]
        rates = note["values"].get("outer rates", [0.7])
        rate = rates[fragment % len(rates)]
        self._offer = Offer(self.weights(), drawn - self._marks[fragment], completes, drawn, rate)
        self._offered = note | {"since": self._since}
        self._is_on_time = self._spec.delay is not None and self._since == self._interval - self._spec.delay
        return self._offer

    def commit(self, offers: list[Offer]) -> Round:
        """Compute the next round from the offers of its members."""
        last, self._before = self.round, self.round.weights
        fragment, total = last.number % len(self._masks), sum(offer.share for offer in offers)
        samples = last.samples + tuple(sample for offer in offers for sample in offer.completes)
        self.round = replace(last, number=last.number + 1, samples=samples, is_empty=not total)
        if not total:
            return self.round
        weights, momentum = sum(offer.weights * offer.share for offer in offers) / total, last.momentum
        if self._spec.local == "DiLoCo":
            count, update = last.updates[fragment], last.weights - weights
            decay = min(0.9, count / (count + 3)) if self._spec.outer == "default" else 0.9
            momentum = decay * momentum + update
            weights = last.weights - min(offer.outer_rate for offer in offers) * (update + decay * momentum)
        self.round = replace(
            self.round,
            weights=weights.where(self._masks[fragment], last.weights),
            momentum=momentum.where(self._masks[fragment], last.momentum),
            updates=last.updates + Counter([fragment]),
        )
        return self.round

    def merge(self, note: dict) -> None:
        _require(not self._early_rates, self._early_rates)
        spec, own, fragment = self._spec, self.weights(), (note["round"] - 1) % len(self._masks)
        replaced = own if spec.drops_overlap else self._offer.weights if self._offer.share else self._before
        change = (1 - spec.alpha) * (self.round.weights - replaced) * self._masks[fragment]
        self._take(own if self.round.is_empty else own + change, note)
        self._marks[fragment] = self._offer.num_drawn
        if note["inner_steps"] != self._inner_steps:
            self._check_time(note)
            self._inner_steps, self._since = note["inner_steps"], 0
        self._last, self._is_on_time = note, True

    def _check_time(self, note: dict) -> None:
        """Require that a round which nothing has disturbed begins and ends at its planned steps."""
        delay, last = self._spec.delay, self._last
        if delay is None or last["quorum"] != note["quorum"] or note["is_early"] or self._offered["is_early"]:
            return
        if last["since"] < self._interval - delay:
            found = self._offered["since"], self._since, note["inner_steps"] - self._inner_steps
            expected = self._interval - delay, self._interval, self._interval
            _require(found == expected, f"steps: {self._name} has round {note['round']} at the steps {found}")

    def adopt(self, note: dict, rounds: list[Round], moments: list[Moment]) -> None:
        """Take the global parameters and the state that the record shows, if some replica has had them."""
        _require(
            rounds, f"weights: {self._name} has adopted round {note['round']}, which no replica has made"
        )
        self.round = min(reversed(rounds), key=lambda one: self.error(one.weights, note))
        self._take(self.round.weights, note)
        self._drawn, self._marks = [], [0] * len(self._masks)
        self._early_rates = ""
        if self._spec.scheduler == "step":  # A schedule never goes back, unless it is loaded.
            self._scheduled = round(math.log(note["values"]["rate"][0] / self._rate, 0.98))
            latest = note["inner_steps"] + max(0, min(note["since"], self._interval))
            _require(self._scheduled <= latest, f"rate: the schedule of {self._name} is ahead of the job")
        if note["round"] or moments:
            self._receive(note, moments)
        self._inner_steps, self._since, self._last = note["inner_steps"], note["since"], note

    def _receive(self, note: dict, moments: list[Moment]) -> None:
        # The source of the state may not have merged the last round yet.
        found = [one for one in moments if one.round + 1 >= note["round"]]
        has_state = self._spec.state != "none"
        if has_state:
            found = [one for one in found if math.isclose(one.fingerprint, note["state"], abs_tol=TOLERANCE)]
            found = [one for one in found if _step_in(one.state) - note["step"] in (0, -1)]
            _require(found, f"state: {self._name} has not received the state that a replica has had")
        found = [one for one in found if self._fits(one, note)]
        _require(found, f"steps: {self._name} continues {note['since']} steps after round {note['round']}")
        if has_state:
            source = found[-1]
            for name, part in self._parts.items():
                part.load_state_dict(deepcopy(source.state[name]))
            self._script.get("progress", {}).update(deepcopy(source.state["progress"]))
            self._is_in_step, self._may_be_dry = source.is_in_step, True
            if not self._last and "progress" in self._script:  # A loader in use keeps its place.
                self._next_rows = {row for one in found for row in one.next_rows}

    def _fits(self, moment: Moment, note: dict) -> bool:
        """Return whether a replica continues at the place in the round at which that moment was."""
        is_unmerged = moment.round < note["round"]
        if is_unmerged and moment.inner_steps < note["inner_steps"]:
            if not moment.is_on_time or self._spec.state == "none":
                return note["since"] <= 0
        elif is_unmerged and moment.since < note["since"] + self._interval and not self._spec.by_hand:
            return True
        return moment.inner_steps + moment.since == note["inner_steps"] + note["since"]

    def _take(self, weights: torch.Tensor, note: dict) -> None:
        for parameter, values in zip(self._parameters, self._shaped(weights), strict=True):
            parameter.detach().copy_(values)
        self._averaged = len(self.round.samples)
        error = self.error(weights, note)
        _require(
            error < TOLERANCE,
            f"weights: the {note['kind']} of round {note['round']} is wrong by {error} on {self._name}",
        )

    def remember(self, time: float) -> None:
        """Keep the script's state, which another replica may receive."""
        state = {name: part.state_dict() for name, part in self._parts.items()}
        state = deepcopy(state | {"progress": self._script.get("progress", {})})
        place = self._last["round"], self._inner_steps, self._since, self._is_on_time, self._next_rows
        self.moments.append(
            Moment(time, state, fingerprint_of(self._script, self._part_of), self._is_in_step, *place)
        )


def _step_in(state: dict) -> int:
    return state["progress"].get("step", 0)


def compare(job: Job) -> None:
    """Raise `Broken` unless each step and round is right, and ftkit's loader has dealt each sample once."""
    with _using_torch, torch.random.fork_rng([]), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Detected call of `lr_scheduler")
        before = torch.get_default_dtype()
        torch.set_default_dtype(torch.float64)
        try:
            counts = Counter(_replay(job).samples)
        finally:
            torch.set_default_dtype(before)
    _require(any(one.notes("end") for one in job.processes), "end: no replica has finished its script")
    wrong = {row: counts[row] for row in range(job.spec.samples) if counts[row] != job.spec.epochs}
    if wrong and job.spec.loader == "ftkit":
        raise Broken(f"samples: these were not trained {job.spec.epochs} times: {wrong}")


def _replay(job: Job) -> Round:
    """Follow the records of all replicas in the order of time, and return the last round."""
    spec, events = job.spec, []
    groups = [job.processes[at : at + spec.ranks] for at in range(0, len(job.processes), spec.ranks)]
    copies = [Copy(spec, ranks) for ranks in groups]
    for (first, *_), copy in zip(groups, copies, strict=True):
        notes = [note for kind in ("step", "offer", "round", "merge", "adopt") for note in first.notes(kind)]
        events += [(note, first, copy) for note in notes]
    # A number may have several rounds, because the job makes some again after a total loss.
    rounds: dict[int, list[Round]] = defaultdict(list, {0: [copy.round for copy in copies]})
    offers: dict[int, dict[str, Offer]] = defaultdict(dict)
    last = copies[0].round
    for note, process, copy in sorted(events, key=lambda event: event[0]["time"]):
        number = note.get("round")
        if note["kind"] == "round":
            rounds[number].append(copy.commit([offers[number][member] for member in note["members"]]))
            continue
        if note["kind"] == "step":
            copy.step()
        elif note["kind"] == "offer":
            offers[number][f"trainer-{process.order['replica']}"] = copy.offer(note)
        elif note["kind"] == "merge":
            copy.merge(note)
            last = copy.round
        else:
            _require(
                number or not _must_resume(job, process), "steps: the job has started from the beginning"
            )
            others = [moment for other in copies if other is not copy for moment in other.moments]
            copy.adopt(note, rounds[number], sorted(others, key=lambda moment: moment.begin))
        copy.remember(note["time"])
    return last


def _must_resume(job: Job, process: Process) -> bool:
    return any(fault.hits_all for fault in job.spec.faults[: process.order["after"] + 1])
