"""Define what the wrappers, the loaders and the adapters all need from the steps."""

from __future__ import annotations

from ftkit.core.role import Role
from ftkit.runtime.drivers.driver import StepDriver
from ftkit.runtime.drivers.hooks import Hook
from ftkit.runtime.feature import Feature
from ftkit.runtime.quorum.connections import gather_integers
from ftkit.runtime.quorum.copies import Copies
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.step.training_step import TrainingStep


class StepInterface:
    """The facts about the current step, its events, and its small collectives."""

    def __init__(self, driver: StepDriver, step: TrainingStep, state: StateRegistry, copies: Copies) -> None:
        self._driver = driver
        self._step = step
        self._state = state
        self._copies = copies
        self.current_step = driver.current_step
        self.channel = driver.channel
        self.add_feature = step.quorums.features.add

    @property
    def joined(self) -> bool:
        """Whether this rank has registered with the job."""
        return self._driver.joined

    @property
    def in_step(self) -> bool:
        """Whether the script has begun a step and not voted on it yet."""
        return self._step.started

    @property
    def counts(self) -> bool:
        """Whether this iteration of the script's loop can be committed.

        Otherwise it runs without peers and is undone, so nothing may be learned from it, and repeating it
        does not help.
        """
        return not (self._step.is_uncounted or self._step.rank.role is Role.REHEARSING)

    @property
    def copies(self) -> int:
        """The size of this group if each of its ranks holds a copy of the model, and otherwise 1."""
        return self._copies.number

    def step_members(self) -> tuple[str, ...]:
        """Return the ids of the replica groups that began the current step, in rank order.

        The result is the same on every replica, and does not change during the step. In contrast,
        `Manager.members` shrinks if a replica dies and the survivors finish the step.
        """
        return self._step.begun_by

    def shardings_differ(self) -> bool:
        """Return whether the replica groups in the current step use different sharding layouts."""
        return self._step.shardings_differ

    def in_state_callback(self) -> bool:
        """Return whether the script's `state_dict` or `load_state_dict` is running."""
        return self._state.in_callback

    def on_quorum(self, fn: Hook) -> None:
        """Register a callback that runs on every replica after the set of replicas has changed.

        It runs when the first step of the new set has begun. It is called as `fn()` or `fn(step)`.
        """
        self._driver.add_hook(Feature.on_quorum, fn)

    def highest(self, number: int) -> int:
        """Return the maximum of `number` over all replicas. All replicas must call this at the same point."""
        self._driver.need_step()
        return self._step.ask(lambda votes: votes.highest([number])[0]) or 0

    def gather(self, number: int) -> list[int]:
        """All-gather a non-negative integer over the replicas, and return the integers in rank order.

        All replicas must call this method at the same point. The list is empty if the step has failed. If a
        replica dies later in the step, the survivors repeat the step.
        """
        self._driver.need_step()
        if self._step.rank.role is Role.REHEARSING:  # The shapes that follow should be those of a real step.
            return [number] * self._step.num_copies()
        return self._step.ask(lambda votes: gather_integers(votes, number), binds=True) or []
