"""The messages between a replica group's ranks and their keeper (the group's sidecar process).

Group rank 0 starts the keeper and writes one `StartRequest` to its standard input. The keeper answers with
one `StartReply` on its standard output. After that, each rank has a connection (`transport.net`) on which
both sides send the messages below as JSON, tagged by type. Most messages are events and effects of the
protocol state machine (`ftkit.core.events`).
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
    """A keeper's startup configuration. It is sent on standard input because it contains secrets."""

    settings: Settings
    incarnation: str
    secret: str = dataclasses.field(repr=False)
    """The shared secret with which the ranks and the keeper authenticate each other (`transport.net`)."""
    port: int = 0
    """The port to listen on, or 0 for any free port."""
    progress_file: str = ""
    """The path of the shared memory in which the ranks record their progress, or "" if there is none."""
    parent: int
    """The pid of the trainer that started the keeper."""
    launch: tuple[str, str] = ("", "")
    """The status pipe of `ftkit launch`, and the launcher's name for this group (see `news.py`)."""
    takeover: bool = False
    """Whether this keeper replaces a dead one, in which case the group is already a member."""


class StartReply(msgspec.Struct, frozen=True, omit_defaults=True):
    """The port on which the keeper listens, or the error that prevented it from starting."""

    port: int = 0
    error: str = ""
    kind: str = ""
    """The name of the error's class in `ftkit.errors`."""


class Hello(msgspec.Struct, frozen=True, kw_only=True, tag="hello"):
    """A rank's first message to its keeper. The group joins the job once all of its ranks have sent it."""

    rank: int
    pid: int
    pids: str = ""
    """The pid namespace in which `pid` is valid (see `pid_space`)."""
    host: str
    transport: str
    """The address of this rank's state transfer server."""
    rendezvous: str = ""
    """The host:port of the rendezvous store (rank 0 only)."""
    fingerprint: str = ""
    layout: tuple[str, ...] = ()
    """One `name shape dtype` line per model tensor (rank 0 only), used to explain a mismatch."""
    cut: str = ""
    """A digest of this rank's sharding layout, or "" if all groups must shard the model identically."""
    user_data: dict[str, str] = {}
    trains_locally: bool = False
    """Whether the group uses LocalSGD or DiLoCo, so that each manager step is a synchronization round."""
    running: Quorum | None = None
    """The last quorum that the previous keeper offered to the rank."""
    run: Run = Run()
    may_be_left_out: bool = False
    """Whether the script can skip this training run if its peers are already in a later one."""
    planned_replicas: int = 0
    """The size of the job that an earlier keeper has reported to the rank, or 0."""


class Size(msgspec.Struct, frozen=True, tag="size"):
    """A message with the planned number of replicas.

    A rank sends the number that it was configured with. The keeper answers with the number that the job has
    agreed on. This exchange uses a separate connection, because the rank may need the number before the rank
    can send `Hello`.
    """

    replicas: int


class Welcome(msgspec.Struct, frozen=True, kw_only=True, tag="welcome"):
    """The keeper's notice to a rank that the group has become a member of the job."""

    job_token: str
    """The secret shared by the job's members, which authenticates state transfers."""
    progress_file: str = ""
    """The path of the shared progress memory, or "" if the rank is on another host."""


class Heartbeat(msgspec.Struct, frozen=True, kw_only=True, tag="heartbeat"):
    """The keeper's message to each rank, twice a second. A keeper that is silent for seconds is replaced."""

    etcd_age_s: float | None
    """The age in seconds of the keeper's view of etcd, or None if it never had a current view.

    The rank stops committing steps when the age exceeds `outage_grace` (I3).
    """


class Refused(msgspec.Struct, frozen=True, kw_only=True, tag="refused"):
    """The keeper's notice that the group cannot take part in the job; `error` names the exception class."""

    error: str
    message: str
    user_data: dict[str, str] = {}
    """The user data of a member that is already in a later training run, if the error is `Overtaken`."""


class Gone(msgspec.Struct, frozen=True, kw_only=True, tag="gone"):
    """The keeper's notice to a rank that the group's exit is recorded in etcd and the keeper is exiting."""


class PrintStacks(msgspec.Struct, frozen=True, tag="print_stacks"):
    """The keeper's request to a rank to print the stacks of all its threads, because its group hangs."""


ToKeeper: TypeAlias = Hello | Size | RankEvent
ToRank: TypeAlias = Welcome | RankEffect | Heartbeat | Refused | Gone | PrintStacks
