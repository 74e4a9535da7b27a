"""Read a job's keys into values, whatever state they are in.

`parse` is pure. A value that cannot be read is reported and otherwise left out: a dashboard that fails on
one broken key is of no use just when it is needed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, TypeVar

import msgspec

from ftkit.core.model import Abort, Control, Departed, Finished, JobConfig, Quorum, Record, Ticket
from ftkit.errors import EtcdAuthError
from ftkit.etcd.keys import KINDS, ROOT, JobKeys, Stats

if TYPE_CHECKING:
    from ftkit.etcd.client import Etcd

T = TypeVar("T")

_FEW = 10
"""Other jobs that are named where there is none of the name that was asked for."""


@dataclass(slots=True)
class Job:
    """All that etcd knows of a job, except its history, by the sections of its keys."""

    name: str
    config: JobConfig | None = None
    members: dict[str, Record] = field(default_factory=dict)
    tickets: dict[str, Ticket] = field(default_factory=dict)
    departed: dict[str, Departed] = field(default_factory=dict)
    control: dict[str, Control] = field(default_factory=dict)
    """By `what/replica_id`."""
    stats: dict[str, Stats] = field(default_factory=dict)
    quorum: Quorum | None = None
    abort: Abort | None = None
    finished: Finished | None = None
    broken: list[str] = field(default_factory=list)
    """Keys that could not be read, each with the reason."""
    others: list[str] = field(default_factory=list)
    """Where etcd knows no such job: some that it knows."""


def decode(value: bytes, kind: type[T]) -> T | str:
    """Return the decoded value, or why it cannot be decoded."""
    try:
        return msgspec.json.decode(value, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        return str(error)


def parse(name: str, keys: Mapping[str, bytes]) -> Job:
    """Sort the job's keys into values."""
    job, prefix = Job(name), JobKeys(name).prefix
    for key, raw in keys.items():
        where = key.removeprefix(prefix)
        section, _, name = where.partition("/")
        if section not in KINDS:
            continue
        field = "quorum" if section == "epoch" else section  # the key in etcd keeps its released name
        value, place = decode(raw, KINDS[section]), getattr(job, field)
        if isinstance(value, str):
            job.broken.append(f"{where}: {value}")
        elif isinstance(place, dict):
            place[name] = value
        else:
            setattr(job, field, value)
    return job


def read(etcd: Etcd, name: str) -> Job:
    """Read the job's keys, but not the past quorums behind them, which may be many."""
    keys = JobKeys(name)
    found, _ = etcd.range(keys.prefix, keys.timeline)
    return parse(name, {kv.key: kv.value for kv in found})


def names_of_jobs(etcd: Etcd) -> list[str]:
    """Return the names of the first few jobs; their keys can be many, so only the first of each is read."""
    from ftkit.etcd.client import prefix_end  # it takes its time

    names: list[str] = []
    start = ROOT
    with contextlib.suppress(EtcdAuthError):  # who may read one job only
        while len(names) < _FEW and (key := etcd.first_key(start, prefix_end(ROOT))):
            names.append(key.removeprefix(ROOT).partition("/")[0])
            start = prefix_end(JobKeys(names[-1]).prefix)
    return names
