"""Build a job's status report: its members, quorum and step, ongoing heals, and why there is no quorum.

Members publish their metrics only every few seconds, so the report gives the time of each member's metrics.
The step number needs no such time per member, because all members of a quorum are at the same step.

This module does no I/O. To explain why there is no quorum, it calls `decide`, the function with which the
replicas form quorums.

Terms:

* To heal is to receive the live training state from a peer.
* A ticket is a request to join the next quorum.
* An incarnation is one run of a replica group between restarts.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgspec

from ftkit.core.course import Course
from ftkit.core.exits import Kind
from ftkit.core.failures import ending, exit_of_writer
from ftkit.core.goodput import Goodput, Totals
from ftkit.core.heal_plan import Plan, plan
from ftkit.core.model import Departed, Policy, Quorum, QuorumMember, Version
from ftkit.core.plan_size import sized
from ftkit.core.quorum import Propose, View, decide, is_live, pending_ticket
from ftkit.core.snapshots import NewestSnapshot
from ftkit.core.stragglers import Straggler
from ftkit.dashboard.account import NUM_FAULTS, Account, FaultEntry, account, with_parts
from ftkit.dashboard.job import JobView, describe_hosts
from ftkit.etcd.keys import NewestCheckpoint, Stats
from ftkit.groups.store import host_of
from ftkit.telemetry.event_log import ID_LENGTH

if TYPE_CHECKING:
    from ftkit.etcd.space import Space


class MemberStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The status of one replica group according to etcd. Unknown values are None or an empty string."""

    replica_id: str
    state: str
    """The member's state, as it appears in JSON output.

    It is `in epoch` (displayed as "in quorum"), `healing`, `waiting`, `spare`, `starting`, `leaving`,
    `suspect`, `hung` or `gone`.
    """
    rank: int | None = None
    """The group's index in the current quorum, or None if the group is not in that quorum."""
    live: bool = True
    host: str = ""
    address: str = ""
    """The IP address or host name that the group announces to its peers."""
    pid: int = 0
    incarnation: str = ""
    entered_with: str = ""
    """How far the group had trained when it entered the current quorum.

    The format is `<quorum id>-<step>`, for example `3-120`.
    """
    step: int | None = None
    """The step that the quorum has reached.

    The value is None if the group is outside the quorum, or still has to receive the training state from a
    peer.
    """
    num_ranks: int = 1
    behind: str = ""
    """A text that says which rank of this group keeps the group's other ranks waiting."""
    time: float | None = None
    """The Unix time at which the group last published its metrics, such as `steps_per_s`."""
    steps_per_s: float | None = None
    data_s: float | None = None
    """The mean seconds per step spent on loading data.

    `compute_s`, `wait_s` and `recovery_s` give the seconds spent on the other parts of a step.
    """
    compute_s: float | None = None
    wait_s: float | None = None
    recovery_s: float | None = None
    straggler: Straggler | None = None
    """How slow the group is, if it is consistently slower than the others."""
    bad_gradients: int = 0
    """See `Stats.bad_gradients`."""
    bytes_healed: int | None = None
    transfer: tuple[int, int] | None = None
    """The progress of a long state transfer to this group, as (received bytes, total bytes)."""
    inner_steps: int | None = None
    """The number of local optimizer steps in DiLoCo or LocalSGD.

    With these algorithms, the field `step` counts the synchronizations between replicas instead.
    """
    inner_steps_per_s: float | None = None
    phase: str = ""
    section: str = ""
    """The name of the block of code that the script is running.

    A script names a block with `Manager.section`.
    """
    spare: bool = False
    """Whether the group waits outside the quorum, which already has `max_replicas` members."""
    checkpoint_error: str = ""
    """Why the group's last checkpoint has failed."""
    heals_from: tuple[str, ...] = ()
    """The replicas from which this group is currently receiving its state."""
    note: str = ""
    has_left: bool = False
    """Whether the group has exited gracefully."""


class CheckpointSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The newest checkpoint of a job. `step`, `time` and `age_s` are None if there is none yet."""

    step: int | None = None
    time: float | None = None
    """The Unix time at which the checkpoint was completed."""
    age_s: float | None = None
    error: str = ""
    """Why the last attempt to write a checkpoint has failed, or an empty string."""
    non_finite: bool = False
    """Whether the checkpoint has NaN or infinite values which show that training has failed."""
    interval_s: float | None = None
    """The interval that `checkpoint_interval="auto"` has chosen, or None without that setting."""
    snapshot_step: int | None = None
    """The step of the newest snapshot that a running replica group has taken."""
    snapshot_time: float | None = None


class Summary(msgspec.Struct, frozen=True, kw_only=True):
    """The status of a job as a whole."""

    job: str
    state: str
    """The job's state: `training`, `stalled`, `forming`, `waiting` or `empty`."""
    reason: str
    epoch: int
    epoch_time: float | None
    """The Unix time at which the current quorum was formed. `epoch` is that quorum's id."""
    epoch_reason: str
    min_replicas: int
    step: int | None
    """The last known committed step, or the last round in local training."""
    step_time: float | None
    """The Unix time at which `step` was reported."""
    steps_per_s: float | None = None
    """The job's step rate, which is 0 while the job does not train."""
    local: bool
    """Whether the job uses local training (DiLoCo or LocalSGD), in which case `step` counts rounds."""
    departed: tuple[str, ...]
    requests: tuple[str, ...]
    """The drain and evict requests that are still waiting for a replica's acknowledgement."""
    broken: tuple[str, ...]
    goodput: Goodput | None = None
    """The job's productive and lost time, or None before the job's second step."""
    checkpoint: CheckpointSummary | None = None
    """The job's newest checkpoint, or None if the job has no `checkpoint_dir`."""
    hosts: str = ""
    """How many nodes and spare hosts are alive, if the job may have spare hosts."""
    faults: Sequence[FaultEntry] = ()
    """The newest faults, as `ftkit report` lists them."""
    num_faults: int = 0
    course: Course | None = None
    """Where the script's loop will end, if it has declared that."""
    left_s: float | None = None
    """The time until then at the current rate, or None if that is unknown."""
    membership_only: bool = False
    """Whether the members use `Membership`. Such a job has no steps, and is `training` in a quorum."""


class Report(Summary, frozen=True, kw_only=True):
    """The status of a job and of each of its members."""

    time: float
    """The Unix time at which the report was made."""
    epoch_age_s: float | None
    members: tuple[MemberStatus, ...]
    warnings: tuple[str, ...] = ()
    """Problems that do not stop the job yet, such as an etcd that is filling up."""
    alarm: str = ""
    """Why etcd refuses writes. The members' reports are then out of date."""
    expected_replicas: int = 0
    """How many replicas should be training: the setting of that name, or else the size of the quorum."""
    ending: str = ""
    """`finished`, `non-finite` or `stopped` if all replicas have exited, and otherwise empty."""


class Dater:
    """A tracker of how long join requests have been pending and how long members have been missing.

    The tracker remembers when it first saw each request and each absence. It also remembers the job's newest
    step. Reuse one tracker for successive reports.
    """

    def __init__(self) -> None:
        self._tickets: dict[tuple[str, str, int], float] = {}
        self._gone: dict[str, float] = {}
        self._first = True
        self._newest: tuple[Quorum, tuple[Version, float]] | None = None

    def newest(self, job: JobView) -> tuple[Version | None, float]:
        """Return the newest state that the job has reached, and the time of that report.

        A member's report disappears with its lease, so an earlier report counts too. It is forgotten if etcd
        no longer holds the same quorum or a later one, because the job has then been deleted or wiped.
        """
        before = self._newest
        self._newest = None
        quorum = job.quorum
        if quorum is None or not quorum.members:
            return None, 0.0
        known = _reports(job, quorum)
        if before is not None and (quorum.id > before[0].id or quorum == before[0]):
            known.append(before[1])
        self._newest = quorum, max(known)
        return self._newest[1]

    def view(self, job: JobView, policy: Policy, now: float) -> View:
        """Convert the job's etcd keys into the input of `decide`, the function that forms quorums.

        `decide` needs to know how long each request to join has been waiting. On the first call, that time is
        unknown, so each request is assumed to have waited for `gather_window` seconds.
        """
        bare = View(
            members=job.members,
            tickets=job.tickets,
            departed=job.departed,
            quorum=job.quorum,
            finished=job.finished,
        )
        since = now - policy.gather_window if self._first else now
        self._first = False
        entries = () if job.quorum is None else job.quorum.members
        pending = {(r, t.incarnation, t.epoch): r for r in job.tickets if (t := pending_ticket(bare, r))}
        gone = [s.replica_id for s in entries if not is_live(bare, s)]
        self._tickets = {key: self._tickets.get(key, since) for key in pending}
        self._gone = {r: self._gone.get(r, now) for r in gone}
        return msgspec.structs.replace(
            bare,
            tickets_seen={pending[key]: at for key, at in self._tickets.items()},
            gone_since=self._gone,
        )


def report(
    job: JobView,
    policy: Policy,
    *,
    now: float,
    wall: float,
    dater: Dater | None = None,
    space: Space | None = None,
    told: Account | None = None,
) -> Report:
    """Build the report. `now` is monotonic time, and `wall` is Unix time as used in quorum timestamps.

    The faults and the goodput come from `told`, the account of the job's event log, as in `ftkit report`.
    """
    told = told or account(())
    faults = told.faults[-NUM_FAULTS:]
    if job.config is not None:  # Use the settings that the members agreed on, and local values for the rest.
        sizes = ("min_replicas", "max_replicas", "expected_replicas")
        agreed = (*sizes, "start_timeout", "outage_grace", "takeover_after")
        policy = msgspec.structs.replace(policy, **{name: getattr(job.config, name) for name in agreed})
    dater = dater or Dater()
    view = dater.view(job, policy, now)
    state, reason = _state(job, view, policy, now)
    alarm = "" if space is None else space.alarm
    if alarm and state != "empty":
        state = "waiting" if state == "forming" else state
        reason = f"{alarm}, so no quorum can form and the members' reports are old{reason and '; '}{reason}"
    end = ""
    version, reported_at = dater.newest(job)
    silent_s = 0.0 if job.stats else wall - reported_at  # A suspended group's keeper still reports.
    if state == "empty" and not reason and is_silent(view, silent_s, policy.takeover_after):
        state = "stalled"
        reason = "no replica answers, although the job has not ended; its hosts are frozen, cut off or lost"
    elif state == "empty" and not reason:
        is_spoiled = job.checkpoint is not None and job.checkpoint.non_finite
        end, reason = ending(job.finished, exit_of_writer(view), non_finite=is_spoiled)
    step = None if version is None or job.membership_only else version.step
    members = _members(job, view, policy, step, wall)
    rate = _rate(state, members)
    members = tuple(m if m.steps_per_s is None else _with_rate(m, rate) for m in members)
    course = next(
        (s.course for m in members if m.step is not None and (s := job.stats.get(m.replica_id))), None
    )
    num_steps = course and course.num_steps
    quorum = job.quorum
    epoch_time = None if quorum is None else quorum.time or None
    return Report(
        job=job.name,
        time=wall,
        state=state,
        reason=reason,
        epoch=0 if quorum is None else quorum.id,
        epoch_time=epoch_time,
        epoch_age_s=None if epoch_time is None else max(0.0, wall - epoch_time),
        epoch_reason="" if quorum is None else quorum.reason,
        min_replicas=policy.min_replicas,
        step=step,
        step_time=reported_at or None,
        steps_per_s=rate,
        local=any(member.inner_steps for member in members),
        members=members,
        departed=tuple(_departure(gone, with_parts(faults)) for _, gone in sorted(job.departed.items())),
        requests=tuple(f"{c.what} {c.replica_id}" for _, c in sorted(job.control.items())),
        broken=tuple(job.broken),
        goodput=_goodput(job, told, state, wall),
        checkpoint=_checkpoint(job, members, wall),
        hosts=describe_hosts(job),
        faults=faults,
        num_faults=len(told.faults),
        course=course,
        left_s=max(0, num_steps - (step or 0)) / rate if num_steps and rate else None,
        warnings=tuple(filter(None, (space.warning if space else "", _snapshot_failure(job), *_doubts(job)))),
        alarm=alarm,
        expected_replicas=max(
            policy.expected_replicas, policy.min_replicas, len(quorum.members if quorum else ())
        ),
        ending=end,
        membership_only=job.membership_only,
    )


def is_silent(view: View, silent_s: float, takeover_after: float) -> bool:
    """Return whether a job without a live member may still return, because its writer has recorded no exit.

    After `takeover_after`, new replicas would give its members up too.
    """
    has_ended = view.quorum is None or view.finished is not None or exit_of_writer(view) is not None
    return silent_s < takeover_after and not has_ended


def _departure(gone: Departed, faults: Sequence[FaultEntry]) -> str:
    """Describe an exit. The account of its fault overrides the keeper's own record."""
    own = (
        f
        for f in faults
        if f.exited and (f.replica, f.incarnation) == (gone.replica_id, gone.incarnation[-ID_LENGTH:])
    )
    how, host = next(((fault.cause, fault.host) for fault in own), (gone.how or "ended", gone.cause.host))
    return f"{gone.replica_id}: {how}{host and f' on {host}'} at version {gone.version}"


def _checkpoint(job: JobView, members: tuple[MemberStatus, ...], wall: float) -> CheckpointSummary | None:
    if job.config is None or not job.config.checkpoints:
        return None
    newest = job.checkpoint
    error = next((f"{m.replica_id}: {m.checkpoint_error}" for m in members if m.checkpoint_error), "")
    if newest is None or newest.step is None:
        return CheckpointSummary(error=error)
    age_s = max(0.0, wall - newest.time)
    snapshot = max(
        (s.snapshot for s in job.stats.values()), key=lambda one: one.time, default=NewestSnapshot()
    )
    return CheckpointSummary(
        step=newest.step,
        time=newest.time,
        age_s=age_s,
        error=error,
        non_finite=newest.non_finite,
        interval_s=newest.interval_s,
        snapshot_step=snapshot.step,
        snapshot_time=snapshot.time or None,
    )


def _doubts(job: JobView) -> list[str]:
    return [stats.doubt for stats in job.stats.values() if stats.doubt][:3]


def _snapshot_failure(job: JobView) -> str:
    failed = ((name, stats.snapshot.error) for name, stats in job.stats.items() if stats.snapshot.error)
    return next((f"the last snapshot of {name} has failed: {error}" for name, error in failed), "")


def _rate(state: str, members: tuple[MemberStatus, ...]) -> float | None:
    """Return the job's steps per second, or None if the rate is not known yet.

    All replicas run at the same rate. The first replica's measurement is used, because it is updated most
    often.
    """
    if state != "training":
        return 0.0
    return next((m.steps_per_s for m in members if m.step is not None and m.steps_per_s is not None), None)


def _with_rate(member: MemberStatus, rate: float | None) -> MemberStatus:
    """Return a replica's status with the job's step rate filled in, or with 0 if it is not training."""
    return msgspec.structs.replace(member, steps_per_s=0.0 if member.step is None else rate)


def _goodput(job: JobView, told: Account, state: str, wall: float) -> Goodput | None:
    """Return the job's goodput: the fraction of its time that went into successful steps.

    If the job is waiting or stalled, the time since its last step counts as lost.
    """
    totals = job.spent
    if (known := told.goodput) is not None:  # Unlike the job's own totals, the log covers earlier launches.
        totals = Totals(
            productive_s=known.productive_s,
            lost_s=known.lost_s,
            time=known.time,
            trained_share=known.trained_share,
        )
    if totals is None:
        return None
    is_idle = state in ("waiting", "stalled") and not (job.spent and job.spent.end == "finished")
    return totals.goodput(round(max(0.0, wall - totals.time), 3) if is_idle else 0.0)


def _state(job: JobView, view: View, policy: Policy, now: float) -> tuple[str, str]:
    if job.config is None and job.quorum is None and not (job.members or job.tickets or job.departed):
        known = f"; other jobs in etcd: {', '.join(job.others)} (see --job)" if job.others else ""
        return "empty", f"no replica has joined job {job.name} yet{known}"
    if not job.members and job.finished is None and (hosts := describe_hosts(job)):
        return "waiting", f"the ranks are starting, or a node is missing ({hosts})"
    if not job.members:
        return "empty", ""
    quorum = job.quorum
    over = _why_over(job, quorum, view)
    if quorum is not None and not over:
        stall = _why_stalled(job, quorum)
        return "stalled" if stall else "training", stall
    decision = decide(view, sized(view, policy), now)
    if isinstance(decision, Propose):
        names = ", ".join(s.replica_id for s in decision.members)
        return "forming", f"quorum {decision.id} may form with {names} ({decision.reason})"
    return "waiting", f"{over}; {decision.reason}" if over else decision.reason


def _why_stalled(job: JobView, quorum: Quorum) -> str:
    """Return a message if training is stuck, or "" if it is not.

    The keepers decide that, with `StallClock`.
    """
    found = [(entry, job.stats.get(entry.replica_id)) for entry in quorum.members]
    known = [stats for entry, stats in found if stats is not None and stats.incarnation == entry.incarnation]
    newest = max(((stats.epoch, stats.step) for stats in known), default=None)
    stalled_s = max((s.stalled_s for s in known if (s.epoch, s.step) == newest), default=0.0)
    if not stalled_s:
        return ""
    sections = [f"{stats.replica_id} is in section {stats.section!r}" for stats in known if stats.section]
    return "; ".join([f"no step has been committed for at least {stalled_s:.0f} s", *sections[:4]])


def _hang(job: JobView, replica_id: str) -> str:
    """Describe the hang of a replica group that was removed for hanging. Return "" for other groups."""
    stats = job.stats.get(replica_id)
    if stats is None or not stats.hang or replica_id in job.members:
        return ""
    gone = job.departed.get(replica_id)
    return "" if gone is not None and gone.proves(stats.incarnation) else f"hung: {stats.hang}"


def _why_over(job: JobView, quorum: Quorum | None, view: View) -> str:
    """Explain why the current quorum cannot train.

    For example, the quorum was aborted or has lost a member. Return "" if all members are training.
    """
    if quorum is None:
        return "no quorum yet"
    if job.abort is not None and job.abort.epoch >= quorum.id:
        by = f" by {job.abort.by}" if job.abort.by else ""
        return f"quorum {quorum.id} was aborted{by} ({job.abort.why or 'no reason given'})"
    gone = [s.replica_id for s in quorum.members if not is_live(view, s)]
    if gone:
        return f"quorum {quorum.id} has lost {', '.join(gone)}"
    tickets = [(s.replica_id, pending_ticket(view, s.replica_id)) for s in quorum.members]
    out = [r for r, ticket in tickets if ticket is not None and not ticket.leaving]
    return f"{', '.join(out)} stopped training in quorum {quorum.id}" if out else ""


def lasting_reports(
    quorum: Quorum, spent: Totals | None, checkpoint: NewestCheckpoint | None
) -> list[tuple[Version, float]]:
    """Return the states that the job has reached according to keys without a lease, each with its time.

    These keys are all that remains when the members' hosts are lost.
    """
    known = [(quorum.newest(), quorum.time)]
    if spent is not None and spent.version is not None and spent.version.epoch <= quorum.id:
        known.append((spent.version, spent.time))
    # An older checkpoint may hold steps that the job has since gone back from.
    if checkpoint is not None and checkpoint.step is not None and checkpoint.time > quorum.time:
        known.append((Version(quorum.id, checkpoint.step), checkpoint.time))
    return known


def _reports(job: JobView, quorum: Quorum) -> list[tuple[Version, float]]:
    """Return the states that the job has reached according to etcd, each with the time of its report.

    The members report in their periodic metrics, and in the record of their exit. One member's report is
    enough, because all members are at the same step.
    """
    known = lasting_reports(quorum, job.spent, job.checkpoint)
    for entry in quorum.members:
        gone = job.departed.get(entry.replica_id)
        stats = job.stats.get(entry.replica_id)
        if gone is not None and gone.proves(entry.incarnation):
            known.append((gone.version, 0.0))
        if stats is not None and stats.incarnation == entry.incarnation:
            known.append((Version(stats.epoch, stats.step), stats.time))
    return known


def _members(
    job: JobView, view: View, policy: Policy, step: int | None, wall: float
) -> tuple[MemberStatus, ...]:
    """Describe the quorum's members in rank order, followed by the other live groups."""
    entries = () if job.quorum is None else job.quorum.members
    # All members share one heal plan. Computing it per member would take quadratic time.
    part = plan(job.quorum, entries[0].replica_id) if job.quorum is not None and entries else None
    healing = frozenset(() if part is None or job.membership_only else part.healing)
    inside = [
        _member(job, view, s.replica_id, s, rank, part if s.replica_id in healing else None, step)
        for rank, s in enumerate(entries)
    ]
    outside = sorted(set(job.members) - {entry.replica_id for entry in entries if is_live(view, entry)})
    full = 0 < policy.max_replicas <= len(entries)
    hung = [
        MemberStatus(replica_id=name, state="hung", live=False, note=note)
        for name in sorted(job.stats.keys() - {entry.replica_id for entry in entries})
        if (note := _hang(job, name))
    ]
    return (*inside, *(_member(job, view, replica_id, full=full, wall=wall) for replica_id in outside), *hung)


def _member(
    job: JobView,
    view: View,
    replica_id: str,
    entry: QuorumMember | None = None,
    rank: int | None = None,
    heals: Plan | None = None,
    step: int | None = None,
    *,
    full: bool = False,
    wall: float = 0.0,
) -> MemberStatus:
    """Return the status of one replica group.

    The group is either a member of the current quorum, or a running group outside the quorum. A quorum member
    may have exited since the quorum was formed.
    """
    if entry is not None and not is_live(view, entry):
        state, note = _end(job, entry)
        gone = job.departed.get(replica_id)
        return MemberStatus(
            replica_id=replica_id,
            state=state,
            rank=rank,
            live=False,
            incarnation=entry.incarnation,
            entered_with=str(entry.version),
            note=note,
            has_left=gone is not None and gone.proves(entry.incarnation) and gone.cause.kind is Kind.LEFT,
        )
    record = job.members[replica_id]
    stats = job.stats.get(replica_id)
    if stats is None or stats.incarnation != record.incarnation:
        stats = Stats(replica_id=replica_id)  # This incarnation has published no metrics, so `time` is zero.
    healed = stats.time and stats.phase != "healing"
    # The metrics are a few seconds old. If they predate the quorum, the member still has to heal.
    if heals is not None and healed and (stats.epoch, stats.step) >= heals.version:
        heals = None
    state, note = _activity(
        job, view, replica_id, inside=entry is not None, heals=heals is not None, full=full
    )
    if stats.rehearses_since and note == "starting":
        note = f"rehearsing its first step for {max(0.0, wall - stats.rehearses_since):.0f} s"
    has_times = bool(stats.data_s or stats.compute_s or stats.wait_s)
    return MemberStatus(
        replica_id=replica_id,
        state=state,
        rank=rank,
        host=record.host,
        address=host_of(record.rendezvous),
        pid=record.pid,
        incarnation=record.incarnation,
        entered_with="" if entry is None else str(entry.version),
        step=None if heals is not None else step,
        num_ranks=max(1, len(record.transports)),
        behind=stats.behind,
        time=stats.time or None,
        steps_per_s=stats.steps_per_s if stats.time else None,
        data_s=stats.data_s if has_times else None,
        compute_s=stats.compute_s if has_times else None,
        wait_s=stats.wait_s if has_times else None,
        recovery_s=stats.recovery_s if has_times else None,
        straggler=stats.straggler,
        bad_gradients=stats.bad_gradients,
        bytes_healed=stats.bytes_healed if stats.time else None,
        transfer=stats.transfer if stats.transfer[1] else None,
        inner_steps=stats.inner_steps or None,
        inner_steps_per_s=stats.inner_steps_per_s or None,
        phase=stats.phase if job.quorum is None or stats.time >= job.quorum.time else "",
        section=stats.section,
        spare=state == "spare",
        checkpoint_error=stats.checkpoint_error,
        heals_from=() if heals is None else heals.sources,
        note="; ".join(filter(None, (note, _drift(stats)))),
    )


def _end(job: JobView, entry: QuorumMember) -> tuple[str, str]:
    """Describe a quorum member whose process has disappeared from etcd.

    Return a status and a note for the user. The status is `gone` if the process is known to have ended, and
    `hung` if it was removed for hanging. Otherwise the status is `suspect`.
    """
    gone = job.departed.get(entry.replica_id)
    if gone is not None and gone.proves(entry.incarnation):
        return "gone", f"gone: {gone.how or 'ended'}"
    if entry.replica_id in job.members:
        return "gone", "was restarted"
    if hang := _hang(job, entry.replica_id):
        return "hung", hang
    return "suspect", "lease expired, but the process may still be running"


def _activity(
    job: JobView, view: View, replica_id: str, *, inside: bool, heals: bool, full: bool
) -> tuple[str, str]:
    """Describe what a running replica group is doing.

    Return a status, such as `starting` or `waiting`, and a note for the user. The note may be empty.
    """
    asked = [what for what in ("drain", "evict") if f"{what}/{replica_id}" in job.control]
    ticket = pending_ticket(view, replica_id)
    held = job.members[replica_id].last_holder_of
    stats = job.stats.get(replica_id)
    if ticket is None and held is not None:
        state = "hung" if stats is not None and stats.hang else "waiting"
        note = f"is busy or hangs, and no other replica holds the state of step {held.step}"
    elif ticket is None:
        state = "starting" if not inside else "healing" if heals else "in epoch"
        note = "" if inside else state
    elif ticket.leaving:
        state = "leaving"
        note = "is leaving"
    elif apart := [name for name in ticket.unreached if name in job.members]:
        state = "waiting"
        note = f"has no working connection with {', '.join(apart[:8])}"
    elif full:
        state = "spare"
        note = "spare: takes the next place that is free"
    else:
        state = "waiting"
        note = f"asks to join at step {ticket.version.step}"
    return state, f"asked to {' and '.join(asked)}" if asked else note


def remark(member: MemberStatus) -> str:
    """Combine all remarks about a member into one string."""
    heals = f"heals from {', '.join(member.heals_from[:8])}" if member.heals_from else ""
    if member.transfer is not None:
        done, total = member.transfer
        heals = f"{heals or 'copies the state'}: {100 * done // total} % of {total / 1e6:.0f} MB"
    section = f"in section {member.section!r}" if member.section else ""
    slow = "" if member.straggler is None else f"straggler: {member.straggler}"
    bad = f"steps with bad gradients: {member.bad_gradients}" if member.bad_gradients else ""
    return "; ".join(filter(None, (heals, slow, bad, section, member.behind, member.note)))


def _drift(stats: Stats) -> str:
    """Describe when and how often a member's state differed from the state of its peers.

    The text also says that the state was repaired. Return "" if the state never differed.
    """
    often = "" if stats.drifted == 1 else f" ({stats.drifted} times so far)"
    return f"its state diverged at step {stats.drifted_at}{often}, and was healed" if stats.drifted else ""
