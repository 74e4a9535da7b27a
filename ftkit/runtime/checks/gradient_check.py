"""Name the replica whose own gradients are bad, and carry out the decisions of `core/triage.py`.

A healthy step adds one number to the vote. The ranks exchange their norms only if that number is set: after
an alarming norm, in the first steps, and in every 50th.
"""

from __future__ import annotations

import json
import logging
import math
import textwrap
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import msgspec

from ftkit.core.model import FRESH, Quorum, Record
from ftkit.core.rank import OTHERS, GiveUpReason
from ftkit.core.triage import (
    WARM_UP,
    Action,
    Data,
    Measurement,
    Recent,
    StepFinding,
    Triage,
    combine,
    suspects_of,
)
from ftkit.errors import FtkitError, GroupError
from ftkit.runtime.feature import Feature, Numbers
from ftkit.runtime.features.meter import Meter
from ftkit.runtime.step.training_step import TrainingStep

logger = logging.getLogger(__name__)

_SKIPS = 16
"""The number of skipped updates in a row that takes torch's initial loss scale down to 1."""
_VERDICTS = 256
"""How many excluded replicas the job remembers."""
_CALM, _ALARM = Numbers(job=(0,)), Numbers(job=(1,))
_TRIAL = "the replicas have tried each other's batches, so the step is repeated (check_gradients)"
_ADVICE = "Set check_gradients to repeat such a step, and to exclude a sick replica or skip a bad batch"


class DrawnBatches(ABC):
    """A loader's feature, through which the check moves or skips the batches of the running step."""

    @abstractmethod
    def mobility(self) -> Data:
        """Return how the replicas could swap the batches, or `UNKNOWN` without any."""

    @abstractmethod
    def num_skipped_before(self) -> int:
        """Return how many batches were skipped directly before this rank's, in the same lane."""

    @abstractmethod
    def describe_batches_of(self, replicas: Collection[str]) -> str:
        """Name the samples that these replicas have drawn, or return "" without any."""

    @abstractmethod
    def skip_batches_of(self, replicas: Collection[str]) -> None:
        """Skip for good the batches that these replicas have drawn. The step is not approved."""


class GradientCheck(Feature):
    """Reviews each step before it is committed."""

    in_local_training = False  # A round checks the replicas' updates instead.

    def __init__(self, step: TrainingStep, meter: Meter) -> None:
        self._meter = meter
        self._step = step
        self._quorums = step.quorums
        self._name = step.rank.replica_id
        settings = step.quorums.settings
        self._triage = Triage(is_on=settings.check_gradients, most_faults=OTHERS * settings.max_retries)
        self._recent = Recent()
        self._own = Measurement(())
        self._lag: int | None = 0
        """By how many steps `_own` is late. It is None if the GPU has delivered no norms in this step."""
        self._is_muted = self._is_trial = False
        self._begins_iteration = True
        self._probation: dict[str, int] = {}
        """For each replica that was excluded, how many clean steps it still owes if it returns."""
        self._num_skips = 0
        self._logged: Counter[tuple[str, ...]] = Counter()

    def greeting(self) -> Sequence[int]:
        """Return the numbers with which the members compare their evidence."""
        return self._triage.greeting()

    def met(self, quorum: Quorum, records: Mapping[str, Record], reduced: Sequence[int]) -> None:
        """Exclude the sick members, now that another member is known to hold the state."""
        rank = self._step.rank
        assert rank.plan is not None, "the rendezvous has made a plan"
        # Before the first commit, the plan has one source although any member's state would do.
        holders = self._quorums.members() if rank.plan.version == FRESH else rank.plan.sources
        action, names, _ = self._triage.met(reduced, holders)
        if names and action is Action.RETIRE:
            rank.dismiss(
                names, GiveUpReason.FAILS, f"the gradients of {', '.join(names)} stay bad; {action.value}"
            )
        elif names:
            why = f"{', '.join(names)} keeps computing bad gradients, and its peers do not (check_gradients)"
            self._probation = dict(
                [*self._probation.items(), *dict.fromkeys(names, WARM_UP).items()][-_VERDICTS:]
            )
            if self._name in names and self._quorums.settings.group_rank == 0:
                self._quorums.log_event("sick", why, replica=self._name)
            rank.dismiss(names, GiveUpReason.SICK, why)

    def save_entries(self) -> Mapping[str, object]:
        """Return the recent norms and the verdicts, so that a resumed job judges as this one does."""
        found = {"norms": [*self._recent.norms], "probation": self._probation}
        return {"gradient_check": json.dumps(found)} if self._recent.norms or self._probation else {}

    def load_entries(self, entries: Mapping[str, Any]) -> None:
        """Adopt the verdicts, and the recent norms unless this rank has its own."""
        found = json.loads(entries.get("gradient_check", "{}"))
        self._probation = found.get("probation", {})
        if not self._recent.norms:
            for norm in found.get("norms", ()):
                self._recent.add([norm])

    def on_begin(self) -> None:
        """Move the batches if the step repeats a suspect one."""
        step = self._step
        triage = self._triage
        if not (triage.is_on or self._is_muted):
            return
        muted = triage.muted(step.begun_by)
        # Only the averages show whether a muted replica still spoils its peers' passes.
        step.passes.norms.begin(is_exact=triage.is_on, withholds=triage.is_on and not muted)
        self._is_muted = self._name in muted
        self._begins_iteration = step.rank.loop.is_at_top
        self._is_trial = triage.is_trial(step.begun_by)
        step.arrange(triage.takers(step.begun_by), is_muted=self._is_muted)

    def ballot(self) -> Numbers:
        """Return whether the ranks must exchange their norms."""
        step = self._step
        if step.rank.error or step.collectives.failed:
            return _CALM
        self._lag = 0
        if step.has_peers or self._triage.is_on:
            # The vote waits for this copy anyway, and it is the last one.
            is_finite = step.collectives.finite
            norms = [] if self._is_muted and is_finite else step.passes.norms.read()
        else:  # The norms only feed the log and the counters, so the step does not wait for them.
            norms, self._lag = step.passes.norms.read_arrived() or ([], None)
        self._own = Measurement(norms)
        if self._triage.is_on:
            self._own = self._own._replace(
                limit=self._recent.limit,
                is_compared=self._recent.is_compared(step.current_step),
                on_probation=self._name in self._probation,
            )
        return _ALARM if self._own.is_alarming or self._is_trial or self._triage.is_searching else _CALM

    def approves(self, reduced: Numbers) -> bool:
        """Return whether the step may be committed."""
        reports = self._exchange() if reduced.job[0] else {}
        if reports is None:
            return False
        iteration = self._step.rank.loop
        finding = self._triage.judge(
            reports,
            begins_iteration=self._begins_iteration,
            ends_iteration=iteration.is_at_top,
            is_repeated=iteration.is_repeated,
            is_trial=self._is_trial,
        )
        why = self._announce(finding, reports) if finding.names else _TRIAL
        if finding.action is Action.COMMIT:
            self._count_update(finding, reports)
            return True
        if finding.action is Action.SKIP:
            for loader in self._loaders():
                loader.skip_batches_of(finding.names)
        self._quorums.fail(FtkitError(why))
        self._step.rank.dismiss(
            tuple(reports) if finding.action is Action.GIVE_UP else (), GiveUpReason.FAILS, why
        )
        return False

    def _loaders(self) -> list[DrawnBatches]:
        return [feature for feature in self._quorums.features if isinstance(feature, DrawnBatches)]

    def _exchange(self) -> dict[str, Measurement] | None:
        """Return the report of each member. After a failure, return None on all ranks of this group."""
        quorums = self._quorums
        encode = msgspec.msgpack.encode
        decode = msgspec.msgpack.decode
        data = max((one.mobility() for one in self._loaders()), default=Data.UNKNOWN)
        num_skipped = max((one.num_skipped_before() for one in self._loaders()), default=0)
        scale = self._step.passes.norms.loss_scale(
            reads=self._own.highest == math.inf
        )  # Only an overflow needs it.
        own = self._own._replace(data=data, loss_scale=scale, num_skipped=num_skipped)
        try:
            planes = [
                quorums.connections.votes.all_gather(encode((self._name, quorums.settings.group_rank, own)))
            ]
        except GroupError as error:
            quorums.fail(error)
            quorums.abort_collectives()
            planes = [[]]
        if (group := quorums.connections.group_votes) is not None:
            planes = list(map(decode, self._step.in_group(lambda: group.all_gather(encode(planes[0])))))
        if not all(planes):
            return None
        ranks: dict[str, list[Measurement]] = {name: [] for name in quorums.members()}
        for part in sorted(
            {part for plane in planes for part in plane}
        ):  # The planes may be one and the same.
            name, _, report = decode(part, type=tuple[str, int, Measurement])
            ranks[name].append(report)
        return {name: combine(reports) for name, reports in ranks.items()}

    def _announce(self, finding: StepFinding, reports: Mapping[str, Measurement]) -> str:
        """Log and record a finding, and return its description."""
        action, names, _ = finding
        norm = suspects_of(reports)[names[0]]
        if self._name in names and len(names) < len(reports):
            self._meter.note_bad_gradients()
        who = "all replicas" if 1 < len(names) == len(reports) else ", ".join(names[:8])
        what = f"far above the usual ones (norm {norm:.3g})" if math.isfinite(norm) else "not finite"
        number = self._step.current_step + 1 - (self._lag or 0)
        why = f"the gradients of {who} are {what} in step {number}; {action.value}"
        if action is Action.COMMIT:  # This may happen in every step.
            self._logged[names] += 1
            if self._logged[names].bit_count() > 1:
                return why
        if action not in (Action.REPEAT, Action.EXCLUDE):
            why += self._origin(names)
        self._quorums.record("bad_gradients", members=list(names), action=action.name.lower())
        if self._quorums.settings.group_rank == 0:
            if action is Action.SKIP and self._name == names[0]:
                self._quorums.log_event("skipped", why)
            logger.warning("%s", why if self._triage.is_on else f"{why}. {_ADVICE}")
        return why

    def _origin(self, names: Collection[str]) -> str:
        """Return the sentences that name the samples behind these replicas' gradients."""
        if self._lag != 0:  # The loaders know only the running step's samples.
            return ""
        batches = (loader.describe_batches_of(names) for loader in self._loaders())
        return "".join(f". They come from {textwrap.shorten(one, 600)}" for one in batches if one)

    def _count_update(self, finding: StepFinding, reports: Mapping[str, Measurement]) -> None:
        """Remember a committed step's norms, or count its time as lost if the scaler skips its update."""
        if self._lag is None and not finding.overflows:
            return
        self._num_skips = self._num_skips + 1 if finding.overflows else 0
        if not finding.overflows:
            if self._triage.is_on:
                self._recent.add(self._own.norms)
                owed = {name: left - (name in reports) for name, left in self._probation.items()}
                self._probation = {name: left for name, left in owed.items() if left}
            return
        self._quorums.timer.discard()
        if self._num_skips > _SKIPS and self._num_skips.bit_count() > 1:
            return
        names = [*suspects_of(reports)][:8]
        if (self._name, self._quorums.settings.group_rank) == (names[0], 0):
            why = f"the GradScaler has skipped the update: the gradients of {', '.join(names)} are not finite"
            self._quorums.log_event("skipped", why + self._origin(names))
        if self._num_skips >= _SKIPS:
            logger.warning(
                "the GradScaler has skipped %d updates in a row, so the model is not training: the "
                "gradients of %s are not finite",
                self._num_skips,
                ", ".join(names),
            )
