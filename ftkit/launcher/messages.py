"""The messages between the nodes of a replica group, and the effects of a node's state machine."""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple, TypeAlias

import msgspec

from ftkit.launcher.outcome import StartOutcome
from ftkit.launcher.restarts import NodeHost, RestartHistory
from ftkit.telemetry.event_log import Event

VERSION = 2
"""The version of the messages. Nodes with different versions refuse each other."""


class NodeHello(msgspec.Struct, frozen=True, tag="hello"):
    """The first message that a node sends to node 0, whose `flags` must be the same."""

    flags: str
    host: NodeHost
    history: RestartHistory


class Start(msgspec.Struct, frozen=True, tag="start"):
    """Node 0's message that all nodes have connected. `port` is the port on which the ranks rendezvous."""

    port: int
    hosts: tuple[NodeHost, ...]
    history: RestartHistory
    replica_id: str = ""
    """The group's name on node 0. It holds on all nodes, of which some may lack a scheduler's variables."""
    run_id: str = ""


class NodeReport(msgspec.Struct, frozen=True, tag="report"):
    """What a node knows about the current start. With restarts in place, it is also the heartbeat."""

    outcome: StartOutcome
    is_last: bool = False
    """Whether the sender's ranks have exited. Node 0 waits for the other nodes before it says so."""


class NodeLost(msgspec.Struct, frozen=True, tag="lost"):
    """The notice that the connection to a node has closed, or could not be opened."""

    why: str
    is_refused: bool = False
    """Whether node 0 has answered, but belongs to another group."""


class Stranger(msgspec.Struct, frozen=True, tag="stranger"):
    """The notice on node 0 that it has refused a node, which may belong to another job."""

    why: str


class NodeExit(msgspec.Struct, frozen=True, tag="exit"):
    """The end of a node's life. Node 0 sends it to the nodes with which it cannot start."""

    code: int
    why: str
    is_replaced: bool = False
    """Whether the group may continue, once another host has taken this node's place."""
    ends_host: bool = False
    """Whether the command's other replica groups must leave too."""


Message: TypeAlias = NodeHello | Start | NodeReport | NodeLost | Stranger | NodeExit


class Send(NamedTuple):
    """The effect of sending a message to one connected node, or by default to all."""

    message: Message
    node: int | None = None


class Ended(NamedTuple):
    """The notice that a start has ended, and that this node has reaped its ranks."""

    outcome: StartOutcome


class NodeAction(Enum):
    """An effect without arguments."""

    CONNECT = auto()
    """Listen as node 0, or connect to node 0."""
    DISCONNECT = auto()
    SPAWN = auto()
    TERMINATE = auto()
    """Send SIGTERM to the ranks that are still running."""
    KILL = auto()


Effect: TypeAlias = NodeAction | Send | Ended | NodeExit | Event | str
"""A string is for the user. An `Event` is for the event log, and has the machine's monotonic time."""
