"""Replicate the attributes with which a loader's parts choose another order for each iteration.

A joiner has iterated less often than its peers, and a replica that opens an epoch again has iterated more
often. Each therefore sets these attributes to the values with which the job has begun the epoch:

* integers that grow by one with an iteration;
* generators of `random` and NumPy. `randomness.py` handles those of torch;
* generators of all three in a stream's helpers, if they draw for its first batches. Any other generator that
  a helper can reach may belong to the model, and must stay this rank's own.
"""

from __future__ import annotations

import json
import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from ftkit.data.sources.streaming_libraries import EPOCH_COUNTERS, library_of
from ftkit.data.walk import walk
from ftkit.runtime.state.generators import RandomGenerator, find_generators, is_generator
from ftkit.runtime.state.hidden import attributes_of, report

Values = dict[str, Any]

_GENERATORS = (random.Random, np.random.RandomState, np.random.Generator)


class Counters:
    """The counters and generators of one loader, and their values at the start of each open epoch."""

    def __init__(self) -> None:
        self._owners: dict[str, Any] = {}
        self._counters: set[str] = set()
        self._drawing: set[str] = set()
        """The generators of helpers that are known to draw for the stream."""
        self._starts: dict[int, Values] = {}
        self._before: dict[int, Values] = {}
        """For each epoch that is being read, the values just before its iteration began."""
        self._received: set[str] = set()
        """The attributes that hold a received value, until the next epoch is opened."""
        self._own: Values = {}
        """The values that a received state has replaced."""

    def follow(
        self, parts: list[Any], left_out: tuple[str, ...], *, is_shared: bool, is_stream: bool
    ) -> None:
        """Watch the attributes of these parts, except those named in `left_out`.

        Unless the data `is_shared`, a seed may depend on the rank. Only the counters' growth then counts.
        """
        distinct = {id(part): part for part in parts if hasattr(part, "__dict__")}.values()
        self._owners = {f"{at} {type(part).__name__}": part for at, part in enumerate(distinct)}
        known = [one.generator for one in find_generators({}, lambda: None).values()]
        known += [one for part in distinct for one in attributes_of(part).values() if is_generator(one)]
        self._of_helpers = {
            path: RandomGenerator(one)
            for path, one in walk(self._owners if is_shared and is_stream else {})
            if is_generator(one) and one not in known
        }
        """The generators in a stream's helpers, such as its transforms and its `collate_fn`."""
        self._left_out = left_out
        self._kinds = (int, *_GENERATORS) if is_shared else (int,)
        self._of_libraries = {
            f"{label}.{name}"
            for label, part in self._owners.items()
            for name in EPOCH_COUNTERS
            if library_of(part) and hasattr(part, name)
        }
        self._offsets: Values = {}
        if not is_shared:
            self._offsets = {key: value for key, value in self._get().items() if "seed" in key}

    def _get(self) -> Values:
        found: Values = {key: generator.state_dict() for key, generator in self._of_helpers.items()}
        for label, part in self._owners.items():
            for name, value in attributes_of(part, with_class=True).items():
                key = f"{label}.{name}"
                if key in self._of_libraries:
                    found[key] = getattr(part, name)
                elif type(value) in self._kinds and name not in self._left_out:
                    if type(value) is int:
                        found[key] = value - self._offsets.get(key, 0)
                    else:
                        found[key] = RandomGenerator(value).state_dict()
        return found

    def _set(self, values: Values) -> None:
        if values:
            for key, own in self._get().items():
                label, _, name = key.rpartition(".")
                value = values.get(key, own)
                if value == own or type(value) is not type(own):
                    continue
                if key in self._of_helpers:
                    self._of_helpers[key].load_state_dict(values[key])
                elif isinstance(value, int):
                    object.__setattr__(self._owners[label], name, value + self._offsets.get(key, 0))
                else:
                    RandomGenerator(getattr(self._owners[label], name)).load_state_dict(values[key])

    def _replicated(self, values: Values) -> Values:
        known = self._counters | self._of_libraries | self._drawing
        return {
            key: value
            for key, value in values.items()
            if key in known or not (isinstance(value, int) or key in self._of_helpers)
        }

    def begin(self, epoch: int) -> None:
        """Restore the values with which the job has begun an epoch, or record them."""
        self._set(self._replicated(self._starts.get(epoch, {})))
        self._starts[epoch] = self._get()
        self._received = set()
        self._own = {}

    @contextmanager
    def opening(self, epoch: int) -> Iterator[None]:
        """Find the counters that grow within the context, in which the epoch's iteration begins."""
        self._before[epoch] = before = self._get()
        yield
        self._counters |= self._grown_since(before)
        self._drawing |= {key for key, one in self._of_helpers.items() if one.state_dict() != before[key]}
        report("restores the data's order with", self._replicated(before))

    def end(self, epoch: int) -> None:
        """Find the counters of an iteration that has ended. Others have only looked like one at its start."""
        if before := self._before.pop(epoch, None):
            self._counters = self._grown_since(before)

    def _grown_since(self, before: Values) -> set[str]:
        return {key for key, now in self._get().items() if type(now) is int and now - 1 == before.get(key)}

    @contextmanager
    def aside(self) -> Iterator[None]:
        """Return a context for iterations that the peers do not make now, such as those of missed epochs.

        They start from this process's own values, because they may change further state, such as a list that
        is shuffled in place.
        """
        kept = self._replicated(self._get())
        self._set(self._own)
        yield
        self._own = {key: value for key, value in self._get().items() if key in self._own}
        self._set({key: kept[key] for key in kept if key in self._received})

    def keep(self, epochs: range) -> None:
        """Forget how all other epochs have begun."""
        self._starts = {epoch: values for epoch, values in self._starts.items() if epoch in epochs}
        self._before = {epoch: values for epoch, values in self._before.items() if epoch in epochs}

    def start_of(self, epoch: int) -> str:
        """Return the values with which an epoch has begun, or would begin now."""
        values = self._starts[epoch] if epoch in self._starts else self._get()
        return json.dumps(self._replicated(values), sort_keys=True)

    def adopt(self, epoch: int, start: str, *, has_begun: bool) -> bool:
        """Take another rank's result of `start_of`, and return whether the epoch must be opened again."""
        values = json.loads(start)
        self._counters |= values.keys()
        self._drawing |= values.keys() & self._of_helpers.keys()
        own = json.loads(self.start_of(epoch))
        if epoch in self._starts and own | values == own:
            return False
        self._starts.pop(epoch, None)
        if has_begun:
            self._starts[epoch] = values
        else:  # The script may still change them at the head of the epoch.
            # The ranks of a node share Mosaic's counter, so none of them may set it back for a moment.
            replaced = values.keys() - self._of_libraries
            self._own = {key: value for key, value in self._get().items() if key in replaced} | self._own
            self._received = set(values)
            self._set(values)
        return bool(values)
