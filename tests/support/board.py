"""A dashboard's board, with a simulation of the etcd keys that it watches."""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from ftkit.core.model import Policy, Quorum, QuorumMember, Record, Version
from ftkit.dashboard.board import Board, BoardView


class Key(NamedTuple):
    key: str
    value: bytes | None
    mod_revision: int = 1
    create_revision: int = 1


class Scene:
    """A board together with a simulation of the etcd keys that it watches."""

    def __init__(self, **limits: int) -> None:
        self.board = Board("j", Policy(**limits))  # type: ignore[arg-type]
        self.revision = 10
        self.at = 1000.0

    def list(self, values: dict[str, object], history: tuple[Key, ...] = ()) -> BoardView:
        keys = [self.key(name, value) for name, value in values.items()]
        self.board.listed(keys, history, self.at)
        return self.look()

    def put(self, name: str, value: object, created: int | None = None) -> BoardView:
        self.board.changed([self.key(name, value, created)], self.at)
        return self.look()

    def key(self, name: str, value: object, created: int | None = None) -> Key:
        self.revision += 1
        raw = None if value is None else value if isinstance(value, bytes) else msgspec.json.encode(value)
        return Key(f"/ftkit/j/{name}", raw, self.revision, self.revision if created is None else created)

    def look(self, later: float = 0.0) -> BoardView:
        self.at += later
        return self.board.view(self.at, self.at + 4000.0)


def record(name: str) -> Record:
    secret = {"key": "hunter2"}
    return Record(replica_id=name, incarnation="i", host="h", pid=7, transports=("h:1",), user_data=secret)


def entries(*names: str, behind: tuple[str, ...] = ()) -> tuple[QuorumMember, ...]:
    return tuple(QuorumMember(n, "i", Version(0, 0) if n in behind else Version(6, 50)) for n in names)


def running(*names: str, **more: object) -> dict[str, object]:
    quorum = Quorum(id=7, members=entries(*names), time=4900.0, reason="joined: t1")
    return {"epoch": quorum, **{f"members/{n}": record(n) for n in names}, **more}


def past(number: int, *names: str) -> Key:
    quorum = Quorum(id=number, members=entries(*names), time=4000.0 + number)
    return Key(f"/ftkit/j/timeline/{number:010d}", msgspec.json.encode(quorum))
