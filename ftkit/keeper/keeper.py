"""Manage a replica group's lifecycle: its ranks connect, it joins the job, requests quorums and exits.

One thread runs the event loop and owns all state of `Keeper`. Blocking work runs on other threads, which pass
their results to the loop: `rank_connections.py` delivers the ranks' messages, and `liveness.py` reports the
state of their processes. The protocol state machine (the core, see `core_driver.py`) makes all decisions that
involve other members.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from pathlib import Path
from typing import Any

import msgspec

from ftkit import errors
from ftkit.core import events as ev
from ftkit.core.exits import Failure, Kind
from ftkit.core.failures import failure_after_training
from ftkit.core.goodput import Totals
from ftkit.core.hang import HangAction
from ftkit.core.model import FRESH
from ftkit.core.snapshots import NewestSnapshot
from ftkit.errors import EtcdAuthError, EtcdError, EtcdNoSpace, FtkitError, GroupOver, KeeperError
from ftkit.etcd.client import Etcd
from ftkit.etcd.folder import EtcdFolder
from ftkit.etcd.keys import JobKeys
from ftkit.groups.store import host_of
from ftkit.keeper import messages as msg
from ftkit.keeper.absentees import FIRST_S, Absentees
from ftkit.keeper.admission import Admission, Admitted, own_config
from ftkit.keeper.checkpoints import CheckpointStatus
from ftkit.keeper.core_driver import CoreDriver
from ftkit.keeper.earlier_end import owed_step, settle
from ftkit.keeper.etcd_space import SpaceWarner
from ftkit.keeper.goodput_key import GoodputKey
from ftkit.keeper.hangs import HangMonitor
from ftkit.keeper.job_size import JobSize
from ftkit.keeper.liveness import LivenessMonitor
from ftkit.keeper.lock_key import LockKey
from ftkit.keeper.processes import pid_space
from ftkit.keeper.progress import ProgressReader, RankProgress, StepPhase
from ftkit.keeper.rank_connections import listen_for_ranks, tell
from ftkit.keeper.reachability import Reachability
from ftkit.keeper.recorder import Recorder
from ftkit.keeper.replica_group import ReplicaGroup
from ftkit.keeper.sealing import seal
from ftkit.keeper.setup import SetupDesk
from ftkit.keeper.sources import choose_sources
from ftkit.keeper.stack_requests import StackRequests
from ftkit.keeper.stats import (
    StallClock,
    StatsSchedule,
    StepTimes,
    derive,
    describe_behind,
    transfer_of,
    transfer_stage,
)
from ftkit.keeper.status_pipe import StatusWriter
from ftkit.keeper.stay import StayMonitor
from transport.net import Peer
from transport.threads import start_daemon

logger = logging.getLogger(__name__)

HEARTBEAT_S = 0.5
_EXIT_STATUS_S = 0.15
"""The seconds to wait before a rank with a closed connection is reported as dead.

During the wait, `liveness.py` can find the process's exit status. That status explains the death better than
"connection lost".
"""
_DRAIN_S = 2.0
"""The seconds allowed for sending the final messages to the ranks."""
_FOLLOW_S = 0.05
"""The seconds to wait for the other ranks after one rank leaves unexpectedly.

The ranks of a group usually all leave at the same step.
"""
_LISTING_S = 0.02
"""The polling interval in seconds while waiting for the first list of members from etcd."""
_RECOVERY_S = 0.1
"""The seconds by which a dead group's keeper delays its cleanup.

The delay keeps etcd and the CPUs free while the surviving replicas recover.
"""


class Keeper:
    """The helper process that runs next to the training processes of one replica group.

    It talks to etcd on their behalf and reports when one of them dies. `run` returns when the group has
    ended.
    """

    def __init__(self, request: msg.StartRequest, etcd: Etcd, reached_at: float) -> None:
        """Open the port to which the group's ranks connect. All other activity starts in `run`."""
        settings = self._settings = request.settings
        self._name = settings.replica_id
        self._request = request
        self._incarnation = request.incarnation
        self._etcd = etcd
        self._reached_at = reached_at
        self._keys = JobKeys(settings.job, settings.token or etcd.channel.derived_token)
        self._loop = asyncio.new_event_loop()
        self._loop.set_exception_handler(self._on_crash)
        self._crash: BaseException | None = None
        self._group = ReplicaGroup(settings.group_world_size, self._name, self._incarnation)
        self._ranks: dict[int, Peer] = {}
        self._stopped: set[int] = set()
        """The ranks whose processes are suspended, for example by SIGSTOP or a debugger."""
        self._admitted: Admitted | None = None
        self._is_member = False
        """Whether the group is registered in etcd, and its ranks have been told so (`Welcome`)."""
        self._is_ending = False
        """Whether the group has stopped training, because it died, left the job or was refused.

        The keeper may run a little longer to record that in etcd.
        """
        self._told_to_leave = ""
        """Why the state machine has told the ranks to leave: `drain`, `evict` or `finished`."""
        self._has_notice = False
        self._waiting = ""
        """The latest reason that the state machine gave for why no quorum has formed yet."""
        self._last_error = ("", 0.0)
        """The last etcd error and its time. The text is cleared when etcd answers again."""
        self._launcher = StatusWriter(*request.launch)
        self._stats = StatsSchedule(settings.stats_interval)
        self._space = SpaceWarner(etcd)
        self._times = StepTimes()
        self._goodput = GoodputKey(etcd, self._keys)
        self._lock_key = LockKey(etcd, self._keys)
        self._stall = StallClock(settings.timeout)
        self._is_first = False
        """Whether this replica group is the first member of the current quorum, and so reports for the job.

        The first member publishes its metrics right after the quorum's first step, without waiting for the
        regular interval. It also checks how full etcd is.
        """
        self._progress: ProgressReader | None = None
        try:
            self._progress = ProgressReader(request.progress_file)
        except KeeperError as error:
            # The process that owned the shared memory has exited.
            has_ended = not Path(request.progress_file).parent.exists()
            level = logging.INFO if has_ended else logging.WARNING
            logger.log(level, "this replica's metrics and progress_timeout are disabled: %s", error)
        self._core = CoreDriver(
            self._loop,
            etcd,
            self._keys,
            self._name,
            self._incarnation,
            settings.policy(),
            settings.lease_ttl,
            on_effect=self._on_effect,
            on_handled=self._on_handled,
            on_admitted=self._on_admitted,
            on_error=self._on_error,
        )
        self._recorder = Recorder(
            settings, self._incarnation, self._core.seen, EtcdFolder(etcd, self._keys), request.fsspec_conf
        )
        self._hangs = HangMonitor(settings, self._core.member, self._core.feed_now)
        self._absentees = Absentees(self._loop, self._core)
        self._stay = StayMonitor(self._loop, settings, self._core, self._group, self._tell_all)
        self._reach = Reachability(
            settings,
            self._core.seen,
            is_new=not request.takeover,
            soon=self._soon,
            changed=self._feed_group,
            give_up=self._on_unreachable,
        )
        self._checkpoints = CheckpointStatus(
            settings, self._core.seen, self._launcher, self._core.writer.submit
        )
        self._size = JobSize(etcd, self._keys, self._name, self._core.lease)
        self._setup = SetupDesk(etcd, self._keys, settings, self._core.lease)
        self._stacks = StackRequests(etcd, self._keys, self._name, settings.group_world_size)
        self._liveness = LivenessMonitor(
            self._loop,
            self._on_end,
            self._on_stop,
            self._on_hang,
            freeze_grace=settings.freeze_grace,
            progress_timeout=settings.progress_timeout,
            read=self._read_progress,
            mutex=lambda rank: None if self._progress is None else self._progress.mutex(rank),
            on_progress=self._on_progress,
            log_stacks=self._stacks.log,
            awaits_own_rank=self._awaits_own_rank,
        )
        self._server = listen_for_ranks(
            "127.0.0.1" if settings.is_on_one_host else settings.bind,
            request.port,
            request.secret,
            heard=lambda *heard: self._soon(self._on_message, *heard),
            left=lambda *left: self._soon(self._on_close, *left),
            for_stacks=self._stacks.collector.add,
        )
        self.port = self._server.port
        self._liveness.add(0, request.parent)  # Rank 0 may exit before it connects.

    def run(self) -> None:
        """Run until the group has ended. On an exception the keeper exits, and rank 0 starts a new one."""
        self._core.start()
        self._heartbeat()
        if self._request.takeover:  # A rank that died together with the previous keeper never reconnects.
            self._loop.call_later(self._settings.timeout, self._give_up_missing)
            self._recorder.take_over()
        self._loop.run_forever()
        if self._crash is not None:
            raise self._crash
        self._close()

    def position(self) -> tuple[int | None, int | None]:
        """Return `(quorum id, step)` of the group's last step, for logs. Any thread may call this."""
        progress = self._read_progress(0)
        return (None, None) if progress is None else progress.version

    def _soon(self, callback: Any, *arguments: Any) -> None:
        """Schedule a callback on the event loop from another thread."""
        self._loop.call_soon_threadsafe(callback, *arguments)

    def _on_crash(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Record the exception that a callback raised, and stop the event loop."""
        self._crash = self._crash or context.get("exception") or KeeperError(context["message"])
        loop.stop()

    def _close(self) -> None:
        """Shut the keeper down.

        The ranks get their last messages, and the group's keys are deleted from etcd. Only the record that
        the group has exited stays there.
        """
        if self._group.goodbye() is not None:
            self._tell_all(msg.Gone())
        for peer in self._ranks.values():
            peer.close(_DRAIN_S)
        self._server.close()
        if self._is_member and self._group.goodbye() is None:
            time.sleep(_RECOVERY_S)
        self._core.close()
        self._goodput.close(self._last_totals())
        self._recorder.progress(self._last_totals(), is_due=True)
        self._recorder.close()
        self._etcd.close()
        if self._progress is not None:
            self._progress.close()

    # -- the core ----------------------------------------------------------------------------------

    def _on_handled(self, event: ev.Event) -> None:
        self._stacks.note(event)
        self._checkpoints.look()
        self._recorder.handled(event)
        match event:
            case ev.Held(member=True) if not self._is_member:
                self._is_member = True
                self._tell_position()
                self._warn_of_doubt()
                self._welcome()
                if (run := self._group.hellos[0].run).training:
                    start_daemon("keeper earlier end", settle, self._etcd, self._keys, self._name, run)
            case ev.Entered() if event.version is not None:
                self._launcher.training(event.version.step)
                self._reach.trains()
            case ev.Listed(section="members"):
                self._loop.call_soon(self._check_reach)
            case ev.Failed():
                self._liveness.note_retry()
            case ev.Want():
                self._liveness.note_retry()
                self._loop.call_later(FIRST_S, self._absentees.look)
            case ev.Changed(section="tickets"):
                self._absentees.heard(event.name)
            case ev.Vanished():
                self._loop.stop()

    def _on_effect(self, effect: ev.RankEffect) -> None:
        if isinstance(effect, ev.Offer):
            self._group.offered()
            self._reach.offered(effect)
            self._recorder.offered(effect)
            if self._totals() is None:
                self._goodput.read(lambda totals: self._soon(self._tell_stored, totals))
            self._is_first = effect.quorum.members[0].replica_id == self._name
            members = tuple(s.replica_id for s in effect.quorum.members)
            self._launcher.quorum_formed(effect.quorum.id, members, self._incarnation)
            self._checkpoints.offered(effect.quorum)
        elif isinstance(effect, ev.Waiting):
            self._waiting = effect.reason
            self._launcher.waiting(effect.reason)
        elif isinstance(effect, ev.Leave):
            if effect.what == "finished" and (why := failure_after_training(self._core.seen, self._name)):
                self._refuse(errors.FailedAfterTraining(why))
                return
            self._told_to_leave = effect.what
            if effect.what == "evict":
                self._loop.call_later(self._settings.lease_ttl, self._evict)
        self._tell_all(effect)

    # -- the ranks join ----------------------------------------------------------------------------

    def _on_hello(self, peer: Peer, hello: msg.Hello) -> None:
        """Register a rank that has connected. After the last rank, request admission to the job."""
        why = self._group.joined(hello)
        if why is not None:
            logger.warning("%s: %s", self._name, why)
            tell(peer, msg.Refused(error="KeeperError", message=why))
            peer.close()
            return
        self._ranks[hello.rank] = peer
        self._size.keep(hello.planned_replicas)
        self._hangs.has_copies = hello.has_copies
        self._hangs.trains_locally = hello.trains_locally
        if hello.running is not None:  # This keeper replaces one that may have reported for the job.
            self._is_first = hello.running.members[0].replica_id == self._name
        self._launcher.unit = "round" if hello.trains_locally else "step"
        if self._is_local(hello) and not self._liveness.reports(hello.rank):
            self._liveness.add(hello.rank, hello.pid)
        if self._group.complete:
            self._recorder.runs_on(self._group.hosts())
            self._tell_waiting(f"waiting for etcd at {self._etcd.channel.where}")
            ready = msgspec.structs.replace(
                self._group.ready(),
                num_started=self._setup.num_started,
                reached_at=self._reached_at,
                can_load_result=self._settings.checkpoint_dir is not None and not hello.trains_locally,
            )
            self._core.join(ready, self._admission())
        else:
            missing = ", ".join(str(r) for r in self._group.missing()[:8])
            self._tell_waiting(f"waiting for rank {missing} of this replica")

    def _is_local(self, hello: msg.Hello) -> bool:
        return hello.pids == pid_space()

    def _admission(self) -> Admission:
        first = self._group.hellos[0]
        settings = self._settings
        config = own_config(
            settings.policy(),
            group_world_size=0 if self._group.sharding() else settings.group_world_size,
            digest_every=settings.digest_every,
            checkpoints=settings.checkpoint_dir is not None,
            snapshots=settings.snapshot_dir is not None,
            planned_batch=settings.planned_batch,
            plan=settings.plan,
            token=settings.token,
            fingerprint=first.fingerprint,
            layout=first.layout,
        )
        return Admission(
            self._etcd,
            self._keys,
            self._name,
            config,
            training=first.run.training if first.may_skip_training else None,
            takeover=self._incarnation if self._request.takeover else None,
            notice_s=settings.sigterm_notice,
        )

    def _on_admitted(self, admitted: Admitted) -> None:
        """Handle the confirmation that this replica group may join the job.

        The ranks' messages are held back until the first confirmation, and then go to the state machine. If
        etcd loses its data, another confirmation follows. If an embedded etcd has a new password by then,
        the ranks get the new token.
        """
        before = self._admitted
        self._admitted = admitted
        if before is None:
            self._feed_group()
            self._feed_goodbye()
        elif self._is_member and before.token != admitted.token:
            logger.warning(
                "the job's secret changed, probably because etcd lost its data; using the new secret"
            )
            self._welcome()

    def _warn_of_doubt(self) -> None:
        """Say in the log, in the event log and on the launcher's console that a change was accepted."""
        if self._admitted is not None and (doubt := self._admitted.doubt):
            logger.warning("%s", doubt)
            self._recorder.hear(msg.Note(time.time(), "warning", doubt, 0), 0)
            self._launcher.remark(doubt)

    def _welcome(self) -> None:
        assert self._admitted is not None, "its key was written"
        token = seal(self._request.secret, self._admitted.token.encode(), msg.JOB_TOKEN)
        for rank, peer in self._ranks.items():
            shared = self._progress is not None and self._is_local(self._group.hellos[rank])
            file = self._request.progress_file if shared else ""
            tell(peer, msg.Welcome(job_token=token, progress_file=file))

    # -- messages from ranks -----------------------------------------------------------------------

    def _on_message(self, peer: Peer, message: msg.ToKeeper) -> None:
        rank = self._rank_of(peer)
        match message:
            case msg.Hello():
                self._on_hello(peer, message)
            case msg.Size():
                self._size.agree(message.replicas, lambda size: self._soon(tell, peer, msg.Size(size)))
            case msg.AskSetup():
                self._setup.ask(message, lambda status: self._soon(tell, peer, status))
            case _ if rank is None:
                return  # This connection was refused.
            case msg.Moved():
                self._group.moved(rank, message)
                if self._group.complete:
                    self._core.announce(self._group.ready().record)
            case msg.HasNotice():
                self._has_notice = True
            case msg.Timings():
                self._times.hear(message)
            case msg.WhoRemains():
                if (answer := self._core.who_remains(message)) is not None:
                    unfinished = self._checkpoints.unfinished(self._core.watcher.checkpoint)
                    tell(peer, msgspec.structs.replace(answer, checkpoint=unfinished))
            case NewestSnapshot():
                self._checkpoints.snapshot = message
            case msg.CheckpointReport():
                self._checkpoints.hear(message)
                self._recorder.saved(message)
            case msg.Note():
                self._recorder.hear(message, rank)
            case msg.Renewal():
                self._lock_key.write(message, self._core.lease.id)
            case msg.AskRenewal():
                self._lock_key.read(lambda renewal: self._soon(tell, peer, renewal))
            case msg.AskSources():
                self._tell_sources(peer, rank)
            case msg.AskStay():
                self._stay.hear(rank, message)
            case ev.Goodbye():
                self._group.leave(rank, message)
                if not message.planned:
                    self._loop.call_later(_FOLLOW_S, self._follow)
                self._feed_goodbye()
            case _:
                self._group.hear(rank, message)
                self._feed_group()

    def _tell_sources(self, peer: Peer, rank: int) -> None:
        if self._core.seen.is_complete():
            found = choose_sources(self._core.seen, self._group.ready().record, rank)
            if found.sources and not self._group.asks:
                self._launcher.waiting("preparing to join: it may first copy the state and rehearse a step")
            tell(peer, found)
        elif self._rank_of(peer) is not None:
            self._loop.call_later(_LISTING_S, self._tell_sources, peer, rank)

    def _rank_of(self, peer: Peer) -> int | None:
        return next((rank for rank, its in self._ranks.items() if its is peer), None)

    def _feed_group(self) -> None:
        """Merge the ranks' messages into events for the whole group, and pass those to the state machine."""
        if self._admitted is not None:
            for event in self._group.take_events(self._reach.amend):
                self._core.feed_now(event)

    def _check_reach(self) -> None:
        if self._group.complete and "members" in self._core.seen.listed and not self._is_ending:
            self._reach.look(self._group.ready().record)
            self._feed_group()
            if (why := self._reach.why_held()) and why != self._waiting:
                self._on_effect(ev.Waiting(why))

    def _on_unreachable(self, message: str) -> None:
        """Stop this replica group because its peers cannot connect to it.

        The ranks raise a ConfigError. The launcher does not restart them, because a setting must be fixed
        first.
        """
        if not self._is_ending:
            self._tell_all(msg.Refused(error=errors.ConfigError.__name__, message=message))
            address = host_of(self._group.hellos[0].rendezvous)
            self._end(
                ev.Died(
                    how=f"its peers could not reach {address}", failure=self._group.locate(Kind.CRASH, [0])
                )
            )

    def _feed_goodbye(self) -> None:
        goodbye = self._group.goodbye()
        if goodbye is not None and not self._is_ending:
            first = self._group.goodbyes[min(self._group.goodbyes)]  # Rank 0 is the one that saves.
            self._end(msgspec.structs.replace(goodbye, owed_by=first.owed_by))

    def _ends_as_writer(self, goodbye: ev.Goodbye) -> bool:
        """Return whether this exit completes the training, and does not leave the saving to another group."""
        if goodbye.finished:
            return goodbye.owed_by is None or goodbye.owed_by.replica_id == self._name
        end = self._core.seen.finished  # A peer has recorded the end if this writer's loop went past it.
        is_named = (
            end is not None and end.owed_by is not None and end.owed_by.incarnation == self._incarnation
        )
        return is_named and goodbye.failure.kind is Kind.LEFT

    def _follow(self) -> None:
        """Tell the remaining ranks to leave the job, because one rank has left unexpectedly.

        For example, the script may have raised an exception on that rank. The group cannot complete a step
        without it.
        """
        if self._is_ending or len(self._group.goodbyes) == self._group.size:
            return
        left = ", ".join(map(str, sorted(self._group.goodbyes)))
        # A script may end earlier on some ranks, for example while rank 0 saves the model.
        is_orderly = all(goodbye.how == "left" for goodbye in self._group.goodbyes.values())
        text = "%s: rank %s has left the job, so the other ranks of its replica leave too"
        logger.log(logging.INFO if is_orderly else logging.WARNING, text, self._name, left)
        self._group.deserted = True
        self._tell_all(ev.Leave(what=f"rank {left} of the replica has left"))
        self._feed_goodbye()

    def _tell_all(self, message: msg.ToRank) -> None:
        for peer in self._ranks.values():
            tell(peer, message)

    def _tell_waiting(self, reason: str) -> None:
        self._launcher.waiting(reason)
        self._tell_all(ev.Waiting(reason=reason))

    def _tell_position(self) -> None:
        if self._is_member and not self._is_ending:
            training = self._group.hellos[0].run.training
            step = self.position()[1] or 0
            first = self._read_progress(0)
            directory = self._settings.checkpoint_dir
            is_blocked = first is not None and first.blocked
            self._launcher.position(self._incarnation, training, step, directory, is_blocked=is_blocked)

    def _heartbeat(self) -> None:
        self._loop.call_later(HEARTBEAT_S, self._heartbeat)
        # This is a fallback for old kernels. Normally `liveness.py` notices the exit sooner.
        if os.getppid() != self._request.parent:
            self._on_end(0, "ended")
        self._recorder.look(self.position()[1], self._last_error[0])
        self._core.look()
        self._check_reach()
        self._absentees.look()
        self._size.refresh()
        self._tell_position()
        self._publish()
        if self._is_first:
            self._space.check()
        for rank, peer in self._ranks.items():
            if rank not in self._stopped:  # A suspended rank does not read its connection.
                tell(peer, msg.Heartbeat(etcd_age_s=self._core.etcd_age()))
        error, since = self._last_error
        if error and self._etcd.channel.heard > since + HEARTBEAT_S:
            self._last_error = ("", 0.0)
            if self._waiting and self._group.asks:
                self._tell_waiting(self._waiting)

    def _publish(self) -> None:
        """Publish the group's metrics if they are due."""
        first = self._read_progress(0)
        now = time.monotonic()
        if first is None or not self._is_member:
            return
        # The metrics were deleted with the previous lease, so a new lease triggers a publication.
        lease = self._core.lease.id
        is_leaving = self._has_notice or bool(self._told_to_leave) or self._core.member.was_asked
        urgent = (first.version.epoch if self._is_first else 0, bool(self._stopped), lease, is_leaving)
        stalled_s = self._stall.read(first, now, self._times.usual_s)
        hang = self._hangs.describe() if self._hangs.hangs else ""
        # A short section is not worth a write.
        section = first.section_name if now - first.since >= HEARTBEAT_S else ""
        self._stats.resize(len(self._core.seen.members), is_first=self._is_first)
        is_straggler = self._times.latest is not None and self._times.latest.straggler is not None
        totals = self._totals() if self._is_first else None
        # While the group waits for a quorum, the stored totals must include its last step.
        routine = (bool(stalled_s), section, is_straggler, totals and first.phase is StepPhase.WAITING)
        ranks = [self._read_progress(rank) for rank in range(self._settings.group_world_size)]
        transfer = transfer_of(ranks)
        problems = bool(hang), bool(self._checkpoints.error)
        last = self._stats.due(first, (*urgent, transfer_stage(*transfer), *problems), routine, now)
        self._recorder.progress(totals, is_due=last is not None)
        if last is not None:
            behind = describe_behind(ranks, self._stopped, now)
            stats = self._times.add_to(derive(self._name, self._incarnation, *last, first, behind), now)
            self._core.writer.submit(
                msgspec.structs.replace(
                    stats,
                    section=section,
                    stalled_s=stalled_s,
                    hang=hang,
                    is_leaving=is_leaving,
                    transfer=transfer,
                    checkpoint_error=self._checkpoints.error,
                    snapshot=self._checkpoints.snapshot,
                    doubt=self._admitted.doubt if self._admitted else "",
                )
            )
            if totals is not None:
                self._goodput.write(totals)

    def _totals(self) -> Totals | None:
        totals = None if self._times.latest is None else self._times.latest.totals
        progress = self._read_progress(0)
        if totals is None or progress is None:
            return totals
        return msgspec.structs.replace(totals, version=progress.version)

    def _last_totals(self) -> Totals | None:
        """Return the counters of productive and lost time to write to etcd at exit, or None."""
        totals = self._totals()
        goodbye = self._group.goodbye()
        if totals is not None and goodbye is not None and goodbye.finished:
            return msgspec.structs.replace(totals, end="finished")
        if totals is None or not self._is_first:
            return None
        return msgspec.structs.replace(totals, end="left") if self._core.member.was_asked else totals

    def _tell_stored(self, totals: Totals) -> None:
        run = self._group.hellos[0].run
        # Replicas that lost their hosts have left no other record of their steps.
        if totals.end != "finished":
            self._checkpoints.trained_before(totals.highest)
        self._tell_all(msg.Stored(totals, run.id or str(run.launched or "")))

    # -- the group ends ----------------------------------------------------------------------------

    def _on_close(self, peer: Peer, why: str) -> None:
        """Handle a closed rank connection. Without a prior `Goodbye`, the whole group counts as dead."""
        rank = self._rank_of(peer)
        if rank is None:
            return
        del self._ranks[rank]
        if rank not in self._group.goodbyes:
            logger.info("rank %d: %s", rank, why)
            wait_s = _EXIT_STATUS_S if self._liveness.reports(rank) else 0.0
            self._loop.call_later(wait_s, self._on_end, rank, "connection lost")

    def _on_stop(self, rank: int, is_stopped: bool) -> None:
        before = bool(self._stopped)
        (self._stopped.add if is_stopped else self._stopped.discard)(rank)
        if before != bool(self._stopped):
            logger.warning(
                "%s: rank %d %s", self._name, rank, "is suspended" if is_stopped else "has resumed"
            )
            if not self._hangs.hangs:
                if is_stopped:
                    failure = self._group.locate(Kind.FROZEN, [rank])
                    self._recorder.trouble("frozen", "a trainer's process was suspended", failure=failure)
                self._core.feed_now(ev.Frozen(is_stopped))

    def _on_progress(self, ranks: dict[int, RankProgress], passed_s: float) -> None:
        """Check the ranks' progress for a hang, and exclude, readmit or kill the replica group.

        If this group hangs while other groups wait for it, the others continue without it. The group joins
        again if it resumes. Otherwise its processes are killed, within the limits of invariant I16.
        """
        if self._is_ending or not self._is_member:
            return
        verdict = self._hangs.check(ranks, passed_s)
        if verdict is HangAction.HANGS:
            self._liveness.print_stacks()
            self._recorder.trouble("hang", f"hangs: {self._hangs.describe()}", failure=self._locate_hang())
            self._publish()
        elif verdict is HangAction.STAYS_HUNG:
            self._on_hang(f"hung: {self._hangs.describe()}")
            self._liveness.kill()

    def _on_hang(self, how: str) -> None:
        if not self._is_ending:
            self._die(how, self._locate_hang())

    def _locate_hang(self) -> Failure:
        """Blame a suspended rank, or else the ranks that are not known to wait for others.

        The stacks that were logged for this hang also show other hosts, and the script's own collectives. If
        all ranks wait, the cause may be the network or any GPU, so nobody is blamed.
        """
        ranks = {rank: self._read_progress(rank) for rank in range(self._group.size)}
        suspects = [
            r for r, p in ranks.items() if p is None or not (p.blocked or p.phase is StepPhase.WAITING)
        ]
        waits = self._stacks.waiting_ranks()
        if outside := [rank for rank in waits if waits[rank] is False]:
            suspects = [*outside, *(rank for rank in suspects if waits[rank] is None)]
        elif not any(map(self._liveness.reports, suspects)):
            suspects = []
        return self._group.locate(Kind.HANG, self._stopped or suspects)

    def _awaits_own_rank(self, progress: RankProgress) -> bool:
        """Return whether a rank's wait can only be for a rank of this group on another host.

        The keeper cannot see that rank, so the wait counts towards `progress_timeout` in its place.
        """
        if self._settings.is_on_one_host or not progress.committed or self._group.all_ask:
            return False
        is_in_step = progress.phase in (StepPhase.COMPUTE, StepPhase.VOTING)
        return len(self._core.seen.members) == 1 and (is_in_step or progress.phase is StepPhase.WAITING)

    def _on_end(self, rank: int, how: str) -> None:
        self._stopped.discard(rank)
        if rank not in self._group.goodbyes:
            self._die(how, self._group.locate(Kind.CRASH, [rank]))

    def _evict(self) -> None:
        """Kill the group's processes after a request to evict the group from the job.

        The ranks first get `lease_ttl` seconds to exit on their own. Nothing is killed if the group is
        already ending.
        """
        if not self._is_ending:
            self._die("evicted", self._group.locate(Kind.EVICTED))
            self._liveness.kill()

    def _give_up_missing(self) -> None:
        """Declare the group dead if a rank has not reconnected to this replacement keeper in time."""
        if not self._group.complete:
            self._on_end(self._group.missing()[0], "did not return to its new keeper")

    def _die(self, how: str, failure: Failure) -> None:
        """Declare the whole replica group dead, and tell its ranks and etcd.

        `how` describes the cause. Nothing happens if the group is already ending.
        """
        if self._is_ending:
            return
        origin = self._group.origin(ev.Died(how, failure=failure))
        how = origin.how
        rank = origin.failure.rank
        if rank is not None and self._group.size > 1:
            how = f"rank {rank}: {how}"
        logger.warning("%s is dead: %s", self._name, how)
        message = f"the replica {self._name} has stopped: {how}"
        self._tell_all(msg.Refused(error=GroupOver.__name__, message=message))
        progress = self._read_progress(rank if rank is not None and self._liveness.reports(rank) else 0)
        self._end(ev.Died(how, FRESH if progress is None else progress.version, origin.failure))

    def _end(self, event: ev.Died | ev.Goodbye) -> None:
        """Record the group's exit in etcd, or just stop the keeper if the group never joined the job."""
        self._is_ending = True
        self._liveness.lift_limits()
        if self._admitted is None and not self._request.takeover:
            self._loop.stop()
            return
        step = event.version.step if event.version >= FRESH else None
        failure = msgspec.structs.replace(event.failure, step=step)
        event = msgspec.structs.replace(event, failure=failure)
        finished = isinstance(event, ev.Goodbye) and self._ends_as_writer(event)
        # The ranks answer `finished` like a request, and they do not answer a request between two quorums.
        asked = self._told_to_leave != "finished" if self._told_to_leave else self._core.member.was_asked
        holder = self._core.seen.members.get(self._name)  # A duplicate's exit is no fault of the job.
        if self._is_member or holder is None or holder.incarnation == self._incarnation:
            self._recorder.exiting(event, finished=finished, asked=asked)
        self._launcher.exiting(
            event.version.step,
            finished=finished,
            asked=asked,
            totals=self._totals(),
            repeats=self._core.member.repeats(event),
            directory=self._settings.checkpoint_dir if finished else None,
            incarnation=self._incarnation,
            failure=failure,
        )
        self._loop.call_later(self._settings.takeover_after, self._give_up)
        self._core.feed_now(event)

    def _give_up(self) -> None:
        logger.error(
            "%s: could not report the replica's exit to etcd within `takeover_after` seconds, so the keeper "
            "exits. The other replicas learn of the exit from the expiry of the replica's lease",
            self._name,
        )
        self._loop.stop()

    def _refuse(self, error: Exception) -> None:
        """Report to the ranks why the group cannot take part in the job, and stop the keeper."""
        if not isinstance(error, FtkitError):
            raise error  # This is a bug in ftkit, so treat it as a crash.
        owed = None
        if isinstance(error, errors.Overtaken):
            try:
                owed = owed_step(self._etcd, self._keys, self._name, self._group.hellos[0].run)
            except FtkitError as reason:
                error = reason
        name = next(kind.__name__ for kind in type(error).__mro__ if hasattr(errors, kind.__name__))
        logger.warning("%s cannot take part in the job: %s", self._name, error)
        self._launcher.waiting("")  # Notify the launcher that the group is no longer waiting.
        theirs = error.user_data if isinstance(error, errors.Overtaken) else {}
        self._tell_all(msg.Refused(error=name, message=str(error), user_data=theirs, owed_step=owed))
        self._is_ending = True
        self._loop.stop()

    # -- errors ------------------------------------------------------------------------------------

    def _read_progress(self, rank: int) -> RankProgress | None:
        try:
            return None if self._progress is None else self._progress.read(rank)
        except ValueError:  # The memory is closed, or holds a phase from another ftkit version.
            return None

    def _on_error(self, error: Exception) -> None:
        """Handle an error from a background thread.

        Most etcd errors may be temporary, so they are only reported. Any other error stops the group.
        """
        # Only an operator can fix a full etcd or denied access. A joining group therefore fails immediately,
        # whereas an existing member keeps running until the problem is fixed.
        is_new = self._group.complete and not (self._is_member or self._request.takeover)
        if not isinstance(error, EtcdError) or (is_new and isinstance(error, EtcdAuthError | EtcdNoSpace)):
            self._refuse(error)
            return
        text = str(error)
        # A full etcd still answers reads, so only the next report of the metrics shows it again.
        lasts_s = self._settings.stats_interval if isinstance(error, EtcdNoSpace) else 0.0
        self._recorder.trouble("etcd", text, lasts_s=lasts_s)
        level = logging.DEBUG if text == self._last_error[0] else logging.WARNING
        logger.log(level, "%s: %s", self._name, text)
        self._last_error = (text, time.monotonic())
        if self._group.asks or not self._is_member:
            self._tell_waiting(text)
