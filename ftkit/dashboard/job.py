"""Read and decode a job's etcd keys, tolerating invalid values.

`parse` does no I/O. A value that cannot be decoded is reported and skipped, because the dashboard is needed
most when something is broken.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, TypeVar

import msgspec

from ftkit.core.goodput import Totals
from ftkit.core.model import Abort, Control, Departed, Finished, JobConfig, Quorum, Record, Ticket
from ftkit.etcd.keys import KINDS, JobKeys, NewestCheckpoint, Stats

if TYPE_CHECKING:
    from ftkit.etcd.client import Etcd

T = TypeVar("T")


@dataclass(slots=True)
class JobView:
    """A job's decoded etcd keys, except for the quorum history, with one field for each kind of key."""

    name: str
    config: JobConfig | None = None
    members: dict[str, Record] = field(default_factory=dict)
    tickets: dict[str, Ticket] = field(default_factory=dict)
    departed: dict[str, Departed] = field(default_factory=dict)
    control: dict[str, Control] = field(default_factory=dict)
    """The pending operator requests, keyed by `what/replica_id`."""
    stats: dict[str, Stats] = field(default_factory=dict)
    quorum: Quorum | None = None
    abort: Abort | None = None
    finished: Finished | None = None
    spent: Totals | None = None
    checkpoint: NewestCheckpoint | None = None
    places: dict[str, bytes] = field(default_factory=dict)
    """The keys of the groups that may have spare hosts, as `replica_id/run/name` (`launcher/places.py`)."""
    broken: list[str] = field(default_factory=list)
    """Keys that could not be read, each with the reason."""
    others: list[str] = field(default_factory=list)
    """The names of some other jobs in etcd, if this job does not exist."""

    @property
    def membership_only(self) -> bool:
        """Whether the job's members use `Membership`, and do not train through a manager."""
        return self.config is not None and self.config.membership_only


def decode(value: bytes, kind: type[T]) -> T | str:
    """Return the decoded value, or an error message if it cannot be decoded."""
    try:
        return msgspec.json.decode(value, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        return str(error)


def parse(name: str, keys: Mapping[str, bytes]) -> JobView:
    """Decode a job's keys into a `JobView`."""
    job = JobView(name)
    prefix = JobKeys(name).prefix
    quorum = JobKeys(name).whole_quorum(keys.get)
    for key, raw in keys.items():
        where = key.removeprefix(prefix)
        section, _, name = where.partition("/")
        if section == "nodes":
            job.places[name] = raw
        if section not in KINDS:
            continue
        field = "quorum" if section == "epoch" else section  # The etcd key keeps its released name.
        value = decode(quorum if where == "epoch" else raw, KINDS[section])
        place = getattr(job, field)
        if isinstance(value, str):
            job.broken.append(f"{where}: {value}")
        elif isinstance(place, dict):
            place[name] = value
        else:
            setattr(job, field, value)
    return job


def describe_hosts(job: JobView) -> str:
    """Say how many nodes and spare hosts are alive in the groups that may have spares, or return ""."""
    sizes = {key.rpartition("/")[0]: raw for key, raw in job.places.items() if "/host-" in key}
    names = [key.rpartition("/")[2] for key in job.places]
    nodes = sum(map(str.isdigit, names))
    needed = sum(int(raw) for raw in sizes.values() if raw.isdigit())
    spares = max(0, sum(name.startswith("host-") for name in names) - nodes)
    return f"{nodes} of {needed} nodes, {spares} spare host{'s' * (spares != 1)}" if sizes else ""


def read(etcd: Etcd, name: str) -> JobView:
    """Read the job's keys, except for the event log and the quorum history, which can be large."""
    keys = JobKeys(name)
    found, _ = etcd.range(keys.prefix, keys.log)
    return parse(name, {kv.key: kv.value for kv in found})
