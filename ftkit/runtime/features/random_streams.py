"""Give each rank its own stream of random numbers, across heals and resumes.

A checkpoint holds the generators of every rank that has written a part of it. A rank gets its states back
when its first step begins, which is where a periodic checkpoint has read them. The script's setup code
therefore draws the same numbers in every run.

The replicated state may contain a generator too. A script may want it to be equal on all replicas, or
different. The replicas therefore compare their generators now and then. A generator that was equal is
copied to a new replica, and one that differed gets a new seed there.

The same holds for a global generator from which the head of an epoch draws, for example negative samples. A
replica that repeats a head first sets such a generator back to where the job has begun that head.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any
from zlib import crc32

from ftkit.core.model import Quorum, Record
from ftkit.core.rank import Rank
from ftkit.runtime.feature import Feature, Numbers
from ftkit.runtime.state.registry import StateRegistry

logger = logging.getLogger(__name__)

_EVERY = 256
"""The generators are compared in the steps 0, 1, 2, 4 and so on, and in each multiple of this number."""
_SLOTS = 16
"""How many generators the vote tells apart. Any further ones share the last slot."""
_DIFFERS = -1
_HEAD = "head/"
"""In a checkpoint, this prefix marks a generator's state before the latest head."""
_TOO_MANY = (
    "the state has so many random generators that these are compared together: %s. If one of them differs "
    "between the replicas, a replica that joins gets new seeds for all of them"
)

States = dict[str, str]


class RandomStreams(Feature):
    """Saves, restores and separates the random number generators of one rank."""

    def __init__(self, state: StateRegistry, rank: Rank, group_rank: int) -> None:
        self._state = state
        self._rank = rank
        self._group_rank = group_rank
        self.marks: dict[str, int] = {}
        """The generators that are not known to be equal on all replicas. This is replicated state.

        The value is `_DIFFERS`, or before the first comparison, a hash of the first replica's initial state.
        """
        self._initial: dict[str, int] = {}
        """A hash of each generator's state when this rank joined the job."""
        self._before: States = {}
        """The states before the last load of a peer's state or of a checkpoint."""
        self._pending: States = {}
        """The states from a checkpoint, until the next step begins."""
        self._pending_step = 0
        self._replaced: States = {}
        """The states that those from a checkpoint have replaced, until a step is committed."""
        self._before_tail: States = {}
        self._running_head: States = {}
        """The states before the head of this epoch, until that head has ended."""
        self._before_head: States = {}
        """The generators from which any head has drawn, with their states before the latest one."""
        self._received_heads: dict[str, list[str]] = {}
        """For each of these generators in a received state: its state before the head, and its latest one."""
        self._has_trained = False
        state.before_save.append(self._remember)  # Every load follows a save.
        self.drawn_by_heads = self._before_head.keys()
        """The names of the generators from which the epochs' heads draw. A heal moves those to its epoch."""

    @property
    def owner(self) -> str:
        """The name under which a checkpoint holds this rank's states, beside those of the other replicas."""
        is_further_copy = self._state.is_equal_on_ranks and self._group_rank
        return self._rank.replica_id + (f"/{self._group_rank}" if is_further_copy else "")

    def save_entries(self) -> Mapping[str, object]:
        """Return which generators may differ between the replicas, and those from which the heads draw."""
        self._end_head()
        now = self._get() | self._pending if self._before_head else {}
        heads = {name: (state, now[name]) for name, state in self._before_head.items() if name in now}
        return {"generators": self.marks, "heads": json.dumps(self._received_heads or heads)}

    def load_entries(self, entries: Mapping[str, Any]) -> None:
        """Adopt the job's knowledge of which generators may differ."""
        self.marks = dict(entries.get("generators", self.marks))
        self._received_heads = json.loads(entries.get("heads", "{}"))

    def _get(self) -> States:
        return {name: generator.state_dict() for name, generator in self._state.generators().items()}

    def _set(self, states: States) -> None:
        for name, generator in self._state.generators().items():
            try:
                if name in states:
                    generator.load_state_dict(states[name])
            except (ValueError, TypeError, RuntimeError) as error:
                logger.warning("could not restore the random generator %r: %s", name, error)

    def _remember(self) -> None:
        self._note_seeds()
        if not self._state.received:  # Otherwise `on_heal` has yet to look at an earlier load.
            self._before = self._get()

    def met(self, quorum: Quorum, records: Mapping[str, Record], reduced: Sequence[int]) -> None:
        """Record how the script has seeded the generators, before the first state is loaded."""
        self._note_seeds()

    def _note_seeds(self) -> None:
        if not self._initial:
            self._initial = {name: crc32(state.encode()) for name, state in self._get().items()}
            self.marks = dict(self._initial)
            if len(self._initial) > _SLOTS:
                logger.warning(_TOO_MANY, ", ".join([*self._initial][_SLOTS - 1 :]))

    def _branch(self, name: str, state: str, salt: str = "") -> str:
        """Return the beginning of a new stream for this replica, derived from another replica's `state`.

        Ranks whose counterparts had equal states get equal streams, as tensor parallelism may require.
        """
        generator = self._state.generators()[name]
        before = generator.state_dict()
        generator.seed(crc32(f"{self.owner}/{salt}/{name}/{state}".encode()))
        found = generator.state_dict()
        generator.load_state_dict(before)
        return found

    # -- the heads of the epochs -----------------------------------------------------------------------

    def begin_head(self, *, is_repeated: bool) -> None:
        """Let a head draw the numbers of the job's epoch, and not those of this process's first one."""
        if is_repeated:
            self._set(self._before_head)
        else:
            self._set({name: self._pending.pop(name) for name in self._before_head if name in self._pending})
            self._running_head = self._get()

    def _end_head(self) -> None:
        """Find the generators from which a head has drawn, if one was running."""
        before = self._running_head
        self._running_head = {}
        if before:
            for name, state in self._get().items():
                if name in self._before_head or before.get(name, state) != state:
                    self._before_head[name] = before.get(name, state)

    on_begin = _end_head

    def _follow_heads(self) -> None:
        """Move the generators from which the heads draw to the job's epoch, after a heal or a resume."""
        received = self._received_heads
        self._received_heads = {}
        if not (received or self._rank.version.step):  # The job begins again, with the first head.
            self._set(self._before_head)
        for name in received.keys() & self._state.generators().keys():
            start, now = received[name]
            if differs := self._differs(name):
                start = self._branch(name, start)
                now = self._branch(name, now)
            self._before_head[name] = self._pending.get(_HEAD + name, start)
            if name not in self.marks:  # A comparison has found it equal, so the steps keep it equal.
                self._pending.setdefault(name, now)
            elif not (differs and self._has_trained) and name not in self._pending:
                self._set({name: now})

    def _differs(self, name: str) -> bool:
        """Return whether the script has seeded a generator differently on the replicas."""
        return name in self.marks and self.marks[name] != self._initial.get(name)

    # -- checkpoints -----------------------------------------------------------------------------------

    def save(self) -> bytes:
        """Return this rank's states for a checkpoint."""
        earlier = self._before_tail if self._state.rewind.is_repeated() else {}
        heads = {_HEAD + name: state for name, state in self._before_head.items()}
        return json.dumps(self._get() | self._pending | earlier | heads).encode()

    def begin_tail(self) -> None:
        """Remember the generators in `state` before `Rewind.mark`, because the repeated code draws again."""
        states = self._get() | self._pending
        self._before_tail = {name: state for name, state in states.items() if name.startswith("state.")}
        self._set({name: self._pending.pop(name) for name in self._before_tail if name in self._pending})

    def load(self, saved: Mapping[str, bytes], *, is_new_rank: bool) -> None:
        """Choose this rank's states from a checkpoint's results of `save`, which are keyed by `owner`.

        `is_new_rank` means that the groups have grown, so that `saved` comes from another rank.
        """
        own = self.owner
        self._pending = {}
        self._pending_step = self._rank.version.step
        if saved:
            self._pending = json.loads(saved.get(own) or saved[min(saved)])
        if own not in saved or is_new_rank:
            salt = str(self._group_rank) if is_new_rank else ""
            for name in self._pending.keys() & self.marks.keys() & self._state.generators().keys():
                self._pending[name] = self._branch(name, self._pending[name], salt)
                self._pending.pop(_HEAD + name, None)

    def on_quorum(self) -> None:
        """Restore the states from a checkpoint."""
        if self._pending:
            self._replaced = self._replaced or self._get()
            self._set(self._pending)
            self._pending = {}

    @contextmanager
    def replaying(self) -> Iterator[None]:
        """Undo a restore within the block, in which a loader repeats the draws from before the checkpoint."""
        restored = self._get() if self._replaced else {}
        if restored:
            self._set(self._replaced)
        try:
            yield
        finally:
            if restored:
                self._replaced = self._get()
                self._set(restored)

    # -- heals -----------------------------------------------------------------------------------------

    def on_heal(self) -> None:
        """Make sure that a generator in the received state does not repeat another replica's numbers."""
        if self._state.beside_training:  # The states were read while training went on.
            self.on_quorum()
            return
        if self._rank.version.step > self._pending_step:  # The job has already used the checkpoint's numbers.
            self._pending = {}
        own: States = {}
        for name, state in self._get().items():
            if self._before.get(name, state) != state and self._differs(name):
                keeps = self._has_trained or self._pending or self._rank.version.step == 0
                own[name] = self._before[name] if keeps else self._branch(name, state)
        self._set(own)
        self._follow_heads()

    def ballot(self) -> Numbers | None:
        """Return a hash of each generator, if a comparison is due."""
        step = self._rank.version.step
        plan = self._rank.plan
        if (step.bit_count() > 1 and step % _EVERY) or self._state.beside_training:
            return None
        if plan is None or (plan.num_replicas == 1 and not self._state.is_equal_on_ranks):
            return None
        hashes = [0] * _SLOTS
        for index, state in enumerate(self._get().values()):
            slot = min(index, _SLOTS - 1)
            hashes[slot] = crc32(state.encode(), hashes[slot])
        return Numbers(plane=[*hashes, *(-number for number in hashes)])

    def read_ballot(self, reduced: Numbers) -> None:
        """Record which generators differ between the replicas."""
        slots = {name: min(index, _SLOTS - 1) for index, name in enumerate(self._state.generators())}
        found = reduced.plane
        self.marks = {name: _DIFFERS for name, at in slots.items() if found[at] != -found[_SLOTS + at]}

    def on_commit(self) -> None:
        """Record that this rank has drawn from a stream of its own."""
        self._has_trained = True
        self._replaced = {}
