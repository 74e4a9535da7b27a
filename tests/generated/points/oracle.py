"""Judge the traces of a job: count the samples that have reached a gradient, and replay them in plain torch.

No verdict depends on when a replica has returned, or on the order of a pass.
"""

from __future__ import annotations

import math
import random
from collections import Counter
from functools import lru_cache
from typing import NamedTuple

import torch

from tests.generated.job import Broken
from tests.generated.points import model
from tests.generated.points.shape import BATCH, EPOCHS, POISON, Shape


class Update(NamedTuple):
    """A row of a trace."""

    rate: float
    epoch: int
    samples: tuple[int, ...]
    weights: tuple[float, ...]
    drawn: float

    @classmethod
    def read(cls, shape: Shape, row: list[float]) -> Update:
        rate, epoch, *weights, drawn = row
        for half in (weights[: shape.samples], weights[shape.samples :]):
            _check_mean(shape, [*filter(None, half)])
        uses = sorted((place % shape.samples, one) for place, one in enumerate(weights) if one)
        return cls(rate, int(epoch), *zip(*uses, strict=True), drawn / sum(weights))


def _require(condition: object, otherwise: str) -> None:
    if not condition:
        raise Broken(otherwise)


def judge(shape: Shape, results: list[list[dict]], log: list[str]) -> None:
    """Raise `Broken` unless each replica that has reached its end holds a model that plain torch trains."""
    _require(results, "end: no replica has reached the end of its script")
    _require(not any("diverged from" in line for line in log), "drift: the replicas have diverged")
    for result in results:
        first, *others = traces = [tuple(Update.read(shape, row) for row in one["trace"]) for one in result]
        log.append(
            f"epochs and samples: {[[(one.epoch, *one.samples) for one in trace] for trace in traces]}"
        )
        for other in others:
            is_equal = [one.samples for one in other] == [one.samples for one in first]
            _require(is_equal, "turns: the optimizers have trained on different samples")
        size = BATCH if shape.body == "round" else 1
        _require(len(first) % size == 0, "rounds: a round is incomplete")
        iterations = [first[start : start + size] for start in range(0, len(first), size)]
        _check_samples(shape, iterations)
        if shape.schedule in ("step", "first"):
            _check_rates([one[0].rate for one in iterations])
        else:
            _check_rates_of_epochs(shape, first)
        for turn, (trace, found) in enumerate(zip(traces, result, strict=True)):
            expected = _replay(shape, trace, has_ends=shape.loop == "epochs" and not turn)
            is_close = all(map(math.isclose, found["weight"], expected))
            _require(is_close, f"weights: they are {found['weight']}, not {expected}")


def _has_fixed_length(shape: Shape) -> bool:
    return shape.loader not in ("lanes", "stream") or shape.loop == "iterations" or shape.front == "trainer"


def _check_mean(shape: Shape, weights: list[float]) -> None:
    """Require equal weights in a micro-batch. With accumulation, their sum depends on the front end."""
    is_equal = all(math.isclose(one, weights[0]) for one in weights)
    is_whole = shape.body == "accumulate" or math.isclose(sum(weights), 1)
    _require(not weights or (is_equal and is_whole), f"mean: a batch has the weights {weights}")


def _check_samples(shape: Shape, iterations: list[tuple[Update, ...]]) -> None:
    """Require that no sample gets ahead of another by more than one pass, and that each epoch is complete."""
    wanted = [n for n in range(shape.samples) if not (shape.poisoned and n // BATCH == POISON // BATCH)]
    uses = Counter(dict.fromkeys(wanted, 0))
    complete = set()
    full, is_owed = (4 if shape.body == "accumulate" else 2) * BATCH, False
    for number, updates in enumerate(iterations):
        if shape.loader == "renewed" and number and iterations[number - 1][0].epoch != updates[0].epoch:
            uses = Counter(dict.fromkeys(wanted, 0))  # A new loader cannot continue the previous one's pass.
        uses.update(sample for update in updates for sample in update.samples)
        least, most, epoch = min(uses.values()), max(uses.values()), updates[0].epoch
        # An `ftkit.DataLoader`'s step may span two passes. If it loses a batch, the next step must take that.
        is_short = sum(len(update.samples) for update in updates) < full
        is_owed = most - least == 2 and shape.loader == "ftkit" and is_short and not is_owed
        is_even = most - least <= 1 or is_owed
        _require(is_even, f"samples: after iteration {number}, their uses are {[*uses.values()]}")
        is_last = number + 1 == len(iterations) or iterations[number + 1][0].epoch != epoch
        if is_last and least == most == (1 if shape.loader == "renewed" else epoch + 1):
            complete.add(epoch)
        if is_last and not _has_fixed_length(shape):
            is_whole = least == most == epoch + 1
            _require(is_whole, f"samples: after epoch {epoch}, their uses are {[*uses.values()]}")
    epochs = [updates[0].epoch for updates in iterations]
    planned = [n * EPOCHS // shape.iterations * (shape.loop == "epochs") for n in range(shape.iterations)]
    if shape.poisoned and shape.loop == "epochs":  # A skipped batch lets an epoch end early with its data.
        for epoch in complete:
            if epochs.count(epoch) == planned.count(epoch) - 1:
                planned.remove(epoch)
    if shape.poisoned and shape.loop == "loader" and set(uses.values()) == {EPOCHS}:
        planned = planned[: max(len(epochs), len(planned) - 1)]  # So does a single loop over all passes.
    is_right = epochs == planned if _has_fixed_length(shape) else set(epochs) == set(planned)
    _require(is_right and epochs == sorted(epochs), f"epochs: the iterations are in the epochs {epochs}")


def _check_rates(rates: list[float]) -> None:
    """Require that the schedule advances once per iteration."""
    calls = [round(model.rate(0) / rate) - 1 for rate in rates]
    _require(calls == [*range(len(calls))], f"rate: the schedule has taken {calls}")


def _check_rates_of_epochs(shape: Shape, trace: tuple[Update, ...]) -> None:
    """Require one call per epoch, within the plan. A script's counter also counts the one failed step."""
    calls = [round(model.rate(0) / update.rate) - 1 for update in trace]
    length, num_samples = shape.iterations // EPOCHS, 0
    for number, update in enumerate(trace[: shape.iterations]):
        due = num_samples // shape.samples if shape.schedule == "epoch" else number // length
        most = (number + 1) // length if shape.schedule == "counter" else due
        _require(due <= calls[number] <= most, f"rate: the epochs' schedule has taken {calls}")
        num_samples += len(update.samples)


@lru_cache
def _replay(shape: Shape, trace: tuple[Update, ...], *, has_ends: bool) -> list[float]:
    """Return the weights after these updates. With `has_ends`, each head and each tail shrinks them."""
    net, dice = model.Net(shape).double(), random.Random(model.SEED)
    optimizer = model.optimizer_of(net)
    for epoch in range(EPOCHS):
        drawn = dice.random() * (shape.loop == "epochs")
        if has_ends:
            net.shrink()
        for update in (one for one in trace if one.epoch == epoch):
            _require(math.isclose(update.drawn, drawn), f"draws: {drawn} is due in {update}")
            rows, weights = torch.tensor([update.samples, update.weights], dtype=torch.float64)
            optimizer.param_groups[0]["lr"] = update.rate
            optimizer.zero_grad()
            net.losses(rows).dot(weights).backward()
            optimizer.step()
        if has_ends:
            net.shrink()
    return net.weight.tolist()
