"""The messages between a replica group's ranks and their keeper.

Group rank 0 starts the keeper and writes one `StartRequest` to its standard input. The keeper answers with
one `StartReply` on its standard output. After that, each rank has a connection (`transport.net`) on which
both sides send the messages below as JSON, tagged by type. Most messages are events and effects of the
protocol state machine (`ftkit.core.events`).
"""

from __future__ import annotations

import dataclasses
from typing import Any, TypeAlias

import msgspec

from ftkit.config import Settings
from ftkit.core.course import Course
from ftkit.core.ending import PeerDuty
from ftkit.core.events import RankEffect, RankEvent
from ftkit.core.experiment import Experiment
from ftkit.core.goodput import Totals
from ftkit.core.model import Quorum, QuorumMember, Run, Version
from ftkit.core.snapshots import NewestSnapshot
from ftkit.core.stragglers import Straggler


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
    """Where to send status messages for `ftkit launch` (see `status_pipe.py`).

    The first item is the path of the launcher's pipe. The second is the launcher's name for this group.
    """
    takeover: bool = False
    """Whether this keeper replaces a dead one, in which case the group is already a member."""
    fsspec_conf: dict[str, Any] = dataclasses.field(default_factory=dict, repr=False)
    """The script's options for each protocol of fsspec, with which the keeper opens `checkpoint_dir`."""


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
    """The address at which other replicas can download this rank's training state."""
    rendezvous: str = ""
    """The host:port of the rendezvous store (rank 0 only)."""
    fingerprint: str = ""
    layout: tuple[str, ...] = ()
    """A description of the model, with one `name shape dtype` line per tensor. Only rank 0 sends it.

    If the model differs from the job's, these lines let the error message name the tensor.
    """
    sharding: str = ""
    """A hash of which slices of the model this rank holds.

    It is "" if all replica groups must shard the model in the same way.
    """
    user_data: dict[str, str] = {}
    trains_locally: bool = False
    """Whether the group uses LocalSGD or DiLoCo.

    The replicas then synchronize only after several optimizer steps. `Manager` counts each synchronization as
    one step.
    """
    has_copies: bool = False
    """Whether the group's ranks hold copies of the model, and so also wait for each other in all-reduces."""
    running: Quorum | None = None
    """The quorum that the rank is in or is about to enter.

    A replacement keeper learns from this field what the previous keeper told the rank.
    """
    run: Run = Run()
    release: str = ""
    experiment: Experiment | None = None
    """What the replica has been asked to train. Only rank 0 sends it, and only before it has joined."""
    may_skip_training: bool = False
    """Whether the script can skip its current training if the other replicas have already finished it.

    A script may run several trainings one after another. A restarted group may find that the others have
    moved on to a later one.
    """
    planned_replicas: int = 0
    """The planned number of replicas, if the rank has already received it from a keeper, and otherwise 0.

    A replacement keeper takes the number from here.
    """
    protocol: int = msgspec.field(default=0, name="schema")
    """The protocol version of the rank. A replacement keeper may be of a release that was installed later."""


NAME_WILL_BE_FREE = "waiting for the exit of its predecessor"
"""The start of the reason for which a group may wait longer than `timeout` to join."""


class HasNotice(msgspec.Struct, frozen=True, tag="has_notice"):
    """A rank's message that a signal has asked it to leave. It may train on until its deadline."""


class Moved(msgspec.Struct, frozen=True, kw_only=True, tag="moved"):
    """A rank's notice that its host has a new network address.

    The fields replace the addresses that the rank sent in its `Hello` message.
    """

    transport: str
    rendezvous: str


class AskSetup(msgspec.Struct, frozen=True, tag="ask_setup"):
    """A rank's question whether its script may continue its setup. It uses a separate connection."""

    rank: int
    barriers: int
    """How many barriers the rank has reached."""
    planned_replicas: int
    run: Run
    broadcast: int = 0
    """The number of the broadcast whose value the rank asks for, counted from 1, or 0."""
    value: bytes = b""
    """That value, if the script runs as the writer."""


class SetupStatus(msgspec.Struct, frozen=True, tag="setup_status"):
    """The answer to `AskSetup`."""

    waits_for: str = ""
    """What the script must still wait for, or "" if it may continue."""
    writes: bool = False
    is_late: bool = False
    """Whether the job had finished its setup when this group first asked."""
    value: bytes = b""
    """The value of the broadcast, or b"" if no replica has it or will send it."""


class Size(msgspec.Struct, frozen=True, tag="size"):
    """A message with the planned number of replicas.

    A rank sends the number that it was configured with. The keeper answers with the number that the job has
    agreed on. This exchange uses a separate connection, because the rank may need the number before the rank
    can send `Hello`.
    """

    replicas: int


class Timings(msgspec.Struct, frozen=True, tag="timings"):
    """Rank 0's report of its cumulative step times. It is sent at most a few times per second."""

    committed: int
    """The number of committed steps, or of rounds with local training."""
    committed_at: float
    """The monotonic time of the last commit."""
    steps: int
    """The number of optimizer steps that `seconds` covers."""
    seconds: tuple[float, float, float, float]
    """The time spent on loading data, computing, waiting for peers and recovering."""
    straggler: Straggler | None
    """How slow this group is, if it is a straggler."""
    totals: Totals | None
    """The job's counters of productive and lost time, or None if the rank does not know them."""
    bad_gradients: int = 0
    """See `Stats.bad_gradients`."""
    course: Course | None = None


class Stored(msgspec.Struct, frozen=True, tag="stored"):
    """The keeper's message with the job's counters of productive and lost time, as read from etcd.

    `run` identifies the execution of the job to which the receiving replica group belongs.
    """

    totals: Totals
    run: str


JOB_TOKEN = b"job token"
"""The context with which `Welcome.job_token` is sealed."""


class Welcome(msgspec.Struct, frozen=True, kw_only=True, tag="welcome"):
    """The keeper's notice to a rank that its replica group has joined the job."""

    job_token: str
    """The secret shared by the job's members, which authenticates state transfers.

    A rank may be on another host, so the keeper seals the token with its own secret. `KeeperClient` opens it.
    """
    progress_file: str = ""
    """The path of the shared memory in which the rank records its progress, or "" on another host."""


class Heartbeat(msgspec.Struct, frozen=True, kw_only=True, tag="heartbeat"):
    """A sign of life that the keeper sends to each rank twice a second.

    If rank 0 hears nothing for several seconds, it starts a new keeper.
    """

    etcd_age_s: float | None
    """The seconds since the keeper last knew that its copy of the etcd keys was up to date.

    The value is None if the copy has never been up to date. The rank stops committing steps when the value
    exceeds `outage_grace`, which prevents a split brain (invariant I3).
    """


class Refused(msgspec.Struct, frozen=True, kw_only=True, tag="refused"):
    """The keeper's notice that the group cannot take part in the job; `error` names the exception class."""

    error: str
    message: str
    user_data: dict[str, str] = {}
    """The `user_data` of a replica group that has already moved on to a later training of the script.

    It is set only if the error is `Overtaken`.
    """
    owed_step: int | None = None
    """With `Overtaken`, the last step of the skipped training, if this replica has yet to save its result."""


class Gone(msgspec.Struct, frozen=True, kw_only=True, tag="gone"):
    """The keeper's last message to a rank, which confirms that the group's exit is recorded in etcd."""


class WhoRemains(msgspec.Struct, frozen=True, tag="who_remains"):
    """A rank's request to find out which replicas are still in the job.

    `members` lists the replicas to check. They are members of the quorum `quorum_id`.
    """

    number: int
    quorum_id: int
    members: tuple[QuorumMember, ...] = msgspec.field(name="seats")  # the name in released versions


class Remaining(msgspec.Struct, frozen=True, tag="remaining"):
    """The keeper's reply to a `WhoRemains` request, with the names of the replicas that are still in the job.

    `number` identifies the request. `etcd_age_s` is the age in seconds of the etcd data behind the reply.
    """

    number: int
    names: tuple[str, ...]
    etcd_age_s: float
    checkpoint: CheckpointReport | None = None
    """The job's newest checkpoint according to etcd, unless the job has finished since."""
    registered: tuple[str, ...] = ()
    """All replicas that are registered in the job, if the request has listed no members."""


class CheckpointReport(msgspec.Struct, frozen=True, kw_only=True, tag="checkpoint"):
    """A rank's report of the newest checkpoint, or of the error with which a checkpoint has failed."""

    step: int | None = None
    """The step of the newest checkpoint. It is None after an error, and if the directory is empty."""
    time: float = 0.0
    error: str = ""
    directory: str = ""
    non_finite: bool = False
    """Whether the state in the newest checkpoint is not finite."""
    token: int = 0
    """The token of the job's lock on the directory."""
    interval_s: float | None = None
    """The interval that `checkpoint_interval="auto"` has chosen, or None without that setting."""
    failed_step: int | None = None
    """The step whose checkpoint has failed with `error`."""
    publishes: bool = False
    """Whether this group's keeper must record the checkpoint in etcd, on behalf of the whole job."""
    outage: str | None = None
    """Why the directory does not work between checkpoints, or "" once it works again.

    A report with this field says nothing about a checkpoint.
    """


class AskSources(msgspec.Struct, frozen=True, tag="ask_sources"):
    """A new rank's request for a list of replicas from which it can copy the state.

    The rank downloads the copy before it joins the training.
    """


class LiveSource(msgspec.Struct, frozen=True):
    """A running replica from which a new rank can download tensors.

    `address` belongs to the matching rank of that replica. For example, a new rank 2 gets the address of the
    source's rank 2.
    """

    replica_id: str
    address: str
    shards_alike: bool


class Sources(msgspec.Struct, frozen=True, tag="sources"):
    """The keeper's reply to `AskSources`: the replicas to download tensors from, with the best one first."""

    quorum_id: int
    sources: tuple[LiveSource, ...]
    follows_hang: bool = False
    """Whether the last exit of any replica was a hang. etcd keeps an exit for one to two hours."""


class AskRenewal(msgspec.Struct, frozen=True, tag="ask_renewal"):
    """A new rank's request for the job's last `Renewal`."""


class Renewal(msgspec.Struct, frozen=True, kw_only=True, tag="renewal"):
    """A rank's report that it has renewed the job's lock on the checkpoint directory.

    The keeper stores it in etcd, and sends it in reply to `AskRenewal`.
    """

    token: int = 0
    """The lock's token, or 0 if no job holds a lock."""
    time: float = 0.0
    host: str = ""
    directory: str = ""
    """The checkpoint directory, without credentials."""
    training: int = 0
    """The index of the script's training that uses the directory."""


class Note(msgspec.Struct, frozen=True, tag="note"):
    """A rank's entry for the job's event log. The kind `error` has the last line of the rank's traceback."""

    time: float
    kind: str
    text: str
    step: int
    replica: str = ""


class AskStay(msgspec.Struct, frozen=True, tag="ask_stay"):
    """A rank's message that it has finished training, and keeps its state until `writer` has left the job."""

    version: Version
    trains_since: int
    writer: QuorumMember
    quorum_id: int


class StayOver(msgspec.Struct, frozen=True, tag="stay_over"):
    """The answer to `AskStay`, which says how the wait has ended."""

    outcome: PeerDuty


_AboutCheckpoints: TypeAlias = NewestSnapshot | CheckpointReport | AskRenewal | Renewal
ToKeeper: TypeAlias = (
    Hello
    | AskSetup
    | AskSources
    | AskStay
    | HasNotice
    | Moved
    | Note
    | Size
    | Timings
    | WhoRemains
    | _AboutCheckpoints
    | RankEvent
)
ToRank: TypeAlias = (
    Welcome | Sources | Stored | RankEffect | Heartbeat | Remaining | Renewal | Refused | Gone | StayOver
)
