"""Builders for synthetic journal lines, which are the input of the tests of pure functions."""

from __future__ import annotations

from ftkit.lab.journal import DataPlace, Line


def start(replica: str, at: float, *, pid: int = 1, training: int = 100) -> Line:
    return Line(type="start", replica=replica, monotonic=at, pid=pid, training=training)


def step(
    replica: str,
    at: float,
    quorum_id: int,
    number: int,
    members: str,
    *,
    committed: bool = True,
    pid: int = 1,
) -> Line:
    """Return a step line. Each letter of `members` is a replica, so "ab" means replicas a and b."""
    return Line(
        type="step",
        replica=replica,
        monotonic=at,
        pid=pid,
        epoch=quorum_id,
        step=number,
        committed=committed,
        members=tuple(members),
        loss=5.0 / number,
    )


def event(
    replica: str, at: float, kind: str, quorum_id: int, *, bytes: int = 0, seconds: float = 0.0
) -> Line:
    return Line(
        type="event",
        replica=replica,
        monotonic=at,
        pid=1,
        kind=kind,
        epoch=quorum_id,
        bytes=bytes,
        seconds=seconds,
    )


def draw(replica: str, at: float, quorum_id: int, number: int, samples: list[int]) -> Line:
    return Line(
        type="draw",
        replica=replica,
        monotonic=at,
        pid=1,
        epoch=quorum_id,
        step=number,
        samples=tuple(samples),
    )


def digest(replica: str, version: str, sha256: str) -> Line:
    return Line(type="hash", replica=replica, pid=1, version=version, sha256=sha256)


def end(
    replica: str,
    at: float,
    version: str,
    position: int,
    *,
    holes: tuple[tuple[int, int], ...] = (),
    pid: int = 1,
) -> Line:
    place = DataPlace(position=position, holes=holes, length=100)
    return Line(type="end", replica=replica, monotonic=at, pid=pid, version=version, sha256="0", data=place)


def together(letters: str, quorum_id: int, numbers: range, begin: float, pace: float = 0.1) -> list[Line]:
    """Return steps that replicas commit together, one every `pace` seconds, starting at `begin`."""
    return [step(r, begin + pace * i, quorum_id, n, letters) for i, n in enumerate(numbers) for r in letters]
