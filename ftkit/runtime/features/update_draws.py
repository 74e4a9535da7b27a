"""Give an optimizer's update the same random numbers on all replicas, as stochastic rounding needs.

The vote compares the random generators. One that is equal everywhere is left alone, so a script with a common
seed trains as under DDP. One that differs gets a common seed for the update, and its own state back after it.
torch's optimizers draw no numbers, so they cost no comparison unless they have hooks or tensor subclasses.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any
from zlib import crc32

import torch

from ftkit.runtime.feature import Feature, Numbers
from ftkit.runtime.state.generators import RandomGenerator, find_generators
from ftkit.runtime.state.optimizer_state import calls_closure_once, nested_optimizers
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.state.torch_inside import step_hooks, surround_step
from ftkit.runtime.step.training_step import TrainingStep
from ftkit.runtime.step.updates import Draws

_SLOTS = {"torch": 0, "cuda": 1, "random": 2, "numpy": 3}
_OTHERS = len(_SLOTS)
"""The slot that the optimizers' own generators share."""
_NO_DRAWS = Numbers(plane=[0] * 2 * (_OTHERS + 1))
"""All ballots have the same length, because only some replicas may have hooks."""


class UpdateDraws(Feature, Draws):
    """Seeds the generators that differ between the replicas while an optimizer updates the weights."""

    in_local_training = False

    def __init__(self, state: StateRegistry, step: TrainingStep) -> None:
        self._state = state
        self._step = step
        self._seen: tuple[object, list[torch.optim.Optimizer]] = None, []
        """The quorum and the optimizers for which the next two attributes were computed."""
        self._generators: dict[str, RandomGenerator] = {}
        self._may_draw = False
        self._differing: dict[str, int] = {}
        """The generators that differed in the last comparison, each with the highest hash."""
        self._compared = (0, 0)
        """The attempt at a step in which that comparison took place, and torch's seed at that time."""
        self._num_updates = self._depth = 0
        self._own: list[tuple[RandomGenerator, Any, int]] = []
        """The generators that have a common seed now, each with its own state and with that seed."""
        step.passes.updates.draw_with(self)

    def ballot(self) -> Numbers:
        """Return a hash of each generator if an update may draw from it."""
        optimizers = self._state.optimizers()
        if not self._step.has_peers:
            return _NO_DRAWS
        if self._seen != (seen := (self._step.quorums.quorum, optimizers)):
            every = [*optimizers, *(one for outer in optimizers for one in nested_optimizers(outer).values())]
            owners = {str(number): one.state_dict for number, one in enumerate(every)}
            self._seen, self._generators = seen, find_generators(owners, self._state.gpu)
            has_subclass = set(map(type, self._state.optimized())) - {torch.Tensor, torch.nn.Parameter}
            self._may_draw = bool(has_subclass) or not all(map(calls_closure_once, optimizers))
        if not (self._may_draw or has_script_hooks(optimizers)):
            return _NO_DRAWS
        hashes = [0] * (_OTHERS + 1)
        for name, generator in self._generators.items():
            slot = _SLOTS.get(name, _OTHERS)
            hashes[slot] = generator.hash(hashes[slot])
        return Numbers(plane=[*hashes, *(-number for number in hashes)])

    def read_ballot(self, reduced: Numbers) -> None:
        """Record which generators differ, and hook the optimizers, because ftkit may not step them itself."""
        self._differing = {}
        if reduced is not _NO_DRAWS:
            self._read(reduced.plane)
            if self._differing:
                for optimizer in self._state.optimizers():
                    surround_step(optimizer, self._before_step, self._after_step)

    def _read(self, found: Sequence[int]) -> None:
        slots = {name: _SLOTS.get(name, _OTHERS) for name in self._generators}
        lowest = [-number for number in found[_OTHERS + 1 :]]
        self._differing = {name: found[at] for name, at in slots.items() if found[at] != lowest[at]}
        self._compared = (self._step.passes.step, torch.initial_seed())
        self._num_updates = 0

    def compare(self) -> None:
        """Compare the generators now, for an update that precedes the vote. All replicas must call this."""
        own = self.ballot().plane
        self._differing = {}
        if self._step.has_peers and (found := self._step.ask(lambda votes: votes.highest(own))):
            self._read(found)

    def begin(self) -> None:
        """Seed the generators that differ, unless the script has chosen a seed since the comparison."""
        is_due = self._differing and not self._own
        if not is_due or self._compared != (self._step.passes.step, torch.initial_seed()):
            return
        self._num_updates += 1
        for name, highest in self._differing.items():
            seed = crc32(f"{name}/{highest}/{self._step.current_step}/{self._num_updates}".encode())
            self._own.append((generator := self._generators[name], generator.get(), seed))
            generator.seed(seed)

    def end(self) -> None:
        """Give the generators their own states back, except for those of torch that the update has seeded."""
        while self._own:
            generator, state, seed = self._own.pop()
            if (
                not isinstance(generator.generator, torch.Generator)
                or generator.generator.initial_seed() == seed
            ):
                generator.set(state)

    def _before_step(self, *_: object) -> None:
        if not torch.compiler.is_compiling() and self._step.committing:
            self._depth += 1  # The `step` of a subclass may call that of its base class.
            self.begin()

    def _after_step(self, *_: object) -> None:
        if not torch.compiler.is_compiling():
            self._depth = max(0, self._depth - 1)  # Lightning votes within `step`.
            if not self._depth:
                self.end()

    def on_begin(self) -> None:
        """Clean up after an update that has raised an exception."""
        self._depth = 0
        self.end()


def has_script_hooks(optimizers: list[Any]) -> bool:
    """Return whether a hook of the script runs in the `step` of one of these optimizers."""
    return not all(str(getattr(one, "__module__", "")).startswith("ftkit.") for one in step_hooks(optimizers))
