"""Tell the user when the launched groups begin to train, when they rejoin, and what they wait for.

This module does no I/O. It receives status messages from the groups' keepers (sidecar agents, see
`ftkit.keeper.status_pipe`) and process events, and returns lines for the user. Time is an argument.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from msgspec.structs import replace

from ftkit.core.durations import duration
from ftkit.core.events import SPARE
from ftkit.core.exits import Kind
from ftkit.core.goodput import Totals, describe
from ftkit.core.quorum import TOO_FEW
from ftkit.keeper.status_pipe import (
    Alone,
    EtcdProbe,
    Exiting,
    GroupWaits,
    KeeperMessage,
    Position,
    QuorumFormed,
    Remark,
    Saved,
    Trains,
)
from ftkit.launcher.outcome import KeeperView, ScriptStage
from ftkit.launcher.saving import Saving

REPORT_AFTER_S = 2.0
"""The seconds that a group must have been waiting before the user is told. Most waits are shorter."""
UNPORTED_S = 120.0
"""After how many seconds without a message from any group the launcher says how a script joins.

It cannot tell an unported script from one that is still importing or loading a model.
"""
_UNPORTED = (
    "no script has joined the job yet. The replicas train together once their scripts use ftkit.Manager or "
    "an adapter (docs/tutorial.md)"
)
_CONNECTING = "waiting for etcd at "
_CONNECTING_S = 10.0
"""What a keeper says until etcd has admitted it, and how long that may take on a busy machine."""
LEFT_S = 30.0
"""How many seconds a replica group may take to exit after it has left the job on request.

After that time, the launcher prints one warning. A thread of the script may be keeping the process alive.
"""
SETTLED_S = 0.5
"""The seconds that a group's reason for waiting must stay the same before the user is told.

The reason changes often while a group joins the job.
"""


@dataclass(slots=True)
class LaunchedGroup:
    """The status of one replica group across all of its restarts."""

    out_since: float
    """The time at which the replica group last stopped training.

    A group stops training when it exits or has to wait. For a group that has never trained, this is the time
    of its first start.
    """
    runs: bool = False
    view: KeeperView = field(default_factory=KeeperView)
    """What the keeper has said since the group's last start."""
    replaced: str = ""
    """The incarnation of an earlier start, whose keeper may still be sending messages."""
    trains: bool = False
    """Whether the group has committed a step since it last started or had to wait, and still runs."""
    missed: bool = False
    """Whether to notify the user when the group starts or resumes training."""
    step: int | None = None
    """The last known step, or None if the group has never trained."""
    unit: str = "step"
    was_in_quorum: bool = False
    """Whether the group has been in a quorum since its last start."""
    overdue_at: float = math.inf
    """The time at which to warn that the group's process is still running.

    The time is set when the group leaves the job on request. Otherwise the value is infinite.
    """
    blocked: tuple[int, float] | None = None
    """The group's step and the time at which it began to wait for its peers, if it has in this step."""
    why: str = ""
    why_since: float = 0.0
    reported: set[str] = field(default_factory=set)
    """The reasons for waiting that the user has already been told.

    They are remembered so that each is printed only once. The set is cleared when the group trains again.
    """


class StatusTracker:
    """A tracker that turns the status messages of the launched replica groups into lines for the user.

    For example, it reports that training has begun, or why a group is still waiting.
    """

    def __init__(self, job: str, names: Iterable[str], now: float) -> None:
        self._job = job
        self.groups = {name: LaunchedGroup(now) for name in names}
        """The status of each group by name. Callers must not modify it."""
        self._first_quorum = 0
        self._remarks: set[str] = set()
        self._quorum: QuorumFormed | None = None
        """The latest quorum."""
        self._survivors = ""
        """The line that says who trains on, if the latest quorum has lost members and has not trained yet."""
        self._totals: Totals | None = None
        """The job's productive and lost time, as most recently reported by an exiting replica group."""
        self._saving = Saving()
        self._etcd = ""
        """The current etcd error, or an empty string while etcd is usable."""

    def started(self, name: str, now: float) -> None:
        """Record that the group's processes were started."""
        group = self.groups[name]
        if not group.missed:  # A spare host may have waited for days before its first start.
            group.out_since = now
        group.runs = True
        group.why = ""
        group.why_since = now
        group.was_in_quorum = False
        group.overdue_at = math.inf
        group.replaced = group.view.incarnation or group.replaced
        group.view = KeeperView()

    def ended(self, name: str, now: float) -> None:
        """Record that a process of the group has exited, which means that the whole group will exit."""
        group = self.groups[name]
        if group.trains:
            group.out_since = now
        group.runs = group.trains = False
        group.missed = True

    def view(self, name: str) -> KeeperView:
        """Return what the group's keeper has said since the group's last start."""
        return replace(self.groups[name].view, unsaved=self.has_failed_to_save(name))

    def receive(self, message: KeeperMessage | EtcdProbe | Remark, now: float) -> list[str]:
        """Process one status message, and return the lines to print immediately."""
        if isinstance(message, Remark):
            is_new = message.text not in self._remarks
            self._remarks.add(message.text)
            return [message.text] if is_new else []
        if isinstance(message, EtcdProbe):
            before = self._etcd
            self._etcd = message.error
            if message.error == before:
                return []
            return [f"waiting for etcd: {message.error}" if message.error else "etcd answers now"]
        group = self.groups.get(message.group)
        if group is None:
            return []
        if not group.replaced or getattr(message, "incarnation", "") != group.replaced:
            group.view = _updated(group.view, message)
        if isinstance(message, Position):
            if group.blocked is None or group.blocked[0] != message.step:
                group.blocked = (message.step, now) if message.is_blocked else None
            return []
        if isinstance(message, Alone):
            return []
        if isinstance(message, Saved):
            self._saving.receive(message)
            return []
        if isinstance(message, QuorumFormed):
            group.why = ""
            group.was_in_quorum = True
            return self._formed(group, message)
        if isinstance(message, Trains):
            group.unit = message.unit
            return self._trains(message.group, group, message.step, now)
        if isinstance(message, Exiting):
            group.step = message.step or group.step
            known = [totals for totals in (self._totals, message.totals) if totals is not None]
            self._totals = max(known, key=lambda totals: totals.time, default=None)
            group.overdue_at = now + LEFT_S if group.view.asked else math.inf
            return []
        if group.trains:  # The pause has begun with the collective that failed, not with its failure.
            group.trains, group.out_since = False, now if group.blocked is None else group.blocked[1]
        if _kind(message.why) != _kind(group.why):
            group.why_since = now
        group.why = message.why
        return []

    def _formed(self, group: LaunchedGroup, message: QuorumFormed) -> list[str]:
        first = not self._first_quorum
        self._first_quorum = self._first_quorum or message.epoch
        if message.epoch > self._first_quorum and group.step is None:
            group.missed = True  # The group joins later than the first quorum.
        more = message.num_members - len(message.members)
        names = ", ".join(message.members) + (f" and {more} more" if more else "")
        before = self._quorum or message
        if message.epoch > before.epoch:
            has_lost = bool(self._survivors) or message.num_members < before.num_members
            verb = "continues" if message.num_members == 1 else "continue"
            self._survivors = f"{names} {verb} to train" if has_lost and not group.missed else ""
        self._quorum = max(before, message, key=lambda quorum: quorum.epoch)
        if not first:
            return []
        return [f"quorum {message.epoch} has formed, training begins: {names}"]

    def _trains(self, name: str, group: LaunchedGroup, step: int, now: float) -> list[str]:
        again = "" if group.step is None else " again"
        tell = group.missed or bool(group.reported and group.step is not None)
        known = max(other.step or 0 for other in self.groups.values())
        lost = group.missed and step < known and not any(g.trains for g in self.groups.values())
        group.trains = True
        group.missed = False
        group.step = step
        group.why = ""
        group.reported.clear()
        group.blocked = None
        self._saving.has_trained = True
        lines = [f"{name}: training{again} at {group.unit} {step}, after {duration(now - group.out_since)}"]
        if lost:  # After the other line, this one would read like a second failure.
            why = f"no remaining replica had the state of {group.unit} {known}: {self._saving.after_loss()}"
            lines.insert(0, why)
        survivors = self._survivors
        self._survivors = ""
        if tell:
            return lines
        return [f"{survivors} at {group.unit} {step}"] if survivors else []

    def tick(self, now: float) -> list[str]:
        """Return the lines that tell the user which groups are waiting, and why.

        Call this method periodically. Short waits are not reported, and each reason is reported only once per
        wait.
        """
        waiting: dict[str, list[str]] = {}
        lines = []
        for name, group in self.groups.items():
            if group.runs and now >= group.overdue_at:
                group.overdue_at = math.inf
                lines.append(
                    f"{name} has left the job, but has not exited: a thread of its script may still be "
                    "running"
                )
            if self._etcd or not group.runs or group.trains or (group.view.joined and not group.why):
                continue  # An etcd problem has already been reported.
            settled_s = _CONNECTING_S if group.why.startswith(_CONNECTING) else SETTLED_S
            if now < max(group.out_since + REPORT_AFTER_S, group.why_since + settled_s):
                continue
            if not group.view.joined and group.missed:
                continue  # The group was restarted, and the user already knows how long its startup takes.
            why = group.why or (
                f"waiting for the script to join job {self._job} (it may still be importing or building "
                "its model)"
            )
            is_silent = not any(other.view.joined for other in self.groups.values())
            if is_silent and group.reported and now >= group.out_since + UNPORTED_S:
                why = _UNPORTED
            if _kind(why) not in group.reported:
                group.reported.add(_kind(why))
                waiting.setdefault(why, []).append(name)
        return lines + [f"{', '.join(names)}: {why}" for why, names in waiting.items()]

    def are_too_few(self, names: Collection[str]) -> bool:
        """Return whether these groups are ready, and lack only as many replicas as the others would add."""
        reasons = {TOO_FEW.format(len(names), num) for num in range(len(names) + 1, len(self.groups) + 1)}
        return any(self.groups[name].runs and self.groups[name].why in reasons for name in names)

    def have_all_left(self) -> bool:
        """Return True if every replica group has left on request without completing training."""
        return all(group.view.asked and not group.view.finished for group in self.groups.values())

    def has_failed_to_save(self, name: str) -> bool:
        """Return True if the group exited at the job's latest step, and saving that step has failed.

        The result is False if no group has tried to save that step.
        """
        view = self.groups[name].view
        last = max(group.step or 0 for group in self.groups.values())
        return view.stage is ScriptStage.AFTER and view.position[1] == last and self._saving.has_failed(last)

    def can_save(self, name: str) -> bool:
        """Return whether a group has a checkpoint directory, and the latest save has not failed."""
        return bool(self.view(name).directory) and not self._saving.is_failing

    def is_saved(self, name: str) -> bool:
        """Return whether the job has not trained yet, or a checkpoint holds this group's last step."""
        step = self.view(name).position[1]
        return not (step and self._saving.has_trained) or self._saving.holds(step)

    def saved(self, *, is_complete: bool) -> list[str]:
        """Return the final messages that tell the user whether the last step was saved to a checkpoint."""
        last = max(self.groups.values(), key=lambda group: group.step or 0)
        return self._saving.at_end(last.step or 0, last.unit, is_complete=is_complete)

    def goodput(self) -> list[str]:
        """Return a message about the job's productive and lost time, if a group has reported these totals."""
        return [] if self._totals is None else [describe(self._totals.goodput())]

    def at_end(self) -> str:
        """Describe how far training had progressed, for the launcher's final message."""
        trained = [group for group in self.groups.values() if group.step is not None]
        if trained:
            last = max(trained, key=lambda group: (group.step, group.view.stage is ScriptStage.AFTER))
            return f"at {last.unit} {last.step}" + (
                "" if last.view.stage is ScriptStage.AFTER else " or later"
            )
        joined = any(group.view.joined for group in self.groups.values())
        return "before any step was trained" if joined else f"before any replica had joined job {self._job}"


def _updated(view: KeeperView, message: KeeperMessage) -> KeeperView:
    """Return what is known about a start after one more message of its keeper."""
    if isinstance(message, Alone):
        return replace(view, stage=ScriptStage.IN_JOB)
    view = replace(view, joined=True)
    training, step = view.position
    match message:
        case Position():
            if view.stage is ScriptStage.AFTER:  # The script has begun another training.
                view = KeeperView(joined=True, trained=view.trained)
            position = message.training, message.step
            return replace(
                view, incarnation=message.incarnation, position=position, directory=message.directory
            )
        case _ if view.stage is ScriptStage.AFTER:
            return view
        case GroupWaits():
            stage = ScriptStage.IN_JOB if message.why or view.trained else ScriptStage.SETUP
            was_refused = not (message.why or view.incarnation)
            return replace(
                view, stage=stage, was_spare=message.why.startswith(SPARE), was_refused=was_refused
            )
        case QuorumFormed():
            stage = ScriptStage.IN_JOB if view.trained else ScriptStage.SETUP
            return replace(
                view, stage=stage, incarnation=message.incarnation, has_peers=message.num_members > 1
            )
        case Trains():
            return replace(view, stage=ScriptStage.IN_JOB, trained=True, position=(training, message.step))
        case Exiting():
            return replace(
                view,
                stage=ScriptStage.AFTER,
                position=(training, message.step or step),
                directory=message.directory or view.directory,
                asked=message.asked,
                finished=message.finished,
                repeats=message.repeats,
                failure=message.failure
                if message.failure and message.failure.kind is not Kind.LEFT
                else None,
            )
    return view


def _kind(why: str) -> str:
    """Return a waiting message without its numbers, so that repeated messages can be recognized.

    For example, two messages that differ only in a duration are equal afterwards, and only one is printed.
    """
    return re.sub(r"[\d.]+", "", why)
