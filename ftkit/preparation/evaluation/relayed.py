"""Divide an evaluation that the script begins after its training, without waiting for any replica.

The script may evaluate on one replica alone, and any replica may be late or dead. Each rank therefore works
until it has all results, and skips the batches whose results have arrived:

1. It evaluates the first batch. That result is a part of the key under which the ranks send their results.
2. It continues in the loader's order, until a peer sends a first result under the same key.
3. It evaluates its own share, and then the shares of its peers in a random order.

A rank sends a result only after it has checked that the batch had no other effect. A batch with such an
effect therefore runs on every rank.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import tee
from typing import Any

from torch import nn

from ftkit.preparation.evaluation.passes import EvaluationPass, hash_of, hash_of_batch, hash_of_weights
from ftkit.preparation.evaluation.relay import Relay
from ftkit.process.exit_code import script_line
from ftkit.runtime.state.seeds import global_generators, seeded
from ftkit.runtime.state.values import deserialize, serialize
from transport.errors import UnsupportedState

_WORK_PER_CHECK = 20
"""Between two checks for effects, a rank evaluates for this many times the duration of a check."""


def _encode(result: object) -> bytes:
    with suppress(UnsupportedState):
        return serialize(result)
    return b""


class RelayedPass(EvaluationPass):
    """One pass over an evaluation loader, which any of the replicas may make at any time.

    Args:
        relay: the relay to the other ranks.
        model: the model that is evaluated.
        any_rank: returns whether any of the ranks that evaluate each batch together passes True.

    `EvaluationPass` describes the other arguments.
    """

    def __init__(
        self,
        relay: Relay,
        model: nn.Module,
        loader: Any,
        effects: Callable[[], object],
        *,
        limit: int | None = None,
        any_rank: Callable[[bool], bool] = bool,
    ) -> None:
        super().__init__(relay.worker, loader, effects, limit)
        self._relay = relay
        self._model = model
        self._any_rank = any_rank
        self._claim = ""
        self._key = ""
        self._before: object = None
        self._next_check = 0.0
        self._unsent: list[int] = []
        self._received: dict[int, bytes] = {}

    def begin(self, *claims: object) -> bool:
        """Return whether the loader has fixed batches, of which the first is the same when loaded twice."""
        if len(self) < 2:
            return False
        with seeded(self._worker, global_generators()):
            self._loading = self._load([0, *range(len(self))])
            data = hash_of_batch(next(self._loading))
            self._first = next(self._loading)
        if self._any_rank(not data or data != hash_of_batch(self._first)):
            self._loading = iter(())
            return False
        line = script_line().rpartition(":")[2]  # The script's folder may differ between the hosts.
        self._claim = hash_of(hash_of_weights([self._model]), self._indices, data, line, claims)
        self._draw_seed()
        return True

    def batches(self) -> Iterator[tuple[int, Any]]:
        """Yield this rank's batches with their positions. The caller enters their results in `results`."""
        self._before = self._describe()
        yield 0, self._first
        first = _encode(self.results[0])
        self._key = self._relay.new_key(hash_of(self._claim, first))
        self._unsent = [0]
        if not self._any_rank(not (first and self._results_fit())) and self._send(may_delay=False):
            for position, batch in self._later_batches():
                yield position, batch
                self._unsent.append(position)
                if not self._send(may_delay=True):
                    break
            else:
                if self._send(may_delay=False):
                    self.results = {at: deserialize(one) for at, one in self._received.items()} | self.results
        self._loading = iter(())

    def _later_batches(self) -> Iterator[tuple[int, Any]]:
        position = 1
        while position < len(self) and self._lacks(0):
            yield position, next(self._loading)
            position += 1
        self._loading = iter(())
        if position == len(self):
            return
        workers = self._relay.workers
        place = workers.index(self._worker)
        order = [*range(position, len(self))]
        random.Random(self._worker).shuffle(order)
        order.sort(key=lambda at: at if at % len(workers) == place else len(self))
        # The loader reads ahead, so a result may also arrive after its batch was requested.
        requested, positions = tee(filter(self._lacks, order))
        for batch, position in zip(self._load(requested), positions, strict=False):
            if self._lacks(position):
                yield position, batch

    def _lacks(self, position: int) -> bool:
        """Keep a batch's result if a peer has sent it, and otherwise return True."""
        if (result := self._relay.get(self._key, position)) is not None:
            self._received[position] = result
        return self._any_rank(position not in self._received)

    def _send(self, *, may_delay: bool) -> bool:
        """Send the new results. Return False instead if evaluating has had another effect."""
        began = time.monotonic()
        is_due = began >= self._next_check or not may_delay
        has_effects = is_due and self._describe() != self._before
        if is_due:
            self._next_check = began + _WORK_PER_CHECK * (time.monotonic() - began)
        if self._any_rank(has_effects):
            return False
        while is_due and self._unsent:
            position = self._unsent.pop()
            if result := _encode(self.results[position]):
                self._relay.send(self._key, position, result)
        return True
