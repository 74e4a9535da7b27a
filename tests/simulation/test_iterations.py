"""An iteration takes effect as a whole or not at all, and the simulation notices planted bugs."""

import random
from collections import Counter

import pytest

from ftkit.core.iteration import Iteration, IterationProgress
from ftkit.core.ledger import Ledger
from ftkit.core.place import Place
from ftkit.core.script import Script
from ftkit.core.triage import Action, Data, Measurement, Triage
from ftkit.core.turns import Turns
from tests.simulation.iterations import BOTH, simulate
from tests.simulation.seeds import commit
from tests.simulation.world import Violation

NUM_SEEDS = 100


@pytest.mark.parametrize("is_fresh", [False, True])
def test_each_update_trains_on_each_batch_once_per_epoch(is_fresh):
    first, seen = random.Random(commit()).randrange(10**9) if is_fresh else 0, Counter()
    for seed in range(first, first + NUM_SEEDS):
        simulate(seed, seen)
    assert seen.keys() >= {
        IterationProgress.COMMITTED,
        IterationProgress.SPOILED,
        IterationProgress.FAILED,
        Action.SKIP,
    }


def forgets_skips(ledger, is_kept, end=Ledger.end_iteration):
    ledger._passed = set()
    end(ledger, is_kept)


def never_measures(turns, _, begin=Turns.begin_batch):
    begin(turns, lambda: False)


def judging(judge=Triage.judge, **wrong):
    return lambda triage, reports, **facts: judge(triage, reports, **facts | wrong)


BUGS = {
    "a dead replica takes its batch with it": ("once", Iteration, "admits", lambda *_: True),
    "the members change between two updates": ("once", Iteration, "is_at_top", True),
    "the first batch gets no savepoint": ("once", Turns, "begin_batch", never_measures),
    "a first batch that goes on is not noticed": ("once", Turns, "begin_step", lambda _: None),
    "a resume forgets the number of updates": ("join", Turns, "load", lambda *_: None),
    "a new process must first learn the order": ("join", Turns, "_completes_batch", lambda _: False),
    "the end of a counted iteration is not learned": ("join", Turns, "commit", lambda *_: None),
    "an undone last batch ends the epoch": ("once", Script, "return_to", lambda *_: None),
    "a draw is final at once": ("once", Ledger, "end_iteration", lambda *_: None),
    "an undone iteration forgets its skips": ("skip", Ledger, "end_iteration", forgets_skips),
    "an absence lengthens the epoch": ("length", Place, "limited", lambda self, *_: self),
    "any commit resets the retries": (
        "retries",
        Iteration,
        "commit",
        lambda i, f=Iteration.commit: f(i) or True,
    ),
    "the second update clears the first one's batch": ("blame", Triage, "judge", judging(is_repeated=False)),
}


@pytest.mark.parametrize("bug", BUGS)
def test_the_simulation_finds_a_planted_bug(bug, monkeypatch):
    kind, *replaced = BUGS[bug]
    monkeypatch.setattr(*replaced)

    def is_found(seed):
        try:
            simulate(seed)
        except Violation as violation:
            return str(violation).startswith(kind)
        except AssertionError:
            pass  # The bug has broken an assumption of the simulation first.
        return False

    assert any(map(is_found, range(5 * NUM_SEEDS)))


def test_a_later_update_does_not_stand_in_for_a_trial_that_another_fault_has_ended():
    """Its norms would clear the bad batch, and the job would blame that batch's owner until it gave up."""
    triage, fine, bad = Triage(is_on=True, most_faults=30), [1.0], [float("nan")]

    def judge(norms, data=Data.LENDABLE, **place):
        reports = {name: Measurement(one, data=data) for name, one in zip(BOTH, norms, strict=True)}
        return triage.judge(reports, is_trial=triage.is_trial(BOTH), **place).action

    judge([bad, fine])
    judge([fine, fine], Data.UNKNOWN, begins_iteration=False)
    assert triage.is_trial(BOTH)
    judge([fine, bad])
    assert judge([bad, fine]) is Action.SKIP
