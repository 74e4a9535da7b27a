"""Fake managers for several replicas in one process, whose behavior the test controls.

The test decides the membership, the state transfers and the votes that loaders and optimizers see. No tensors
are sent; code that needs collectives is tested over gloo.
"""

from __future__ import annotations

import copy
import itertools
import logging
from collections.abc import Callable
from contextlib import nullcontext
from types import SimpleNamespace

from ftkit.config import Settings
from ftkit.core.role import Role
from ftkit.core.script import Script
from ftkit.errors import FtkitError
from ftkit.runtime.feature import Feature, SharedVote
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.step.passes import Passes

_names = itertools.count()


class ScriptedManager:
    """One replica's fake manager. `World.form` sets its membership, and the test calls `vote`."""

    allocator = None
    copies = 1
    ranks_look_alike = is_local = False
    joined = True

    def __init__(self, world: World) -> None:
        self._world = world
        self.settings = Settings.resolve({})
        self.replica_id = f"replica-{next(_names):06d}"
        self.step = 0
        self.in_step = False
        self._begun_by: tuple[str, ...] = ()
        self._begun_in = 0
        self.passes = Passes()
        self.state = StateRegistry()
        self._engine = SimpleNamespace(
            wrappers=self, loaders=self, state=self.state, step=SimpleNamespace(passes=self.passes)
        )
        self.measure = self.passes.norms.add
        self.spend = self.passes.timer.spend
        self.around_load = self.state.around_load.append
        self._loops = SimpleNamespace(
            script=Script(),
            replaying=nullcontext,
            iterations=SimpleNamespace(enlist=lambda end, holders=(): end(True)),
            next_batch=lambda source: source.draw(None),
            warn=logging.getLogger(__name__).warning,
        )
        self.role = Role.MEMBER
        self.counts = True
        self.weight: float | None = None
        self.no_weight = False
        self.errors: list[Exception] = []
        self.starts = 0
        self.committing = False
        self.finished_with: list[BaseException | None] = []
        self.next_votes: list[bool] = []
        self._states: dict[str, tuple[Callable[[object], None], Callable[[], object]]] = {}
        self._on_commit: list[Callable[[], None]] = []
        self._on_abort: list[Callable[[], None]] = []
        self._on_give_up: list[Callable[[], None]] = []
        self._on_quorum: list[Callable[[], None]] = []

    def register_state_dict_fn(
        self, name: str, load: Callable[[object], None], save: Callable[[], object]
    ) -> None:
        self._states[name] = (load, save)

    def on_commit(self, fn: Callable[[], None]) -> None:
        self._on_commit.append(fn)

    def on_abort(self, fn: Callable[[], None]) -> None:
        self._on_abort.append(fn)

    def takers(self) -> tuple[str, ...]:
        return self.step_members()

    def log_event(self, kind: str, text: str) -> None:
        pass

    def section(self, name: str) -> nullcontext[None]:
        return nullcontext()

    def declare_data(self, has_ended: Callable[[], bool], close: Callable[[], None]) -> None:
        """Do nothing, because the test decides when training ends."""

    def on_vote(self, fn: Callable[[], None]) -> None:
        """Do nothing, because the test runs the votes."""

    def on_give_up(self, fn: Callable[[], None]) -> None:
        self._on_give_up.append(fn)

    def give_step_up(self, why: str) -> None:
        self.report_error(FtkitError(why))
        for fn in self._on_give_up:
            fn()
        self.abort()

    def add_feature(self, feature: Feature) -> None:
        def open_alone() -> None:
            vote = SharedVote([feature.opening_ballot()])
            vote.read(vote.numbers)

        self.on_quorum(open_alone)
        self.on_quorum(feature.on_quorum)
        self.on_commit(feature.on_commit)
        self.on_abort(feature.on_abort)

    def on_quorum(self, fn: Callable[[], None]) -> None:
        self._on_quorum.append(fn)

    def shardings_differ(self) -> bool:
        """Return False, because all replicas hold unsharded models here."""
        return False

    def highest(self, number: int) -> int:
        """Return this replica's number, because the other replicas contribute nothing."""
        return number

    def channel(self) -> nullcontext[SimpleNamespace]:
        """Return a channel on which the other replicas contribute nothing."""
        return nullcontext(SimpleNamespace(exchange=lambda own: [own], all_gather=lambda own: [own]))

    def start_step(self) -> int:
        self.starts += 1
        if not self.in_step:
            self._world.admit(self)
            self._begun_by, before, self._begun_in = self.members(), self._begun_in, self._world.quorum_id
            self.passes.begin()
            self.in_step = True
            for fn in self._on_quorum if self._begun_in != before else ():
                fn()
        return self.step

    def planned_replicas(self) -> int:
        return self.settings.planned_replicas

    def step_members(self) -> tuple[str, ...]:
        return self._begun_by

    @property
    def has_peers(self) -> bool:
        return len(self._begun_by) > 1

    def members(self) -> tuple[str, ...]:
        return tuple(m.replica_id for m in self._world.members)

    def data_has_ended(self) -> bool:
        return False

    def in_state_callback(self) -> bool:
        return False

    def current_step(self) -> int:
        return self.step

    def set_weight(self, w: float) -> None:
        if self.no_weight:
            raise FtkitError("the weights of all members are zero in this step")
        self.weight = w

    def report_error(self, e: Exception, *, at_once: bool = True) -> None:
        self.errors.append(e)

    def should_commit(self) -> bool:
        committed = self.next_votes.pop(0) if self.next_votes else True
        self.committing = committed
        if not committed:
            self.abort()
        return committed

    def finish_step(self, error: BaseException | None = None) -> None:
        if not self.committing:
            return
        self.committing = False
        self.finished_with.append(error)
        if error is None:
            self.commit()

    def commit(self) -> None:
        self.step += 1
        self.weight, self.in_step = None, False
        for fn in self._on_commit:
            fn()

    def abort(self) -> None:
        self.weight, self.in_step = None, False
        self._world.quorum_id += 1
        for fn in self._on_abort:
            fn()

    def heal_from(self, source: ScriptedManager) -> None:
        for name, (load, _) in self._states.items():
            load(copy.deepcopy(source._states[name][1]()))
        self.step = source.step


class World:
    """The members of the current quorum, in rank order."""

    def __init__(self, num_members: int = 0) -> None:
        self.members: list[ScriptedManager] = []
        self.quorum_id = 0
        self._waiting: set[ScriptedManager] = set()
        self.form([ScriptedManager(self) for _ in range(num_members)])

    def form(self, members: list[ScriptedManager]) -> None:
        """Start a quorum. Each member enters it with the current state in its next `start_step`."""
        self.quorum_id += 1
        self.members = sorted(members, key=lambda m: m.replica_id)
        self._waiting = set(members)

    def lose(self, manager: ScriptedManager) -> None:
        """Remove a member in the middle of a step, which the other members continue."""
        self.members = [m for m in self.members if m is not manager]

    def admit(self, manager: ScriptedManager) -> None:
        if manager not in self._waiting:
            return
        self._waiting.discard(manager)
        source = max(self.members, key=lambda m: m.step)
        if source.step > manager.step:
            manager.heal_from(source)
