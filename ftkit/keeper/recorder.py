"""Decide what a keeper writes to the job's event log, from which `ftkit report` tells what has happened.

Each keeper records the troubles and the exit of its own group. The first two members of a quorum also record
the quorum and their peers' exits, because a keeper may die before it has written. A group that is lost with
its keeper leaves no event, and `dashboard/account.py` infers its loss from the quorums.

Every event goes to etcd, where the dashboard finds it, and to `checkpoint_dir` if the job has one. Each of
the two has its own thread, so neither delays the other or the keeper.
"""

from __future__ import annotations

import copy
import socket
import time
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any

import msgspec

from ftkit.checkpoint import OWNER
from ftkit.config import Settings
from ftkit.config.scrub import scrub
from ftkit.core import events as ev
from ftkit.core.exits import Failure, Kind
from ftkit.core.goodput import Totals
from ftkit.core.model import FRESH, Departed, Quorum
from ftkit.core.seen import Seen
from ftkit.errors import FtkitError, StorageError
from ftkit.etcd.folder import EtcdFolder
from ftkit.keeper import messages as msg
from ftkit.telemetry.clock import STEP_S, own_boot
from ftkit.telemetry.event_log import DIRECTORY_BYTES, ETCD_BYTES, ID_LENGTH, Event, LogWriter, read
from transport.threads import start_daemon

if TYPE_CHECKING:
    from ftkit.checkpoint.storage import Storage

_STOOD_STILL_S = 1.5
"""The gap between two calls of `look` from which the keeper counts as suspended. The usual gap is 0.5 s."""
_CALM_S = 1.0
"""How long no symptom must appear before a trouble is over. One fault often has several symptoms."""
_DISRUPTIONS = ("failures", "joins", "quorum")
_NOTABLE_S = 0.1
_LAST_WRITE_S = 3.0
_SAME_CLOCK_S = 3.0
"""A new quorum whose time is further from this host's was timed by another clock."""
_OF_LAUNCHERS = ("verdict", "health", "retired")


def _unstored(logged: list[Event], stored: list[Event], now: float) -> list[Event]:
    """Return the launchers' events that only etcd has, except those of earlier runs in other directories."""
    began = min([now, *(event.time for event in stored)])
    trained = {e.totals.quorum_id for e in logged if e.totals is not None and e.time < began}
    earlier = {one for e in logged if e.quorum in trained and e.time < began for one in e.members.values()}
    since = max((e.time for e in logged if e.incarnation in earlier), default=0.0)
    known = set(map(msgspec.json.encode, stored))
    return [
        e
        for e in logged
        if e.kind in _OF_LAUNCHERS and e.time > since and msgspec.json.encode(e) not in known
    ]


class Recorder:
    """One keeper's part of the event log. Its methods run on the event loop, and only `close` waits."""

    def __init__(
        self,
        settings: Settings,
        incarnation: str,
        seen: Seen,
        in_etcd: EtcdFolder,
        fsspec_conf: dict[str, Any] | None = None,
    ) -> None:
        self._fsspec_conf = fsspec_conf or {}
        self._settings = settings
        self._incarnation = incarnation
        self._seen = seen
        self._in_etcd = in_etcd
        self._uses_directory = self._copies_at_close = self._owes_refill = False
        self._etcd = LogWriter(lambda: in_etcd, ETCD_BYTES)
        self._directory = LogWriter(self._open_directory, DIRECTORY_BYTES, warns=True)
        self._writers = (self._etcd,) if settings.checkpoint_dir is None else (self._etcd, self._directory)
        self._etcd.start()
        self._quorum: Quorum | None = None
        """The last quorum that the ranks were offered."""
        self._quorum_at = self._asked_at = 0.0
        self._booted_at = 0.0
        """When this host has booted, according to its clock at the last quorum."""
        self._totals = Totals()
        self._leads = self._is_registered = self._has_exited = False
        self._host = socket.gethostname()
        """The group's host, or "" if it has several."""
        self._errors: dict[int | None, str] = {}
        """The last line of each rank's traceback. The key None has the first of them."""
        self._trouble = self._failure = ""
        self._lasting: dict[type, bool] = {}
        """Whether the last `Frozen` and the last `Silence` were on."""
        self._looked_at = self._troubled_at = time.monotonic()
        self._step: int | None = None

    @cached_property
    def _storage(self) -> Storage:
        from fsspec.config import conf  # These imports would delay the keeper's start.

        from ftkit.checkpoint.storage import Storage

        conf.update(self._fsspec_conf)
        return Storage(self._settings.checkpoint_dir or "")

    def _open_directory(self) -> Storage:
        """Return the directory if it has a job's lock, so that no file lands on an empty mount point."""
        if self._storage.size(OWNER) is None:
            raise StorageError(f"{self._storage.url} has no {OWNER}")
        return self._storage

    def _use_directory(self) -> None:
        """Begin to write to any `checkpoint_dir`, now that the ranks have found it to be this job's."""
        if self._settings.checkpoint_dir is not None and not self._uses_directory:
            self._uses_directory = True
            self._directory.start()
            start_daemon("keeper log", self._copy_from_launchers)
            if self._owes_refill:
                self._refill_etcd()

    def _copy_from_launchers(self) -> None:
        """Store what launchers could write only to etcd, because they did not know or see the directory."""
        with suppress(FtkitError, RuntimeError):  # The latter is raised while the interpreter exits.
            # An `EtcdFolder` serves only one thread.
            logged = read(copy.copy(self._in_etcd))[0] if self._leads else []
            if any(event.kind in _OF_LAUNCHERS for event in logged):
                self._directory.add(
                    *_unstored(logged, read(self._storage, 2 * ETCD_BYTES)[0], self._quorum_at)
                )

    def _scrub(self, text: str) -> str:
        return text and scrub(text, (self._settings.token, self._settings.etcd_password))

    def _add(self, kind: str, text: str = "", *, at: float = 0.0, **fields: Any) -> None:
        fields.setdefault("boot", own_boot())
        event = Event(time=round(at or time.time(), 3), kind=kind, text=self._scrub(text), **fields)
        for writer in self._writers:
            writer.add(event)

    def _add_own(self, kind: str, text: str = "", failure: Failure | None = None, **fields: Any) -> None:
        who = {"replica": self._settings.replica_id, "incarnation": self._incarnation[-ID_LENGTH:]}
        host = self._host if failure is None else failure.host
        self._add(kind, text, failure=failure, **{**who, "host": host, "step": self._step, **fields})

    def runs_on(self, hosts: list[str]) -> None:
        """Record the hosts of a group that has several. A quorum names only that of rank 0."""
        if len(hosts) > 1:
            self._host = ""
            self._add_own("nodes", f"{self._settings.replica_id} runs on {len(hosts)} hosts", nodes=hosts)

    def take_over(self) -> None:
        """Record that this keeper replaces another one."""
        self._use_directory()
        self.trouble("keeper", "its keeper died or stood still, and was replaced")

    def hear(self, note: msg.Note, rank: int) -> None:
        """Record a rank's event. The last line of a traceback waits for the exit that follows it."""
        if note.kind == "error":
            self._errors[rank] = note.text
            self._errors.setdefault(None, note.text)
        elif note.kind == "warning" or note.replica == self._settings.replica_id:
            self._add_own(note.kind, note.text, at=note.time, step=note.step)
        else:
            self._add(note.kind, note.text, at=note.time, step=note.step, replica=note.replica)

    def saved(self, report: msg.CheckpointReport) -> None:
        """Record a failed or spoiled checkpoint. A report about the directory shows that it is this job's."""
        if report.directory:
            self._use_directory()
        if report.error and self._leads:
            self._add("checkpoint failed", report.error, step=report.failed_step)
        elif report.non_finite and report.publishes:
            self._add("non-finite", "the checkpoint has NaN or infinite values", step=report.step)

    def progress(self, totals: Totals | None, *, is_due: bool) -> None:
        """Record the job's goodput when it is due, and after a disruption, to tell that one's cost."""
        last = self._totals
        if totals is None or (last.time - STEP_S < totals.time <= last.time and not totals.end):
            return
        lost_s = sum(totals.lost_s.get(cause, 0.0) - last.lost_s.get(cause, 0.0) for cause in _DISRUPTIONS)
        if is_due or lost_s > _NOTABLE_S:
            self._totals = totals
            if totals.time > time.time() + STEP_S:  # The clock has stepped back since that step.
                totals = msgspec.structs.replace(totals, time=time.time())
            self._add("progress", at=totals.time, totals=totals)

    def offered(self, offer: ev.Offer) -> None:
        """Record a quorum."""
        quorum = offer.quorum
        before = self._quorum
        led = self._leads
        boot = own_boot()
        if boot[1] < self._booted_at - STEP_S:
            self._quorum_at -= self._booted_at - boot[1]
        self._booted_at = boot[1]
        # The proposers' clocks may differ, but readers order the quorums by their times.
        self._quorum, self._quorum_at = quorum, max(quorum.time, self._quorum_at + 0.001)
        self._leads = any(member.replica_id == self._settings.replica_id for member in quorum.members[:2])
        failure = self._failure
        self._failure = ""
        if quorum.newest() > FRESH:  # A joiner has checked the directory, and may hang in its first step.
            self._use_directory()
        if not self._leads:
            return
        if not led:
            self._tidy_soon()
        new = (m.replica_id for m in quorum.members if before is None or not before.names(*m[:2]))
        self._add(
            "quorum",
            quorum.reason,
            at=self._quorum_at,
            boot=boot if abs(self._quorum_at - time.time()) < _SAME_CLOCK_S else None,
            job=self._settings.job,
            quorum=quorum.id,
            step=quorum.newest().step if quorum.newest() > FRESH else None,
            members={member.replica_id: member.incarnation[-ID_LENGTH:] for member in quorum.members},
            hosts={name: offer.records[name].host for name in new},
            error=self._scrub(failure),
            planned=bool(quorum.after),
            waited_s=round(time.monotonic() - self._asked_at, 3) if before and self._asked_at else 0.0,
        )
        if quorum.id == 1:
            self._refill_etcd()

    def handled(self, event: ev.Event) -> None:
        """Record what an event of the state machine tells about this group, its peers or etcd."""
        seen = self._seen
        match event:
            case ev.Want(failed=failed):
                self._failure = self._failure or failed
                self._asked_at = self._asked_at or time.monotonic()
            case ev.Entered(version=version) if version is not None:
                self._asked_at = 0.0
                self._use_directory()
            case ev.Leaving(asked=asked):
                self._add_own("left" if asked else "ended")
            case ev.Silence(on=True) if self._trouble != "keeper":
                self.trouble("etcd", "etcd has not renewed its lease in time")
            case ev.Changed(value=Departed() as gone) if self._leads:
                name = gone.replica_id
                start = gone.incarnation[-ID_LENGTH:]
                kind = "ended" if gone.cause.kind is Kind.LEFT else "exit"
                self._add(
                    kind,
                    gone.how,
                    replica=name,
                    incarnation=start,
                    host=gone.cause.host,
                    step=gone.version.step,
                    failure=gone.failure,
                )
            case ev.Changed(section="members") | ev.Listed(section="members"):
                was = self._is_registered
                record = seen.members.get(self._settings.replica_id)
                self._is_registered = record is not None and record.incarnation == self._incarnation
                if was and not self._is_registered:
                    self.trouble("lease", "its lease has expired or was revoked")
            case ev.Changed(section="epoch") | ev.Listed(section="epoch") if self._quorum is not None:
                if seen.quorum is None:
                    self._add("wipe", "etcd has lost its data")
                elif seen.quorum.restored and self._leads:
                    self._refill_etcd()
        if isinstance(event, ev.Frozen | ev.Silence):
            self._lasting[type(event)] = event.on

    def trouble(
        self,
        kind: str,
        text: str,
        *,
        since_s: float = 0.0,
        lasts_s: float = 0.0,
        failure: Failure | None = None,
    ) -> None:
        """Record that this group's trouble has begun, unless this is a symptom of a recorded one.

        `lasts_s` is how long it may take until the next symptom appears. Without a `failure`, the trouble is
        on the keeper's host.
        """
        if self._has_exited:  # The group gives up its lease on purpose.
            return
        self._notice_suspension()
        # A new keeper may find its lease expired, but an error from etcd is then a further fault.
        symptoms = ("lease",) if self._trouble == "keeper" else ("etcd", "lease")
        if kind != self._trouble and not (self._trouble and kind in symptoms):
            self._trouble = kind
            host = socket.gethostname() if failure is None else failure.host
            self._add_own(kind, text, failure, host=host, at=time.time() - since_s)
        self._troubled_at = max(self._troubled_at, time.monotonic() + lasts_s)

    def look(self, step: int | None, etcd_error: str) -> None:
        """Notice a suspension of this keeper, and the end of a trouble. Call this twice a second."""
        self._step = step
        self._notice_suspension()
        if etcd_error or any(self._lasting.values()):
            self._troubled_at = max(self._troubled_at, self._looked_at)
        elif self._trouble and self._is_registered and self._looked_at > self._troubled_at + _CALM_S:
            self._trouble = ""
            self._add_own("back", at=time.time() - _CALM_S)

    def _notice_suspension(self) -> None:
        before = self._looked_at
        self._looked_at = time.monotonic()
        if (gap_s := self._looked_at - before) > _STOOD_STILL_S:
            self.trouble("frozen", f"its keeper or host stood still for about {gap_s:.0f} s", since_s=gap_s)

    def exiting(self, event: ev.Died | ev.Goodbye, *, finished: bool, asked: bool) -> None:
        """Record this group's exit."""
        failure = event.failure
        kind = "exit"
        if failure.kind is Kind.LEFT:
            kind = "finished" if finished else "left" if asked else "ended"
        error = self._errors.get(failure.rank, "")
        # A replica that was excluded or was rehearsing reports no version, although it may have trained.
        self._add_own(kind, event.how, failure, step=event.version.step or self._step or 0, error=error)
        self._has_exited = True
        self._copies_at_close = self._uses_directory and failure.kind is Kind.LEFT  # No keeper may follow.
        if len(self._seen.members) <= 2:  # The log stays bounded even if no quorum ever forms.
            self._tidy_soon()

    def _tidy_soon(self) -> None:
        self._etcd.tidy_soon()
        self._directory.tidy_soon()

    def _refill_etcd(self) -> None:
        """Copy the newest events from the directory to an etcd that is new, so that viewers see the past."""

        def refill() -> None:
            with suppress(FtkitError, RuntimeError):  # The latter is raised while the interpreter exits.
                self._etcd.add(*read(self._storage, ETCD_BYTES // 8)[0])

        self._owes_refill = not self._uses_directory  # The directory may turn out to be another job's.
        if self._uses_directory:
            start_daemon("keeper log", refill)

    def close(self) -> None:
        """Write the last events, but give up on a store or an etcd that does not answer."""
        if self._copies_at_close:
            start_daemon("keeper log", self._copy_from_launchers).join(_LAST_WRITE_S / 3)
        self._directory.close(_LAST_WRITE_S)
        self._etcd.close(_LAST_WRITE_S / 3)
