"""The names of a job's keys in etcd, and how their values are written and read."""

from __future__ import annotations

import logging
from typing import Any

import msgspec

from ftkit.core.events import Section
from ftkit.core.model import Abort, Control, Departed, Finished, JobConfig, Quorum, Record, Ticket

logger = logging.getLogger(__name__)

TIMELINE_KEPT = 1000
TIMELINE_BYTES = 64 * 1024 * 1024
"""Room for the timeline in etcd, whose database has 2 GB by default; large quorums are kept less long."""
_FEWEST_KEPT = 10


class Stats(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """`stats/<replica_id>`: how a replica group is doing."""

    replica_id: str
    incarnation: str = ""
    time: float = 0.0
    """Wall clock, seconds since 1970."""
    epoch: int = 0
    """Of the last committed step, with `step` the version."""
    step: int = 0
    committed: int = 0
    """Steps that this incarnation has committed."""
    phase: str = ""
    steps_per_s: float = 0.0
    """Over the time since the last publication."""
    compute_s: float = 0.0
    """Per committed step since the last publication, as `wait_s`."""
    wait_s: float = 0.0
    bytes_healed: int = 0
    inner_steps: int = 0
    """With local training: steps of the script's own optimizer; `step` counts rounds then."""
    inner_steps_per_s: float = 0.0
    behind: str = ""
    """For which ranks of the group the others wait."""
    drifted: int = 0
    """How often it healed because its state differed from the others'."""
    drifted_at: int = 0
    """The last step at which it did."""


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
}
"""What the values of each section are."""
_DECODERS: dict[str, msgspec.json.Decoder[Any]] = {
    section: msgspec.json.Decoder(kind) for section, kind in KINDS.items()
}
_ENCODER = msgspec.json.Encoder()


ROOT = "/ftkit/"
"""Above the keys of all jobs."""


class JobKeys:
    """The keys of one job."""

    def __init__(self, job: str) -> None:
        self.prefix = f"{ROOT}{job}/"
        self.config = self.prefix + "config"
        self.quorum = self.prefix + "epoch"
        self.abort = self.prefix + "abort"
        self.finished = self.prefix + "finished"
        self.members = self.prefix + "members/"
        self.tickets = self.prefix + "tickets/"
        self.departed = self.prefix + "departed/"
        self.control = self.prefix + "control/"
        self.timeline = self.prefix + "timeline/"
        self.stats = self.prefix + "stats/"
        self.sizes = self.prefix + "sizes/"

    def member_of(self, replica_id: str) -> str:
        """Return the key of a member's record."""
        return self.members + replica_id

    def ticket_of(self, replica_id: str) -> str:
        """Return the key of a member's ticket."""
        return self.tickets + replica_id

    def departed_of(self, replica_id: str) -> str:
        """Return the key of the proof of a member's death."""
        return self.departed + replica_id

    def control_of(self, what: str, replica_id: str) -> str:
        """Return the key of an operator's request."""
        return f"{self.control}{what}/{replica_id}"

    def stats_of(self, replica_id: str) -> str:
        """Return the key of a member's figures."""
        return self.stats + replica_id

    def timeline_of(self, quorum_id: int) -> str:
        """Return the key of the copy of a quorum; sorted as text they are sorted as numbers."""
        return f"{self.timeline}{quorum_id:010d}"

    def locate(self, key: str) -> tuple[Section, str] | None:
        """Return the section and the name within it of a key, or None for one that is not watched."""
        rest = key.removeprefix(self.prefix)
        if rest in ("epoch", "abort", "finished"):
            return rest, ""  # type: ignore[return-value]
        section, _, name = rest.partition("/")
        if section in ("members", "tickets", "departed", "control") and name:
            return section, name  # type: ignore[return-value]
        return None


def timeline_kept(quorum_bytes: int) -> int:
    """Return how many quorums of this size the timeline keeps."""
    return max(_FEWEST_KEPT, min(TIMELINE_KEPT, TIMELINE_BYTES // max(1, quorum_bytes)))


def encode(value: object) -> bytes:
    """Write a value as it is stored."""
    return _ENCODER.encode(value)


def decode(section: str, key: str, value: bytes) -> Any:
    """Read a stored value; None, with a warning, when somebody has written nonsense there."""
    try:
        return _DECODERS[section].decode(value)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        logger.warning("the value of %s cannot be read and is ignored: %s", key, error)
        return None
