"""Say how a job is doing: who is in, in which quorum and step, who heals, and why there is no quorum.

Each member publishes its figures every few seconds, so that they are of different age. The step is one for
all members of a quorum, and the rest says when it was told.

Pure: keys in, a report out. The reason is the one that the job's proposers give themselves (`decide`).
"""

from __future__ import annotations

import msgspec

from ftkit.core.heal_plan import Plan, plan
from ftkit.core.model import Policy, Quorum, Seat, Version
from ftkit.core.quorum import Propose, View, decide, is_live, standing_ticket
from ftkit.dashboard.job import Job
from ftkit.etcd.keys import Stats


class Member(msgspec.Struct, frozen=True, kw_only=True):
    """One replica group as etcd shows it; None and "" where nothing is known."""

    replica_id: str
    state: str
    """`in epoch`, `healing`, `waiting`, `spare`, `starting`, `leaving`, `suspect` or `gone`."""
    rank: int | None = None
    """Its replica rank in the current quorum; None: not in it."""
    live: bool = True
    host: str = ""
    pid: int = 0
    incarnation: str = ""
    entered_with: str = ""
    """The version with which it entered the current quorum."""
    step: int | None = None
    """Members of a quorum take their steps together; None for one that has yet to heal, or is in none."""
    num_ranks: int = 1
    behind: str = ""
    """For which of its ranks the others wait."""
    time: float | None = None
    """When it published the figures that follow, seconds since 1970."""
    steps_per_s: float | None = None
    compute_s: float | None = None
    wait_s: float | None = None
    bytes_healed: int | None = None
    inner_steps: int | None = None
    """With local training: steps of the script's own optimizer, while `step` counts rounds."""
    inner_steps_per_s: float | None = None
    phase: str = ""
    spare: bool = False
    """All places of the quorum are taken; it gets the next one that is free."""
    heals_from: tuple[str, ...] = ()
    """Whom it receives its state from at present."""
    note: str = ""


class Summary(msgspec.Struct, frozen=True, kw_only=True):
    """What there is to say of a job as a whole."""

    job: str
    state: str
    """`training`, `forming`, `waiting` or `empty`."""
    reason: str
    epoch: int
    epoch_time: float | None
    """When it was formed, seconds since 1970."""
    epoch_reason: str
    min_replicas: int
    step: int | None
    """The last committed one that is known; with local training, round."""
    step_time: float | None
    """When that was told, seconds since 1970."""
    local: bool
    """The members train alone and average now and then: steps are rounds."""
    departed: tuple[str, ...]
    requests: tuple[str, ...]
    """Operators' requests that have not been acknowledged."""
    broken: tuple[str, ...]


class Report(Summary, frozen=True, kw_only=True):
    """How a job is doing."""

    time: float
    """When this was so, seconds since 1970."""
    epoch_age_s: float | None
    members: tuple[Member, ...]


class Dater:
    """Remember since when tickets stand and seats are empty, over several looks at a job."""

    def __init__(self) -> None:
        self._tickets: dict[tuple[str, str, int], float] = {}
        self._gone: dict[str, float] = {}
        self._first = True

    def view(self, job: Job, policy: Policy, now: float) -> View:
        """Return the view that `decide` wants; what stood at the first look is taken to have gathered."""
        bare = View(
            members=job.members,
            tickets=job.tickets,
            departed=job.departed,
            quorum=job.quorum,
            finished=job.finished,
        )
        since = now - policy.gather_window if self._first else now
        self._first = False
        seats = () if job.quorum is None else job.quorum.seats
        standing = {(r, t.incarnation, t.epoch): r for r in job.tickets if (t := standing_ticket(bare, r))}
        gone = [s.replica_id for s in seats if not is_live(bare, s)]
        self._tickets = {key: self._tickets.get(key, since) for key in standing}
        self._gone = {r: self._gone.get(r, now) for r in gone}
        return msgspec.structs.replace(
            bare,
            tickets_seen={standing[key]: at for key, at in self._tickets.items()},
            gone_since=self._gone,
        )


def report(job: Job, policy: Policy, *, now: float, wall: float, dater: Dater | None = None) -> Report:
    """Describe the job; `now` is monotonic, `wall` the time of day that quorums are stamped with."""
    if job.config is not None:  # what its members have agreed on; the rest is our own
        sizes = ("min_replicas", "max_replicas", "expected_replicas")
        agreed = (*sizes, "start_timeout", "outage_grace", "takeover_after")
        policy = msgspec.structs.replace(policy, **{name: getattr(job.config, name) for name in agreed})
    view = (dater or Dater()).view(job, policy, now)
    state, reason = _state(job, view, policy, now)
    version, told = _newest(job)
    step = None if version is None else version.step
    members = _members(job, view, policy, step)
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
        step_time=told or None,
        local=any(member.inner_steps for member in members),
        members=members,
        departed=tuple(
            f"{d.replica_id}: {d.how or 'ended'}{' on ' + d.host if d.host else ''} at version {d.version}"
            for _, d in sorted(job.departed.items())
        ),
        requests=tuple(f"{c.what} {c.replica_id}" for _, c in sorted(job.control.items())),
        broken=tuple(job.broken),
    )


def _state(job: Job, view: View, policy: Policy, now: float) -> tuple[str, str]:
    if job.config is None and job.quorum is None and not (job.members or job.tickets or job.departed):
        known = f"; etcd knows {', '.join(job.others)} (see --job)" if job.others else ""
        return "empty", f"no replica group has joined job {job.name} yet{known}"
    if not job.members:
        end = "" if job.finished is None else f"training has finished at step {job.finished.version.step}; "
        return "empty", f"{end}no replica group is running"
    quorum = job.quorum
    over = _why_over(job, quorum, view)
    if quorum is not None and not over:
        return "training", ""
    decision = decide(view, policy, now)
    if isinstance(decision, Propose):
        names = ", ".join(s.replica_id for s in decision.seats)
        return "forming", f"quorum {decision.id} may form of {names} ({decision.reason})"
    return "waiting", f"{over}; {decision.reason}" if over else decision.reason


def _why_over(job: Job, quorum: Quorum | None, view: View) -> str:
    """Say why nobody can commit in the current quorum, or "" when all its members are at work in it."""
    if quorum is None:
        return "no quorum yet"
    if job.abort is not None and job.abort.epoch >= quorum.id:
        by = f" by {job.abort.by}" if job.abort.by else ""
        return f"quorum {quorum.id} was aborted{by} ({job.abort.why or 'no reason given'})"
    gone = [s.replica_id for s in quorum.seats if not is_live(view, s)]
    if gone:
        return f"quorum {quorum.id} has lost {', '.join(gone)}"
    tickets = [(s.replica_id, standing_ticket(view, s.replica_id)) for s in quorum.seats]
    out = [r for r, ticket in tickets if ticket is not None and not ticket.leaving]
    return f"{', '.join(out)} stepped out of quorum {quorum.id}" if out else ""


def _newest(job: Job) -> tuple[Version | None, float]:
    """Return the newest version that the current quorum is known to have reached, and when that was told.

    All its members commit each step together, so what one of them has published or left with is true of all.
    """
    quorum = job.quorum
    if quorum is None or not quorum.seats:
        return None, 0.0
    known = [(quorum.newest(), quorum.time)]
    for seat in quorum.seats:
        gone, stats = job.departed.get(seat.replica_id), job.stats.get(seat.replica_id)
        if gone is not None and gone.proves(seat.incarnation):
            known.append((gone.version, 0.0))
        if stats is not None and stats.incarnation == seat.incarnation:
            known.append((Version(stats.epoch, stats.step), stats.time))
    return max(known)


def _members(job: Job, view: View, policy: Policy, step: int | None) -> tuple[Member, ...]:
    """Describe the members of the quorum in rank order, then the other live ones."""
    seats = () if job.quorum is None else job.quorum.seats
    # Who heals from whom is the same for all: planning it for each would cost the square of their number.
    part = plan(job.quorum, seats[0].replica_id) if job.quorum is not None and seats else None
    healing = frozenset(() if part is None else part.healing)
    inside = [
        _member(job, view, s.replica_id, s, rank, part if s.replica_id in healing else None, step)
        for rank, s in enumerate(seats)
    ]
    outside = sorted(set(job.members) - {seat.replica_id for seat in seats if is_live(view, seat)})
    full = 0 < policy.max_replicas <= len(seats)
    return (*inside, *(_member(job, view, replica_id, full=full) for replica_id in outside))


def _member(
    job: Job,
    view: View,
    replica_id: str,
    seat: Seat | None = None,
    rank: int | None = None,
    heals: Plan | None = None,
    step: int | None = None,
    *,
    full: bool = False,
) -> Member:
    """Describe a member of the quorum, who may be gone, or one who waits outside of it."""
    if seat is not None and not is_live(view, seat):
        state, note = _end(job, seat)
        return Member(
            replica_id=replica_id,
            state=state,
            rank=rank,
            live=False,
            incarnation=seat.incarnation,
            entered_with=str(seat.version),
            note=note,
        )
    record, stats = job.members[replica_id], job.stats.get(replica_id)
    if stats is None or stats.incarnation != record.incarnation:
        stats = Stats(replica_id=replica_id)  # of no time: it has published none
    healed = stats.time and stats.phase != "healing"
    # Figures are seconds old: they may be from before the quorum, and then the member is yet to heal.
    if heals is not None and healed and (stats.epoch, stats.step) >= heals.version:
        heals = None
    state, note = _standing(
        job, view, replica_id, inside=seat is not None, heals=heals is not None, full=full
    )
    return Member(
        replica_id=replica_id,
        state=state,
        rank=rank,
        host=record.host,
        pid=record.pid,
        incarnation=record.incarnation,
        entered_with="" if seat is None else str(seat.version),
        step=None if heals is not None else step,
        num_ranks=max(1, len(record.transports)),
        behind=stats.behind,
        time=stats.time or None,
        steps_per_s=stats.steps_per_s if stats.time else None,
        compute_s=stats.compute_s or None,
        wait_s=stats.wait_s or None,
        bytes_healed=stats.bytes_healed if stats.time else None,
        inner_steps=stats.inner_steps or None,
        inner_steps_per_s=stats.inner_steps_per_s or None,
        phase=stats.phase if job.quorum is None or stats.time >= job.quorum.time else "",
        spare=state == "spare",
        heals_from=() if heals is None else heals.sources,
        note="; ".join(filter(None, (note, _drift(stats)))),
    )


def _end(job: Job, seat: Seat) -> tuple[str, str]:
    """Say in one word and in more how a member of the quorum is gone."""
    gone = job.departed.get(seat.replica_id)
    if gone is not None and gone.proves(seat.incarnation):
        return "gone", f"gone: {gone.how or 'ended'}"
    if seat.replica_id in job.members:
        return "gone", "was started again"
    return "suspect", "gone without proof of death (lease ran out)"


def _standing(
    job: Job, view: View, replica_id: str, *, inside: bool, heals: bool, full: bool
) -> tuple[str, str]:
    """Say how a live member is placed: in one word, and in more where there is more to say."""
    asked = [what for what in ("drain", "evict") if f"{what}/{replica_id}" in job.control]
    ticket = standing_ticket(view, replica_id)
    if ticket is None:
        state = "starting" if not inside else "healing" if heals else "in epoch"
        note = "" if inside else state
    elif ticket.leaving:
        state, note = "leaving", "is leaving"
    elif full:
        state, note = "spare", "spare: takes the next place that is free"
    else:
        state, note = "waiting", f"asks for quorum {ticket.epoch} with version {ticket.version}"
    return state, f"asked to {' and '.join(asked)}" if asked else note


def remark(member: Member) -> str:
    """Return what is to be said of a member in words."""
    heals = f"heals from {', '.join(member.heals_from[:8])}" if member.heals_from else ""
    return "; ".join(filter(None, (heals, member.behind, member.note)))


def _drift(stats: Stats) -> str:
    """Say how often a member held another state than the others, and had to heal."""
    often = "" if stats.drifted == 1 else f" ({stats.drifted} times so far)"
    return f"its state differed at step {stats.drifted_at}{often}, and was healed" if stats.drifted else ""
