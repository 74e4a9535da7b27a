"""Track a job's etcd keys and build the view that a dashboard displays.

This module does no I/O. It receives key listings, key changes and the current time, and returns a
`BoardView`. The view's fields are chosen explicitly, so it never contains the job's token, addresses or other
data that members exchange. Every list and string has a bounded size, regardless of the size of the job or its
values.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from ftkit.core.goodput import Goodput, Totals
from ftkit.core.model import Policy, Quorum
from ftkit.dashboard.chart import Chart
from ftkit.dashboard.health import TRAINING, FormerMembers, ProgressWatch, expected_replicas, is_lost, judge
from ftkit.dashboard.job import decode, parse
from ftkit.dashboard.status import Dater, MemberStatus, Report, Summary, remark, report
from ftkit.dashboard.text import clip, state_label
from ftkit.dashboard.timeline import NUM_SPANS, JobTimeline, Moment, QuorumSpan, is_trouble
from ftkit.etcd.keys import JobKeys

if TYPE_CHECKING:
    from ftkit.etcd.client import KV
    from ftkit.etcd.space import Space
    from ftkit.etcd.watch import WatchEvent

NUM_MEMBERS = 200
NUM_MOMENTS = 200
NUM_LISTED = 20
NUM_RATES = 180
NUM_MEMBER_RATES = 30


class Row(MemberStatus, frozen=True, kw_only=True):
    """One row of the member table. Its `note` combines all remarks about the member."""

    rates: tuple[float, ...]
    """The member's recently reported steps per second."""
    lost: bool
    """Whether the replica has failed and has not rejoined. The value is False if it left gracefully."""


class BoardView(Summary, frozen=True, kw_only=True):
    """Everything that a dashboard displays. Times are Unix timestamps."""

    health: str
    """One of `ftkit.dashboard.health.HEALTHS`."""
    problem: str
    """Why the job is not healthy."""
    num_training: int
    expected_replicas: int
    num_lost: int
    num_stragglers: int
    has_ended: bool
    """Whether all replicas have exited. An etcd that was started for the job then stops too."""
    progress_time: float | None
    """The time at which the dashboard last saw the job's step number change or first appear."""
    counts: dict[str, int]
    """The number of members in each state."""
    rows: tuple[Row, ...]
    num_hidden: int
    """The number of members that did not fit into `rows`. Healthy members are left out first."""
    rates: tuple[tuple[float, float], ...]
    """The job's throughput as (time, steps per second) pairs."""
    spans: tuple[QuorumSpan, ...]
    moments: tuple[Moment, ...]
    """The recent events, oldest first."""
    counters: Totals | None = None
    """The seconds of `goodput` for Prometheus. They stand still where a resume has lowered those."""
    chart: Chart = Chart()
    etcd_error: str = ""
    etcd_bytes: int | None = None
    etcd_quota_bytes: int | None = None
    warnings: tuple[str, ...] = ()


class Board:
    """The dashboard's copy of a job's etcd keys, with the recent events and step rates.

    The caller passes in changes from etcd, and calls `view` to get the data to display. This class is not
    thread-safe.
    """

    def __init__(self, job: str, policy: Policy) -> None:
        self.timeline = JobTimeline(job)
        self._name = job
        self._keys = JobKeys(job)
        self.range = (self._keys.prefix, self._keys.timeline)
        """The range of etcd keys that the dashboard watches.

        The range excludes the history of past quorums, because that history can be large.
        """
        self.others: list[str] = []
        """The names of some other jobs in etcd, if this job does not exist."""
        self._policy = policy
        self._dater = Dater()
        self._former = FormerMembers()
        self._pace = ProgressWatch()
        self._counters = Totals()
        self._moments: list[Moment] = []
        self._rates: deque[tuple[float, float]] = deque(maxlen=NUM_RATES)
        self._member_rates: dict[str, deque[tuple[float, float]]] = {}

    def listed(self, keys: Iterable[KV], history: Iterable[KV], wall: float) -> None:
        """Update the board after all watched keys have been read from etcd.

        `history` holds the etcd entries of the past quorums that have not been displayed yet.
        """
        first = not self.timeline.complete
        found = {kv.key: kv.value for kv in (*history, *keys)}
        moments = self.timeline.listed(found, num_history=NUM_SPANS)
        if first:  # Members in the first listing may have joined days ago.
            moments = [msgspec.structs.replace(m, earlier=True) for m in moments]
        self._tell(moments, wall)

    def changed(self, changes: Iterable[WatchEvent], wall: float) -> None:
        """Update the board with changes that an etcd watch has reported, in their order.

        `wall` is the current Unix time.
        """
        self._tell([m for change in changes for m in self.timeline.changed(change.key, change.value)], wall)
        self._tell(self.timeline.logged(), wall)

    def untold(self, keys: Iterable[KV]) -> tuple[str, str] | None:
        """Return the etcd key range of the quorums that have not been displayed yet.

        The result is None if there are no such quorums. `keys` holds all watched etcd entries, including the
        entry of the current quorum.
        """
        value = self._keys.whole_quorum({kv.key: kv.value for kv in keys}.get)
        quorum = decode(value, Quorum)
        spans = self.timeline.spans
        last = spans[-1].epoch if spans else 0
        if isinstance(quorum, str) or quorum.id <= last:
            return None
        first = max(1, last + 1, quorum.id - NUM_SPANS + 1)
        return self._keys.timeline_of(first), self._keys.timeline_of(quorum.id + 1)

    def view(self, now: float, wall: float, etcd_error: str = "", space: Space | None = None) -> BoardView:
        """Return the data to display. `now` is monotonic time, and `wall` is a Unix timestamp."""
        job = parse(self._name, self.timeline.known)
        job.others = self.others
        status = report(
            job, self._policy, now=now, wall=wall, dater=self._dater, space=space, told=self.timeline.told
        )
        self._pace.update(status)
        self._sample(status, wall)
        spans = tuple(self.timeline.spans)
        members = self._former.update(job, status, spans)
        num_training = sum(m.rank is not None and m.state in TRAINING for m in members)
        num_lost = sum(map(is_lost, members))
        expected = expected_replicas(job, spans, num_training, num_lost)
        health, problem = judge(
            status,
            num_training=num_training,
            expected=expected,
            etcd_error=etcd_error,
        )
        shown = members if len(members) <= NUM_MEMBERS else sorted(members, key=is_unremarkable)
        return BoardView(
            **{name: _short(getattr(status, name)) for name in Summary.__struct_fields__},
            health=health,
            problem=clip(problem),
            num_training=num_training,
            expected_replicas=expected,
            num_lost=num_lost,
            num_stragglers=sum(member.straggler is not None for member in members),
            has_ended=bool(status.ending and status.epoch),
            progress_time=self._pace.moved_at,
            counts=dict(Counter(member.state for member in members)),
            rows=tuple(map(self._row, shown[:NUM_MEMBERS])),
            num_hidden=max(0, len(members) - NUM_MEMBERS),
            rates=tuple(self._rates),
            spans=self.timeline.history(),
            counters=self._count(status.goodput),
            chart=self.timeline.chart,
            moments=tuple(self._moments),
            etcd_error=clip(etcd_error),
            etcd_bytes=None if space is None else space.size or None,
            etcd_quota_bytes=None if space is None else space.quota,
            warnings=() if etcd_error and status.ending else status.warnings,
        )

    def _count(self, goodput: Goodput | None) -> Totals | None:
        """Return counters that fall only if the job has begun anew, because a fall reads as a reset."""
        if goodput is None:
            return None
        totals = Totals(productive_s=goodput.productive_s, lost_s=goodput.lost_s, replaces=-1.0)
        is_new = totals.productive_s < self._counters.productive_s / 2
        self._counters = totals if is_new else totals.after(self._counters)
        return self._counters

    def _tell(self, moments: Sequence[Moment], wall: float) -> None:
        """Add events, and drop the earlier versions of the faults that the account has revised."""
        if not moments:
            return
        revised = {moment.id for moment in moments} - {""}
        troubles = self.timeline.troubles()
        for known in list(self._moments):
            if known.id in revised or (is_trouble(known) and (known.time, known.text) not in troubles):
                self._moments.remove(known)
        for moment in moments[-NUM_MOMENTS:]:
            shown = msgspec.structs.replace(moment.stamped(wall), text=clip(moment.text))
            at = len(self._moments)
            while shown.logged and at and (self._moments[at - 1].time or 0.0) > (shown.time or 0.0):
                at -= 1
            if not shown.logged or shown not in self._moments:  # A new etcd receives the old events again.
                self._moments.insert(at, shown)
        del self._moments[:-NUM_MOMENTS]

    def _sample(self, status: Report, wall: float) -> None:
        """Record the steps per second of each member, and of the job as a whole."""
        members = status.members
        before = self._member_rates
        empty = deque[tuple[float, float]](maxlen=NUM_MEMBER_RATES)
        self._member_rates = {m.replica_id: before.get(m.replica_id, empty.copy()) for m in members}
        for member in members:
            rates = self._member_rates[member.replica_id]
            if member.time is not None and (not rates or rates[-1][0] != member.time):
                rates.append((member.time, round(member.steps_per_s or 0.0, 3)))
        if status.steps_per_s is not None and (not self._rates or wall >= self._rates[-1][0] + 1.0):
            self._rates.append((round(wall, 1), round(status.steps_per_s, 3)))

    def _row(self, member: MemberStatus) -> Row:
        known: dict[str, Any] = msgspec.structs.asdict(member)
        known |= {"behind": "", "heals_from": (), "note": remark(member), "lost": is_lost(member)}
        rates = self._member_rates.get(member.replica_id, ()) if member.live else ()
        return Row(**{name: _short(value) for name, value in known.items()}, rates=tuple(r for _, r in rates))


def is_unremarkable(member: MemberStatus) -> bool:
    """Return whether a replica is training normally.

    Sorting by this function puts the replicas with problems first, so that a shortened list still shows them.
    """
    return member.state == "in epoch" and member.straggler is None and not member.bad_gradients


def _short(value: Any) -> Any:
    """Shorten a value so that it fits on the dashboard.

    A long string is cut off. A long tuple keeps its first items, followed by a text such as "and 5 more".
    Other values are returned unchanged.
    """
    if isinstance(value, tuple):
        more = len(value) - NUM_LISTED
        return (*map(_short, value[:NUM_LISTED]), *([f"and {more} more"] if more > 0 else []))
    return clip(value) if isinstance(value, str) else value


def counted(counts: Mapping[str, int]) -> str:
    """Format the number of members in each state."""
    return ", ".join(
        f"{n} {state_label(state)}" for state, n in sorted(counts.items(), key=lambda i: (-i[1], i[0]))
    )
