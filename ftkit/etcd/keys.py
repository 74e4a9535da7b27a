"""Name a job's keys in etcd, and encode and decode their values."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import msgspec

from ftkit.core.course import Course
from ftkit.core.delta import Delta
from ftkit.core.events import Section
from ftkit.core.goodput import Totals
from ftkit.core.model import Abort, Control, Departed, Finished, JobConfig, Quorum, Record, Ticket
from ftkit.core.snapshots import NewestSnapshot
from ftkit.core.stragglers import Straggler

if TYPE_CHECKING:
    from ftkit.etcd.client import Etcd

logger = logging.getLogger(__name__)

TIMELINE_KEPT = 1000
TIMELINE_BYTES = 64 * 1024 * 1024
"""The space in etcd, in bytes, for the history of which replicas trained together.

The history has one record per quorum. If the records are large, fewer of them are kept. By default, etcd can
store 2 GB in total.
"""
_FEWEST_KEPT = 10


class Stats(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The metrics of a replica group, stored under `stats/<replica_id>`."""

    replica_id: str
    incarnation: str = ""
    time: float = 0.0
    """The time of publication, in seconds since 1970."""
    epoch: int = 0
    """The id of the quorum (the set of replicas) that committed the last step.

    This is not a training epoch. `epoch` and `step` together identify the version of the training state.
    """
    step: int = 0
    committed: int = 0
    """The number of steps that this replica has committed since it last started."""
    phase: str = ""
    steps_per_s: float = 0.0
    """The step rate since the previous publication."""
    data_s: float = 0.0
    """The mean time per step that was spent on loading data since the previous publication.

    The next three fields hold the time spent on computing, on waiting for peers, and on recovery.
    """
    compute_s: float = 0.0
    wait_s: float = 0.0
    recovery_s: float = 0.0
    straggler: Straggler | None = None
    """How slow this replica is, if it is consistently slower than the others."""
    bytes_healed: int = 0
    transfer: tuple[int, int] = (0, 0)
    """`(bytes received, total bytes)` of a long state transfer to this replica, while the transfer runs."""
    inner_steps: int = 0
    """The number of local optimizer steps with LocalSGD or DiLoCo.

    With these methods, `step` counts synchronization rounds.
    """
    inner_steps_per_s: float = 0.0
    behind: str = ""
    """A description of the slow ranks for which the other ranks of this replica group are waiting."""
    drifted: int = 0
    """How often this replica's state was found to have diverged, and was replaced with a peer's state."""
    drifted_at: int = 0
    """The last step at which this replica's state had diverged."""
    bad_gradients: int = 0
    """In how many attempts at a step this replica's gradients were bad while those of a peer were good."""
    rehearses_since: float = 0.0
    """The time at which this replica began to rehearse its first step, in seconds since 1970, or 0."""
    section: str = ""
    """The name of the `Manager.section` that the script is in."""
    stalled_s: float = 0.0
    """How long this replica has gone without committing a step, in seconds.

    The value stays 0 until that time is unusually long; see `StallClock`.
    """
    course: Course | None = None
    """Where the script's loop will end, if it has declared that."""
    hang: str = ""
    """If this replica was excluded from the job because it hangs, a description of the hang."""
    checkpoint_error: str = ""
    """Why this replica's last checkpoint has failed. It is empty again after a checkpoint has succeeded."""
    snapshot: NewestSnapshot = NewestSnapshot()
    doubt: str = ""
    """The warning that this replica has joined although it may be another experiment."""
    is_leaving: bool = False
    """Whether the group has a preemption notice or is on its way out, so that its name will soon be free."""


class NewestCheckpoint(msgspec.Struct, frozen=True, kw_only=True):
    """The step and time of the job's newest checkpoint, for status displays and to notice its loss.

    The record is stored under the etcd key `checkpoint`, and remains after the replicas have exited.
    """

    step: int | None = None
    """The step of the checkpoint, or None if the directory has no checkpoint yet."""
    time: float = 0.0
    """The time at which the checkpoint was completed, in seconds since 1970."""
    directory: str = ""
    """The checkpoint directory, without credentials. Earlier releases did not record it."""
    non_finite: bool = False
    """Whether the checkpoint has NaN or infinite values which show that training has failed."""
    token: int = 0
    """The token with which the job had locked the directory when it wrote this record."""
    interval_s: float | None = None
    """The interval that `checkpoint_interval="auto"` has chosen, or None without that setting."""


KINDS: dict[str, type] = {
    "config": JobConfig,
    "members": Record,
    "tickets": Ticket,
    "epoch": Quorum,
    "abort": Abort,
    "departed": Departed,
    "control": Control,
    "finished": Finished,
    "stats": Stats,
    "spent": Totals,
    "checkpoint": NewestCheckpoint,
}
"""Maps the first part of an etcd key to the class into which the key's value is decoded.

For example, the job's key `stats/<replica_id>` holds a `Stats`.
"""
_DECODERS: dict[str, msgspec.json.Decoder[Any]] = {
    section: msgspec.json.Decoder(kind) for section, kind in {**KINDS, "delta": Delta}.items()
}


ROOT = "/ftkit/"
"""The prefix of the keys of all jobs."""


class JobKeys:
    """The keys of one job."""

    def __init__(self, job: str, token: str | Callable[[], str | None] | None = None) -> None:
        """Name the keys. Pass a function for a token that is known only after the login to etcd."""
        self._token = token
        self.job = job
        self.prefix = f"{ROOT}{job}/"
        self.config = self.prefix + "config"
        self.quorum = self.prefix + "epoch"
        self.abort = self.prefix + "abort"
        self.finished = self.prefix + "finished"
        self.checkpoint = self.prefix + "checkpoint"
        self.members = self.prefix + "members/"
        self.membership = self.prefix + "membership"  # It directly follows the keys that are watched.
        self.tickets = self.prefix + "tickets/"
        self.departed = self.prefix + "departed/"
        self.control = self.prefix + "control/"
        self.timeline = self.prefix + "timeline/"
        self.log = self.prefix + "timeline-log/"  # It directly precedes `timeline`, which is as large.
        self.stats = self.prefix + "stats/"
        self.nodes = self.prefix + "nodes/"
        self.recent = self.prefix + "recent/"
        self.setup = self.prefix + "setup/"
        self.sizes = self.prefix + "sizes/"
        self.spent = self.prefix + "spent"  # It sorts after the keys that every keeper watches.
        self.storage = self.prefix + "storage"  # No keeper watches this key either.
        self.trained = self.prefix + "trained/"  # It sorts after the keys that the dashboard reads.
        self.training = self.prefix + "training"

    @property
    def token(self) -> str | None:
        """The job's token, or None in a program that only watches the job."""
        return self._token() if callable(self._token) else self._token

    def member_of(self, replica_id: str) -> str:
        """Return the etcd key under which a live replica group is registered."""
        return self.members + replica_id

    def ticket_of(self, replica_id: str) -> str:
        """Return the key of a member's ticket, which is its request to join a quorum."""
        return self.tickets + replica_id

    def departed_of(self, replica_id: str) -> str:
        """Return the etcd key whose value records that this replica has died or left the job."""
        return self.departed + replica_id

    def control_of(self, what: str, replica_id: str) -> str:
        """Return the etcd key under which an operator stores a command for one replica.

        `what` is the kind of command.
        """
        return f"{self.control}{what}/{replica_id}"

    def stats_of(self, replica_id: str) -> str:
        """Return the key of a member's metrics."""
        return self.stats + replica_id

    def timeline_of(self, quorum_id: int) -> str:
        """Return the etcd key under which a past quorum is stored in the job's history.

        The id is padded with zeros, so that alphabetical order equals numerical order.
        """
        return f"{self.timeline}{quorum_id:010d}"

    def whole_quorum(self, value_of: Callable[[str], bytes | None]) -> bytes:
        """Return the encoded current quorum, or b"", given a function that returns the value of a key.

        In a large job, the key `epoch` usually holds a delta, and `membership` then holds the whole quorum.
        """
        value = value_of(self.quorum) or b""
        return (value_of(self.membership) or b"") if is_delta(value) else value

    def locate(self, key: str) -> tuple[Section, str] | None:
        """Split one of the job's etcd keys into its kind and its name.

        For example, `members/a` under the job's prefix gives `("members", "a")`. The result is None for keys
        that the keeper process does not watch, such as metrics.
        """
        rest = key.removeprefix(self.prefix)
        if rest in ("epoch", "abort", "finished"):
            return rest, ""  # type: ignore[return-value]
        section, _, name = rest.partition("/")
        if section in ("members", "tickets", "departed", "control") and name:
            return section, name  # type: ignore[return-value]
        return None


def is_delta(value: bytes) -> bool:
    """Return whether a value of the key `epoch` is a `Delta` instead of a `Quorum`."""
    return value.startswith(b'{"type":"delta"')


def timeline_kept(quorum_bytes: int) -> int:
    """Return how many past quorums to keep in the job's history if each record takes `quorum_bytes` bytes."""
    return max(_FEWEST_KEPT, min(TIMELINE_KEPT, TIMELINE_BYTES // max(1, quorum_bytes)))


def encode(value: object) -> bytes:
    """Encode a value for storage in etcd."""
    return msgspec.json.encode(value)


def read(etcd: Etcd, section: str, key: str) -> Any:
    """Return the decoded value of a key, or None if the key is missing or its value is invalid."""
    found = etcd.get(key)
    return None if found is None else decode(section, key, found.value)


def decode(section: str, key: str, value: bytes) -> Any:
    """Decode a stored value; log a warning and return None if it is invalid."""
    try:
        return _DECODERS[section].decode(value)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        logger.warning("the value of the etcd key %s cannot be read and is ignored: %s", key, error)
        return None
