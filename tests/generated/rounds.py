"""Repeat a job's local training with plain torch in this process, and compare the weights after each round.

The job's records say which samples a replica trained on, and at which step it offered its weights, merged a
round or adopted the global parameters. All weights come from the unported script and the manual's formulas.
"""

from __future__ import annotations

import threading
from collections import Counter, defaultdict
from dataclasses import dataclass, replace

import torch
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from tests.generated import render
from tests.generated.job import Broken, Job, Process
from tests.generated.spec import Spec

TOLERANCE = 2e-4
"""ftkit keeps the global parameters in float32, and the optimizers amplify that rounding."""
SYNC_EVERY = 2
_using_torch = threading.Lock()


@dataclass(frozen=True)
class Round:
    weights: torch.Tensor
    momentum: torch.Tensor
    samples: list[int]
    """The samples of this round and of all earlier ones."""
    updates: int = 0
    """How many of these rounds had samples."""


class Copy:
    """The unported script in the place of one start of a replica."""

    def __init__(self, spec: Spec, ranks: list[Process]) -> None:
        self._spec = spec
        self._script: dict = {}
        torch.manual_seed(ranks[0].order["seed"])
        exec(render.original(replace(spec, device="cpu")), self._script)
        self._parameters = [*self._script["net"].parameters()]
        self._steps = zip(*(process.notes("step") for process in ranks), strict=False)
        self._rate = self._script["optimizer"].param_groups[0]["lr"]
        self._inner_steps = self._since = 0
        self.samples: list[int] = []
        """The samples that no round has merged yet."""
        self.offer = self.weights(), self.samples

    def weights(self) -> torch.Tensor:
        return parameters_to_vector(self._parameters).detach()

    def step(self) -> None:
        script, notes = self._script, next(self._steps, ())
        if not notes:  # A rank has died first.
            return
        if self._spec.scheduler == "step":
            place = self._inner_steps + min(self._since, SYNC_EVERY)
            script["optimizer"].param_groups[0]["lr"] = self._rate * script["scheduler"].lr_lambdas[0](place)
        for note in notes:
            for rows in note["batches"]:
                share = len(rows) / sum(map(len, note["batches"]))
                script["backward"](script["features"][rows], script["labels"][rows], share)
                self.samples = self.samples + rows
        for parameter in self._parameters:
            parameter.grad /= len(notes)
        script["update"]()
        self._since += 1

    def take(self, weights: torch.Tensor, note: dict) -> None:
        """Load a round's result, and compare it with the record of the replica's first rank."""
        is_merge = note["kind"] == "merge"
        offered, samples = self.offer if is_merge else (self.weights(), self.samples)
        vector_to_parameters(weights + self.weights() - offered, self._parameters)
        self.samples = self.samples[len(samples) :]
        if not is_merge or note["inner_steps"] != self._inner_steps:
            self._inner_steps = note["inner_steps"]
            self._since = 0 if is_merge else note["since"]  # A joiner enters its peers' interval.
        parts = self._spec.ranks if self._spec.shards else 1
        expected = parameters_to_vector(parameter.chunk(parts)[0] for parameter in self._parameters)
        error = (expected - torch.tensor(note["weights"])).abs().max().item()
        if not error < TOLERANCE:
            raise Broken(f"weights: the {note['kind']} of round {note['round']} is wrong by {error}")


def compare(job: Job) -> None:
    """Raise `Broken` unless each round is right, and the rounds hold each sample once per epoch."""
    with _using_torch, torch.random.fork_rng([]):
        before = torch.get_default_dtype()
        torch.set_default_dtype(torch.float64)
        try:
            counts = Counter(_replay(job).samples)
        finally:
            torch.set_default_dtype(before)
    if wrong := {row: counts[row] for row in range(job.spec.samples) if counts[row] != job.spec.epochs}:
        raise Broken(f"samples: these were not trained {job.spec.epochs} times: {wrong}")


def _replay(job: Job) -> Round:
    spec, events = job.spec, []
    groups = [job.processes[at : at + spec.ranks] for at in range(0, len(job.processes), spec.ranks)]
    copies = [Copy(spec, ranks) for ranks in groups]
    for (first, *_), copy in zip(groups, copies, strict=True):
        notes = [note for kind in ("step", "offer", "merge", "adopt") for note in first.notes(kind)]
        events += [(note, f"trainer-{first.order['replica']}", copy) for note in notes]
    rounds = {0: Round(copies[0].weights(), torch.zeros(()), [])}
    offers: dict[int, dict] = defaultdict(dict)
    for note, name, copy in sorted(events, key=lambda event: event[0]["time"]):
        if note["kind"] == "step":
            copy.step()
            continue
        number = note["round"]
        if note["kind"] == "offer":
            offers[number][name] = copy.offer = copy.weights(), copy.samples
            continue
        # After a total loss, the job makes some rounds again. A joiner may adopt one before its first merge.
        if note["kind"] == "merge" or number not in rounds:
            given = [offer for member, offer in offers[number].items() if member in note["members"]]
            rounds[number] = _next_round(spec, rounds[number - 1], given)
        copy.take(rounds[number].weights, note)
    return rounds[number]


def _next_round(spec: Spec, last: Round, offers: list[tuple[torch.Tensor, list[int]]]) -> Round:
    samples = [sample for _, own in offers for sample in own]
    if not samples:
        return last
    mean = sum(weights * len(own) for weights, own in offers) / len(samples)
    if spec.local == "LocalSGD":
        return Round(mean, last.momentum, last.samples + samples)
    update, decay = last.weights - mean, min(0.9, last.updates / (last.updates + 3))
    momentum = decay * last.momentum + update
    return Round(
        last.weights - 0.7 * (update + decay * momentum), momentum, last.samples + samples, last.updates + 1
    )
