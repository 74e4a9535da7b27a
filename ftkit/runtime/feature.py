"""Define the interface through which features take part in steps and quorums.

The step and the quorum import no feature. They call the methods of each `Feature` in one list, in the list's
order. `Engine` puts ftkit's own features first. Wrappers, loaders and the script's hooks follow in the order
of their creation. CONTRIBUTING.md has an example.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from enum import Flag, auto
from itertools import islice
from typing import Any, NamedTuple

import msgspec
import torch

from ftkit.core.model import Quorum, Record, Version
from ftkit.core.rank import Phase


class Numbers(msgspec.Struct, frozen=True):
    """A feature's part of the vote that ends a step. Each list is all-reduced with MAX.

    The ranks that reduce a list together must send lists of the same length.
    """

    job: Sequence[int] = ()
    """The integers that are reduced over all ranks of all replica groups."""
    plane: Sequence[int] = ()
    """The integers that are reduced with the same rank of the other replica groups."""
    group: Sequence[int] = ()
    """The integers that are reduced over the ranks of this replica group, if it has several."""
    position: int = 0
    """A number that identifies the step's samples. The step fails unless all members send the same number."""
    digest: int = 0
    """A hash of state that must be equal. If it differs, the step fails, and the members compare states."""
    covered: Sequence[torch.Tensor] = ()
    """The parameters that the vote's own digest omits, because this feature compares them."""


class Poll(NamedTuple):
    """A feature's part of a vote between two steps, whose result it reads whatever the outcome."""

    numbers: Sequence[int]
    """The integers that all members all-reduce with MAX."""
    read: Callable[[Sequence[int]], None]
    """The function that receives the result."""


class SaveStatus(Flag):
    """What a feature that saves the state still has to do."""

    NONE = 0
    DUE = auto()
    """`before_step` will read the whole state, so the heal before it must be complete."""
    UNSAVED = auto()
    """A quorum must form even with fewer than `min_replicas` members, to save the state."""
    OWED = auto()
    """`prepare` must run before any other collective. Only `met` may raise this flag."""
    LACKS_RESULT = auto()
    """This replica must not record that training has finished. It is read after `before_exit`."""


class Feature:
    """A participant in steps and quorums. A subclass overrides the methods that it needs.

    The methods of each section are listed in the order in which they are called. The methods whose names
    begin with `on_` run on the training thread, except `on_tick`. In local training, all others run on the
    round thread, and of the `on_` methods of a step only `on_heal` and `on_commit` are called.
    """

    in_local_training = True
    """Whether the feature stays when LocalSGD or DiLoCo takes over the steps."""

    # -- a step ----------------------------------------------------------------------------------------

    def on_heal_in_script(self) -> None:
        """React to a heal within one of the script's collectives. `on_heal` follows before the next step."""

    def on_heal(self) -> None:
        """React to a state that this replica has received from its peers or from a checkpoint."""

    def before_step(self) -> None:
        """Act between two steps, when the state is complete and equal on all members."""

    def on_begin(self) -> None:
        """Prepare a step that has just begun, before any loader draws its batches."""

    def opening_ballot(self) -> Poll | None:
        """Return this feature's part of new members' first vote. If that fails, the result is zeros."""
        return None

    def on_quorum(self) -> None:
        """React to a new set of members, whose first step has just begun. Collectives are allowed."""

    def on_vote(self) -> None:
        """Finish this feature's work in the step. Collectives are allowed, and the step may still fail."""

    def before_ballot(self) -> None:
        """Act after the step's last all-reduce. The optimizer does not step until this method returns."""

    def ballot(self) -> Numbers | None:
        """Return this feature's part of the vote, or None if it has no part on any member."""
        return None

    def approves(self, reduced: Numbers) -> bool:
        """Return whether a step that has passed the vote is committed. All ranks must answer alike."""
        return True

    def read_ballot(self, reduced: Numbers) -> None:
        """Read the all-reduced result of `ballot`. The step is committed, but not applied yet."""

    def on_update(self) -> None:
        """Complete the state of a committed step, before any `on_commit` reads it."""

    def on_commit(self) -> None:
        """React to a committed step, after all optimizers have applied it."""

    def on_give_up(self) -> None:
        """Discard the gradients of a step that the script has abandoned. `on_abort` follows."""

    def on_abort(self) -> None:
        """Undo this feature's part of a step that was not committed."""

    # -- a new quorum, which the salvager's thread may enter in the middle of a step ---------------------

    def during(self, phase: Phase, *, in_step: bool) -> AbstractContextManager[None]:
        """Return a context in which this rank requests a quorum (`OUT`), is `HEALING`, or is `LEAVING`."""
        return nullcontext()

    def greeting(self) -> Sequence[int]:
        """Return integers that the members all-reduce with MAX when they have connected."""
        return ()

    def met(self, quorum: Quorum, records: Mapping[str, Record], reduced: Sequence[int]) -> None:
        """Read the all-reduced result of `greeting`. The members have not healed yet."""

    def catch_up(self, version: Version) -> bool:
        """Try to bring this rank's state to `version` without a download, and return True on success."""
        return False

    def heal_ballot(self) -> Poll | None:
        """Return this feature's part of the vote that ends a heal."""
        return None

    def prepare(self, *, may_block: bool) -> bool:
        """Do work that precedes the quorum's first step. Return True if the rank's status may have changed.

        This method is called before each phase of the rank. `may_block` is False in the middle of a step.
        """
        return False

    # -- the replicated state --------------------------------------------------------------------------

    def save_entries(self) -> Mapping[str, object]:
        """Return this feature's entries in the state that heals and checkpoints carry, under unique keys."""
        return {}

    def load_entries(self, entries: Mapping[str, Any]) -> None:
        """Take this feature's entries from those of all features. An older checkpoint may lack them."""

    # -- at any time, and at the exit --------------------------------------------------------------------

    def save_status(self) -> SaveStatus:
        """Return what this feature still has to save."""
        return SaveStatus.NONE

    def on_validation(self, *, is_batch: bool) -> None:
        """Act before a validation that an adapter reports or one of its batches, outside any forward pass."""

    def on_tick(self) -> None:
        """Check something on the watchdog's thread, at least five times per second. This must not block."""

    def before_exit(self, *, ended: bool) -> None:
        """Act before an orderly exit, while the state is intact. `ended` means that training is complete."""

    def before_goodbye(self) -> None:
        """Send a last report before the keeper is told that this rank exits, for whatever reason."""


Event = Callable[[Feature], None]
"""A method of `Feature` without arguments, such as `Feature.on_commit`."""


class SharedVote:
    """The polls of several features, which travel in one all-reduce."""

    def __init__(self, polls: Iterable[Poll | None]) -> None:
        self._polls = [poll for poll in polls if poll is not None]
        self.numbers = [number for poll in self._polls for number in poll.numbers]

    def read(self, reduced: Sequence[int]) -> None:
        """Give each feature its part of the all-reduced `numbers`."""
        rest = iter(reduced)
        for numbers, read in self._polls:
            read(list(islice(rest, len(numbers))))


class Features:
    """The features of one rank, in the order in which they are called."""

    def __init__(self) -> None:
        self._all: list[Feature] = []
        self._idle: list[Feature] = []
        self._users: dict[object, tuple[Feature, ...]] = {}

    def add(self, *features: Feature, after: Feature | None = None) -> None:
        """Add features, which are called directly after the feature `after`, or after all earlier ones."""
        at = len(self._all) if after is None else self._all.index(after) + 1
        self._all = [*self._all[:at], *features, *self._all[at:]]
        self._users = {}

    def add_idle(self, feature: Feature) -> None:
        """Save and load the entries of a feature that takes no part in this run's steps."""
        self._idle.append(feature)

    def remove(self, feature: Feature) -> None:
        """Remove a feature, if it is present."""
        self._all = [other for other in self._all if other is not feature]
        self._users = {}

    def using(self, hook: Callable[..., object]) -> tuple[Feature, ...]:
        """Return the features that override `hook`, such as `Feature.ballot`. Most features override few."""
        users = self._users  # Another thread may replace it.
        if hook not in users:
            methods = ((one, getattr(one, hook.__name__)) for one in self._all)
            users[hook] = tuple(
                one for one, method in methods if getattr(method, "__func__", None) is not hook
            )
        return users[hook]

    def call(self, hook: Event) -> None:
        """Call each feature's version of `hook`."""
        name = hook.__name__
        for feature in self._users.get(hook) or self.using(hook):
            getattr(feature, name)()

    @contextmanager
    def during(self, phase: Phase, *, in_step: bool = False) -> Iterator[None]:
        """Run a block within each feature's context for `phase`."""
        with ExitStack() as contexts:
            for feature in self.using(Feature.during):
                contexts.enter_context(feature.during(phase, in_step=in_step))
            yield

    def any_has(self, status: SaveStatus) -> bool:
        """Return whether any feature reports `status`."""
        return any(status in feature.save_status() for feature in self.using(Feature.save_status))

    def save_entries(self) -> dict[str, object]:
        """Return the entries of all features."""
        return {key: value for one in self._idle + self._all for key, value in one.save_entries().items()}

    def load_entries(self, entries: Mapping[str, Any]) -> None:
        """Let each feature take its entries."""
        for feature in self._idle + self._all:
            feature.load_entries(entries)

    def __iter__(self) -> Iterator[Feature]:
        return iter(self._all)
