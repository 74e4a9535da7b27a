"""Say how the launched groups stand in the job: what they wait for, when training begins, when one is back.

Pure: it absorbs what their keepers tell (`ftkit.keeper.news`) and what becomes of their processes, and
returns lines for the user. Time is an argument.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from dataclasses import dataclass, field

from ftkit.keeper.news import Ends, EtcdAnswers, Formed, News, Trains

PATIENCE_S = 2.0
"""A wait is told when it has lasted so long; most are over before."""
LEFT_S = 30.0
"""Who was asked to leave should have ended so long after it has left; else it is told, once."""
SETTLED_S = 0.5
"""And when its reason has stood for so long: one follows the other while a group joins."""


@dataclass(slots=True)
class _Group:
    """One replica group, over all its incarnations."""

    out_since: float
    """Since when it has not trained: its first start, its end, or the beginning of a wait."""
    runs: bool = False
    joined: bool = False
    """Whether its keeper has told anything since the last start."""
    trains: bool = False
    missed: bool = False
    """Whether the user is to hear of it when it trains (again)."""
    step: int | None = None
    """The last one that is known; None: it has never trained."""
    unit: str = "step"
    end: Ends | None = None
    """What it has told at its end, since its last start; before that, only with which step it began."""
    was_in_quorum: bool = False
    """Since its last start."""
    overdue_at: float = math.inf
    """When to say that it has left because it was asked to, and its process has not ended."""
    why: str = ""
    why_since: float = 0.0
    told: set[str] = field(default_factory=set)
    """Reasons for the present wait that the user has heard."""


class Standing:
    """How the groups of one launch stand."""

    def __init__(self, job: str, names: Iterable[str], now: float) -> None:
        self._job = job
        self._groups = {name: _Group(now) for name in names}
        self._first_quorum = 0
        self._etcd = ""
        """Why etcd cannot be used, until it can."""

    def started(self, name: str, now: float) -> None:
        """The group's processes were started."""
        group = self._groups[name]
        group.runs, group.joined, group.why, group.why_since = True, False, "", now
        group.end, group.was_in_quorum, group.overdue_at = None, False, math.inf

    def ended(self, name: str, now: float) -> None:
        """A process of the group has ended, and so the group will."""
        group = self._groups[name]
        if group.trains:
            group.out_since = now
        group.runs = group.trains = False
        group.missed = True

    def has_joined(self, name: str) -> bool:
        """Say whether the group's keeper has told anything since its last start."""
        return self._groups[name].joined

    def was_asked(self, name: str) -> bool:
        """Say whether the group has trained since its last start, and left because it was asked to."""
        group = self._groups[name]
        return group.was_in_quorum and group.end is not None and group.end.asked

    def has_trained(self, name: str) -> bool:
        """Say whether it has trained then, and left of its own accord."""
        return self._groups[name].was_in_quorum and not self.was_asked(name)

    def has_finished(self, name: str) -> bool:
        """Say whether it has told then that training has come to its own end."""
        end = self._groups[name].end
        return end is not None and end.finished

    def finished(self, name: str) -> list[str]:
        """The group has ended by itself, without a failure."""
        never = not self.has_joined(name)
        return [f"{name}: its script ended without joining job {self._job}"] if never else []

    def hear(self, news: News, now: float) -> list[str]:
        """Take one piece of news, and return what the user should know at once."""
        if isinstance(news, EtcdAnswers):
            before, self._etcd = self._etcd, news.trouble
            if news.trouble == before:
                return []
            return [f"waiting for etcd: {news.trouble}" if news.trouble else "etcd answers now"]
        group = self._groups.get(news.group)
        if group is None:
            return []
        group.joined = True
        if isinstance(news, Formed):
            group.why, group.was_in_quorum = "", True
            return self._formed(group, news)
        if isinstance(news, Trains):
            group.unit = news.unit
            return self._trains(news.group, group, news.step, now)
        if isinstance(news, Ends):
            group.step, group.end = news.step or group.step, news
            group.overdue_at = now + LEFT_S if news.asked else math.inf
            return []
        if group.trains:
            group.trains, group.out_since = False, now
        if _kind(news.why) != _kind(group.why):
            group.why_since = now
        group.why = news.why
        return []

    def _formed(self, group: _Group, news: Formed) -> list[str]:
        first = not self._first_quorum
        self._first_quorum = self._first_quorum or news.epoch
        if news.epoch > self._first_quorum and group.step is None:
            group.missed = True  # it comes later than the others
        if not first:
            return []
        more = news.num_members - len(news.members)
        names = ", ".join(news.members) + (f" and {more} more" if more else "")
        return [f"quorum {news.epoch} has formed, training begins: {names}"]

    def _trains(self, name: str, group: _Group, step: int, now: float) -> list[str]:
        again = "" if group.step is None else " again"
        tell = group.missed or bool(group.told and group.step is not None)
        known = max(other.step or 0 for other in self._groups.values())
        lost = group.missed and step < known and not any(g.trains for g in self._groups.values())
        group.trains, group.missed, group.step, group.why = True, False, step, ""
        group.told.clear()
        lines = [f"{name}: training{again} at {group.unit} {step}, after {_duration(now - group.out_since)}"]
        if lost:
            lines.append(
                f"no group was left that had the state of {group.unit} {known}: a script that loads its "
                "newest checkpoint goes on from there, any other one begins anew"
            )
        return lines if tell else []

    def tick(self, now: float) -> list[str]:
        """Return what the groups have been waiting for, if they have for a while, and it was not told."""
        waiting: dict[str, list[str]] = {}
        lines = []
        for name, group in self._groups.items():
            if group.runs and now >= group.overdue_at:
                group.overdue_at = math.inf
                lines.append(f"{name} has left the job, but not ended: a thread of its script may still run")
            if self._etcd or not group.runs or group.trains or (group.joined and not group.why):
                continue  # of etcd the user has heard already
            if now < max(group.out_since + PATIENCE_S, group.why_since + SETTLED_S):
                continue
            if not group.joined and group.missed:
                continue  # it was started again: how long that takes is known by now
            why = (
                group.why
                or f"waiting for the script to join job {self._job} (it has yet to import and build)"
            )
            if _kind(why) not in group.told:
                group.told.add(_kind(why))
                waiting.setdefault(why, []).append(name)
        return lines + [f"{', '.join(names)}: {why}" for why, names in waiting.items()]

    def at_end(self) -> str:
        """Say how far the groups had come."""
        trained = [group for group in self._groups.values() if group.step is not None]
        if trained:
            last = max(trained, key=lambda group: (group.step, group.end is not None))
            return f"at {last.unit} {last.step}" + ("" if last.end is not None else " or later")
        joined = any(group.joined for group in self._groups.values())
        return "before any step was trained" if joined else f"before any group had joined job {self._job}"


def _kind(why: str) -> str:
    """Return a reason without its numbers, which change as time passes."""
    return re.sub(r"[\d.]+", "", why)


def _duration(seconds: float) -> str:
    if seconds < 10:
        return f"{seconds:.1f} s"
    return f"{seconds:.0f} s" if seconds < 600 else f"{seconds / 60:.0f} min"
