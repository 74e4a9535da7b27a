"""Collect the state that goes into a checkpoint, and load such a state back into the running script.

A checkpoint holds the same state that a joining replica would copy from a peer. With LocalSGD or DiLoCo, some
state differs between the replicas, such as the inner optimizer. The checkpoint holds one replica's copy of
that state.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple, Protocol

import torch

from ftkit.checkpoint.adapters import ADAPTERS, describe_adapters
from ftkit.checkpoint.pretrained import PRETRAINED, describe_pretrained
from ftkit.checkpoint.store import Checkpoint, CheckpointStore
from ftkit.config import Settings
from ftkit.core.layout import first_difference
from ftkit.core.model import BROKEN, Version
from ftkit.errors import CheckpointDirInUse
from ftkit.groups.ballots import BallotBox
from ftkit.runtime.checkpoints.edits import (
    Edits,
    adopt_inner_rates,
    adopt_rates,
    comparable,
    destination,
    report_overrides,
)
from ftkit.runtime.checkpoints.loop_watch import LoopWatch
from ftkit.runtime.checkpoints.ownership import Ownership
from ftkit.runtime.checkpoints.ranks import differing, hashes_of
from ftkit.runtime.checkpoints.switch import INNER, Switch, is_local
from ftkit.runtime.state.garbage import rare_collections
from ftkit.runtime.state.registry import STRUCTURE, StateRegistry
from ftkit.runtime.state.structure.strides import hash_strides

DIRECTORY = "directory"
"""The key under which a manifest's `info` names the directory that the checkpoint was written to."""
PLAN = "planned_world_size"
"""The key under which a manifest's `info` and the state hold the plan of a job with a planned batch."""
PROVISIONAL = "provisional"
"""The key under which a manifest's `info` says that an older checkpoint may be the better one."""


class Reason(enum.Enum):
    """Why a checkpoint is written. The values are stored in the manifest."""

    PERIODIC = "periodic"
    REQUESTED = "requested"
    FINAL = "final"
    EXIT = "exit"
    WAITING = "waiting"
    VALIDATION = "validation"

    def replaces(self, earlier: object) -> bool:
        """Return whether a version is saved again although it was saved for the reason with this value.

        The script may change its state after `save_checkpoint` or a validation, for example by stepping a
        scheduler.
        """
        if earlier == Reason.VALIDATION.value:
            return self is not Reason.VALIDATION
        return earlier == Reason.REQUESTED.value and self not in (Reason.REQUESTED, Reason.VALIDATION)


class LocalTraining(Protocol):
    """The part of LocalSGD and DiLoCo that checkpoints need."""

    def copy_inner(self) -> object:
        """Return a copy of the state that differs between replicas, such as the inner optimizer.

        The copy is made on the training thread.
        """

    def load_inner(self, state: object) -> None:
        """Restore this replica's own state, such as the inner optimizer, from a result of `copy_inner`."""

    def unlock(self) -> None:
        """Release the lock on the global parameters, the weights that all replicas share.

        Collecting the state for a checkpoint takes this lock.
        """


class OwnState(Protocol):
    """The state that each rank of each replica saves for itself, namely its random number generators."""

    @property
    def owner(self) -> str:
        """The name under which a checkpoint holds this rank's state."""

    def save(self) -> bytes:
        """Return this rank's state."""

    def load(self, saved: Mapping[str, bytes], *, is_new_rank: bool) -> None:
        """Load this rank's state, given the results of `save` by `owner`."""


class Collected(NamedTuple):
    """A rank's state, and the tensors in which it differs from the group's other ranks; see `Share`."""

    state: object
    differing: set[str] | None


class Contents:
    """The state of one rank, as it is written to checkpoints and read from them."""

    def __init__(
        self,
        registry: StateRegistry,
        settings: Settings,
        loop: LoopWatch,
        ownership: Ownership,
        plan: Callable[[], int],
    ) -> None:
        self.ownership = ownership
        self._registry = registry
        self._job = settings.job
        self._plan = plan
        """Returns the number of planned ranks that a later start must keep, or 0."""
        self.local: LocalTraining | None = None
        self.own: OwnState | None = None
        self.loop = loop
        self.is_exit_unknown = False
        """Whether the script has exited with a code that ftkit cannot see, so that it may have failed."""
        self.shardings: dict[str, str] = {}
        """Maps each replica's id to a hash of how that replica shards its tensors over its ranks.

        Only replicas with equal hashes divide the writing of a checkpoint among themselves. The map is
        replaced whenever the set of replicas changes.
        """
        self.layout: tuple[str, ...] | None = None
        """One line of text for each model parameter, recorded when this rank joined the job.

        Checkpoints store these lines, so that `difference` can recognize a checkpoint of a different model.
        """
        self.edits: Edits | None = None
        """The comparison of checkpoints with the script. It is None in local training."""
        self._for_export: dict[str, object] = {}

    @rare_collections()
    def record_setup(self, *, is_trained: bool) -> None:
        """Record how the script has set up its models, before any state is received.

        `is_trained` means that the script has loaded a checkpoint of its own.
        """
        self.layout = self._registry.parameter_layout()
        models = self._registry.models()
        self._for_export = {ADAPTERS: describe_adapters(models), PRETRAINED: describe_pretrained(models)}
        if self.local is None:
            self.edits = Edits(self._registry, is_trained=is_trained)

    @contextmanager
    def collect(self, *, with_inner: bool = False) -> Iterator[dict[str, object]]:
        """Yield the current training state, for saving it or for reading a checkpoint into its tensors.

        All ranks of the replica group must call this method together, because it may run collectives
        (invariant H5).
        """
        if self.local is None:
            state: dict[str, Any] = self._registry.rewind.applied(self._registry.save())
            if self.edits is not None and STRUCTURE in state:
                state[STRUCTURE] |= self.edits.record
            yield state
            return
        inner = {INNER: self.local.copy_inner()} if with_inner else {}
        try:
            yield {**self._registry.save(), **inner}
        finally:
            self.local.unlock()

    @contextmanager
    def to_save(self, group: BallotBox | None, *, with_inner: bool = False) -> Iterator[Collected]:
        """Collect the state, and compare it between the ranks of `group` if they store it together.

        Several groups must divide a state in the same way, so they compare no values of tensors.
        """
        registry = self._registry
        group = group if registry.is_equal_on_ranks and self.local is None else None
        hashes: dict[str, int] = {}
        with ExitStack() as stack:
            try:
                state = stack.enter_context(self.collect(with_inner=with_inner))
                if group is not None:
                    hashes = hashes_of(state, registry.compared() if registry.is_only_group() else None)
            finally:  # The other ranks wait for this one, even if its callback has failed.
                names = None if group is None else differing(group, hashes)
            yield Collected(state, names)

    def place(self, settings: Settings) -> tuple[int, int]:
        """Return which part of the group's state this rank holds, and how many different parts there are."""
        return (
            (0, 1) if self._registry.is_equal_on_ranks else (settings.group_rank, settings.group_world_size)
        )

    def trained(self) -> list[torch.Tensor]:
        """Return the tensors that should change only in the optimizer step, such as the parameters.

        A checkpoint can copy these tensors in the background during the forward and backward passes. The list
        is empty with LocalSGD and DiLoCo.
        """
        written = self._registry.divergence.exempt  # The forward pass writes to them.
        return [] if self.local is not None else [t for t in self._registry.trained() if t not in written]

    def learned(self) -> list[torch.Tensor]:
        """Return the tensors of `trained` without the frozen parameters."""
        return [] if self.local is not None else self._registry.learned()

    def has_diverged(self, replica_id: str) -> bool:
        """Return whether this rank has found that a replica's final state differs from the majority's."""
        return replica_id in self._registry.divergence.members

    def is_rebuild(self, state: object) -> bool:
        """Return whether loading `state` changes the structure of the models or optimizers."""
        return self._registry.is_rebuild(state)

    def destination(self, checkpoint: Checkpoint, switch: Switch) -> object:
        """Return the script's tensors that a stored state can be read into, or raise `JobMismatch`."""
        if self.layout != tuple(checkpoint.info.get("layout", self.layout or ())):
            switch.check_names()
        return destination(switch.destination(), switch.stored.tree, switch.stored.tensors)

    def load(self, state: object, live: object, *, is_rebuild: bool, retunes: bool = False) -> None:
        """Load a checkpoint's state into the script's objects, whose own state is `live`; see `Edits`."""
        inner = state.pop(INNER, None) if isinstance(state, dict) else None
        if self.edits is None:
            if retunes:
                adopt_rates(state, live, {})
            report_overrides(state, live)
            self._registry.load(state, is_rebuild=is_rebuild)
        else:
            self.edits.load(state, live, is_rebuild=is_rebuild, retunes=retunes)
        if self.local is not None and inner is not None:
            if retunes and isinstance(live, dict):
                adopt_inner_rates(inner, live.get(INNER, {}))
            self.local.load_inner(inner)

    def describe(self, reason: Reason) -> dict[str, object]:
        """Return the metadata for the checkpoint's manifest file, such as the job name."""
        return {
            "job": self._job,
            **self.ownership.describe(),
            "reason": reason.value,
            "layout": list(self.layout or ()),
            "continues": self.loop.continues,
            PROVISIONAL: self.is_exit_unknown or reason is Reason.VALIDATION,
            **({PLAN: plan} if (plan := self._plan()) else {}),
            **{key: found for key, found in self._for_export.items() if found},
        }

    def may_overshoot(self, checkpoint: Checkpoint) -> bool:
        """Return whether the first step after resuming from `checkpoint` may be one step too many.

        For example, the checkpoint may hold step 1000 of a script that trains for 1000 steps. The script may
        already have begun another step before the checkpoint was loaded.
        """
        if self.local is not None or self.loop.is_managed:
            return False
        is_final = checkpoint.info.get("reason") == Reason.FINAL.value
        return is_final or (self.loop.relies_on_old_step and not checkpoint.info.get("continues"))

    def check_job(self, checkpoint: Checkpoint, store: CheckpointStore) -> None:
        """Raise an error if a job with another name has written a checkpoint into this very directory.

        Two jobs have then probably been given the same directory by mistake. A copy may have any name.
        """
        job = checkpoint.info.get("job", self._job)
        if job != self._job and checkpoint.info.get(DIRECTORY, store.location) == store.location:
            raise CheckpointDirInUse(
                f"{store.url} holds the checkpoints of the job {job!r}, but this job is {self._job!r}. To "
                f"resume that job, set the job name to {job!r}. Otherwise use another checkpoint_dir, and "
                "pass this one as resume_from if the new job should start from it"
            )

    def memory_format(self) -> int:
        """Return a hash of the strides of this rank's weights."""
        return hash_strides(self._registry.named_parameters())

    def difference(self, checkpoint: Checkpoint) -> str | None:
        """Return how this rank's model differs from that of rank 0 in a checkpoint, or None."""
        own = self.layout or ()
        saved = tuple(checkpoint.info.get("layout", ()))
        own, saved = comparable(own, saved), comparable(saved, own)
        if (self.local is not None or is_local(checkpoint)) and _shapes(own) == _shapes(saved):
            return None  # Each fragment counts as a model. `Switch` compares the names in the whole model.
        return first_difference(own, saved, "the checkpoint") if own and saved and own != saved else None

    @staticmethod
    def covers(checkpoint: Checkpoint, version: Version, reason: Reason) -> bool:
        """Return whether `checkpoint` is recent enough that the state with `version` need not be saved.

        A checkpoint of the same or a later version is normally enough. `reason` says why the caller wants to
        save; see `Reason.replaces`.
        """
        is_early = reason.replaces(checkpoint.info.get("reason"))
        return version_of(checkpoint) > version or (version_of(checkpoint) == version and not is_early)


def _shapes(layout: tuple[str, ...]) -> list[str]:
    return sorted(line.partition(" ")[2] for line in layout)


def version_of(checkpoint: Checkpoint) -> Version:
    """Return the version of the state in a checkpoint."""
    return BROKEN if checkpoint.manifest is None else Version(checkpoint.manifest.number, checkpoint.step)
