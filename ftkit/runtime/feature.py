"""Define the interface through which features take part in steps and quorums.

The step and the quorum import no feature. They call the methods of each `Feature` in one list, in the list's
order. `Engine` puts ftkit's own features first. Wrappers, loaders and the script's hooks follow in the order
of their creation. CONTRIBUTING.md has an example.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import islice
from typing import Any

import msgspec

from ftkit.core.model import Quorum, Record
from ftkit.core.triage import Data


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

    def on_head(self, *, is_repeated: bool) -> None:
        """Act before the head of an epoch. `is_repeated` means that the job has already run this head."""

    def before_step(self) -> None:
        """Act between two steps, when the state is complete and equal on all members."""

    def on_begin(self) -> None:
        """Prepare a step that has just begun, before any loader draws its batches."""

    def opening_ballot(self) -> Sequence[int]:
        """Return integers that new members all-reduce with MAX, in one vote for all features."""
        return ()

    def read_opening(self, reduced: Sequence[int]) -> None:
        """Read the all-reduced result of `opening_ballot`, or zeros if the step has failed."""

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

    def mobility(self) -> Data:
        """Return how the replicas could swap this feature's current batches, or `UNKNOWN` without any."""
        return Data.UNKNOWN

    def num_skipped_before(self) -> int:
        """Return how many batches were skipped directly before this rank's, in the same lane."""
        return 0

    def describe_batches_of(self, replicas: Collection[str]) -> str:
        """Name the samples that these replicas have drawn in the step, or return "" without any."""
        return ""

    def skip_batches_of(self, replicas: Collection[str]) -> None:
        """Skip for good the batches that these replicas have drawn in the step, which is not approved."""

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

    @property
    def is_unsaved(self) -> bool:
        """Whether a quorum must form even with fewer than `min_replicas` members, to save the state."""
        return False

    def before_join(self) -> None:
        """Act once after the script's setup, before this rank copies any state or requests a quorum."""

    def before_entering(self, quorum: Quorum) -> None:
        """Prepare a planned quorum on a background thread. The members train on until this method returns."""

    def during_request(self, *, in_step: bool) -> AbstractContextManager[None]:
        """Return a context in which this rank requests a quorum and waits for it."""
        return nullcontext()

    @property
    def is_about_to_save(self) -> bool:
        """Whether `before_step` will read the whole state, so that the heal before it must be complete."""
        return False

    def greeting(self) -> Sequence[int]:
        """Return integers that the members all-reduce with MAX when they have connected."""
        return ()

    def met(self, quorum: Quorum, records: Mapping[str, Record], reduced: Sequence[int]) -> None:
        """Read the all-reduced result of `greeting`. The members have not healed yet."""

    def heal_ballot(self) -> Sequence[int]:
        """Return integers that all members all-reduce with MAX in the vote that ends a heal."""
        return ()

    def read_heal_ballot(self, reduced: Sequence[int]) -> None:
        """Read the all-reduced result of `heal_ballot`."""

    def is_owed(self) -> bool:
        """Whether `prepare` must run before any other collective."""
        return False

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

    def on_validation(self) -> None:
        """Act before a validation that an adapter repeats after a resume."""

    def on_validation_batch(self) -> None:
        """Act before a validation batch that an adapter reports, outside of any forward pass."""

    def on_tick(self) -> None:
        """Check something on the watchdog's thread, about 20 times per second. This must not block."""

    def before_exit(self, *, ended: bool) -> None:
        """Act before an orderly exit, while the state is intact. `ended` means that training is complete."""

    @property
    def lacks_result(self) -> bool:
        """Whether this replica must not record that training has finished, after `before_exit` has run."""
        return False

    def before_goodbye(self) -> None:
        """Send a last report before the keeper is told that this rank exits, for whatever reason."""


Event = Callable[[Feature], None]
"""A method of `Feature` without arguments, such as `Feature.on_commit`."""


class SharedVote:
    """The integers of several features, which travel in one all-reduce."""

    def __init__(self, features: Iterable[Feature], hook: Callable[[Feature], Sequence[int]]) -> None:
        """Call each feature's version of `hook`, such as `Feature.opening_ballot`."""
        self._parts = [(feature, getattr(feature, hook.__name__)()) for feature in features]
        self.numbers: list[int] = [number for _, part in self._parts for number in part]

    def split(self, reduced: Sequence[int]) -> list[tuple[Feature, list[int]]]:
        """Return each feature with its part of the all-reduced `numbers`."""
        rest = iter(reduced)
        return [(feature, list(islice(rest, len(part)))) for feature, part in self._parts]


class Features:
    """The features of one rank, in the order in which they are called."""

    def __init__(self) -> None:
        self._all: list[Feature] = []
        self._idle: list[Feature] = []
        self._users: dict[object, tuple[Feature, ...]] = {}

    def add(self, *features: Feature, after: Feature | None = None) -> None:
        """Add features, which are called directly after the feature `after`, or after all earlier ones."""
        at = len(self._all) if after is None else self._all.index(after) + 1
        self._all, self._users = [*self._all[:at], *features, *self._all[at:]], {}

    def add_idle(self, feature: Feature) -> None:
        """Save and load the entries of a feature that takes no part in this run's steps."""
        self._idle.append(feature)

    def remove(self, feature: Feature) -> None:
        """Remove a feature, if it is present."""
        self._all, self._users = [other for other in self._all if other is not feature], {}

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
        for feature in self.using(hook):
            getattr(feature, hook.__name__)()

    def save_entries(self) -> dict[str, object]:
        """Return the entries of all features."""
        return {key: value for one in self._idle + self._all for key, value in one.save_entries().items()}

    def load_entries(self, entries: Mapping[str, Any]) -> None:
        """Let each feature take its entries."""
        for feature in self._idle + self._all:
            feature.load_entries(entries)

    def __iter__(self) -> Iterator[Feature]:
        return iter(self._all)
