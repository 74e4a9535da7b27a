"""What a trainer's ranks and their keeper say to each other.

Group rank 0 starts the keeper and writes one `StartRequest` to its standard input; the keeper answers with
one `StartReply` on its standard output. From then on each rank has a connection (`transport.net`) on which
both send the messages below as JSON, tagged by type. Most are the core's own events and effects
(`ftkit.core.events`).
"""

from __future__ import annotations

import dataclasses
from typing import TypeAlias

import msgspec

from ftkit.config import Settings
from ftkit.core.events import RankEffect, RankEvent
from ftkit.core.model import Quorum, Run


@dataclasses.dataclass(frozen=True, kw_only=True)
class StartRequest:
    """Everything a keeper needs to know. On standard input, not as arguments: it holds secrets."""

    settings: Settings
    incarnation: str
    secret: str = dataclasses.field(repr=False)
    """The ranks and the keeper prove to each other that they know it (`transport.net`)."""
    port: int = 0
    """Where to listen; 0: any free port."""
    progress_file: str = ""
    """Path of the shared memory in which the ranks note their progress; empty: there is none."""
    parent: int
    """Pid of the trainer that started the keeper."""
    launch: tuple[str, str] = ("", "")
    """The pipe that `ftkit launch` reads news from, and its name for this group (`news.py`)."""
    takeover: bool = False
    """The group's last keeper has died: its ranks are members already, and connect again."""


class StartReply(msgspec.Struct, frozen=True, omit_defaults=True):
    """The port on which the keeper listens, or why it has ended."""

    port: int = 0
    error: str = ""
    kind: str = ""
    """Name of the error's class in `ftkit.errors`."""


class Hello(msgspec.Struct, frozen=True, kw_only=True, tag="hello"):
    """Rank to keeper, first: who I am. The group joins the job when all its ranks have said it."""

    rank: int
    pid: int
    pids: str = ""
    """Among which processes its pid is counted; see `pid_space`."""
    host: str
    transport: str
    """Address of this rank's transport."""
    rendezvous: str = ""
    """host:port of the rendezvous store (rank 0 only)."""
    fingerprint: str = ""
    layout: tuple[str, ...] = ()
    """`name shape dtype` per tensor of the model (rank 0 only), so that a difference can be named."""
    cut: str = ""
    """Digest of this rank's part of the model; empty where all groups must divide it alike."""
    user_data: dict[str, str] = {}
    trains_locally: bool = False
    """Whether the manager's steps are rounds of local training."""
    running: Quorum | None = None
    """The last quorum that the keeper before this one offered to the rank."""
    run: Run = Run()
    may_be_left_out: bool = False
    """Whether the script can leave this training out, where the others are in a later one."""
    planned_replicas: int = 0
    """The size of the job that an earlier keeper has reported to the rank, or 0."""


class Size(msgspec.Struct, frozen=True, tag="size"):
    """The planned size of the job. A rank sends its own value, and the keeper answers with the job's value.

    The rank uses a separate connection for this, because it may ask before it can say `Hello`.
    """

    replicas: int


class Welcome(msgspec.Struct, frozen=True, kw_only=True, tag="welcome"):
    """Keeper to rank: the group is a member of the job."""

    job_token: str
    """Secret shared by the job's members; authenticates the transports."""
    progress_file: str = ""
    """As in `StartRequest`; empty on another host."""


class Heartbeat(msgspec.Struct, frozen=True, kw_only=True, tag="heartbeat"):
    """Keeper to rank, twice a second. A rank replaces a keeper that sends none for some seconds."""

    etcd_age_s: float | None
    """Seconds for which etcd's state has been unknown to the keeper; None: it never was known.

    After `outage_grace` the rank stops committing (I3).
    """


class Refused(msgspec.Struct, frozen=True, kw_only=True, tag="refused"):
    """Keeper to rank: the group cannot take part; `error` is the name of a class in `ftkit.errors`."""

    error: str
    message: str
    user_data: dict[str, str] = {}
    """Of a member that has overtaken this one."""


class Gone(msgspec.Struct, frozen=True, kw_only=True, tag="gone"):
    """Keeper to rank: etcd has the group's goodbye; the keeper ends."""


ToKeeper: TypeAlias = Hello | Size | RankEvent
ToRank: TypeAlias = Welcome | RankEffect | Heartbeat | Refused | Gone
