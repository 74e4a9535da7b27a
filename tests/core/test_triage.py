"""The decisions about bad gradients and about members that disagree, on plain numbers."""

from __future__ import annotations

import math
import random

import pytest

from ftkit.core.dispute import Dispute, Party, rule
from ftkit.core.model import FRESH, Quorum, QuorumMember
from ftkit.core.sequence import Predictor
from ftkit.core.triage import Action, Data, Measurement, Recent, Triage, combine, suspects_of


def attempts(norm, members="abc", data=Data.MOVABLE, scale=None, count=40):
    """Return the findings up to an exclusion. `norm` gets the member, its batch, the attempt and scale."""
    triage, found = Triage(is_on=True, most_faults=30), []
    batches = list(range(count * len(members) + len(members)))
    for attempt in range(count):
        held = dict(zip(triage.takers(tuple(members)), batches, strict=False))
        reports = {n: Measurement([norm(n, held[n], attempt, scale)], 20.0, data, scale) for n in members}
        muted = triage.muted(tuple(members))
        reports |= {name: Measurement([], 20.0, data, scale) for name in muted}
        finding = triage.judge(reports, is_trial=triage.is_trial(tuple(members)))
        found.append(finding)
        if finding.action in (Action.EXCLUDE, Action.RETIRE, Action.GIVE_UP):
            break
        for name in (
            ()
            if data is Data.UNKNOWN
            else {Action.SKIP: finding.names, Action.COMMIT: members}.get(finding.action, ())
        ):
            batches.remove(held[name])
        if scale is not None and finding.action is Action.COMMIT and not muted:
            scale *= 0.5 if finding.overflows else 2.0 if attempt % 5 == 0 else 1.0
    return found


@pytest.mark.parametrize(
    ("members", "sick", "data", "scale", "most"),
    [
        ("ab", "a", Data.MOVABLE, None, 3),
        ("abc", "ab", Data.MOVABLE, None, 3),
        ("abc", "b", Data.LENDABLE, None, 3),
        ("abc", "b", Data.MOVABLE, 1024.0, 5),
        ("abc", "b", Data.LENDABLE, 1024.0, 9),
    ],
)
def test_a_fault_that_stays_excludes_its_replicas(members, sick, data, scale, most):
    found = attempts(lambda name, *_: math.nan if name in sick else 1.0, members, data, scale)
    assert (found[-1].action, found[-1].names, len(found)) == (Action.EXCLUDE, tuple(sick), most)


@pytest.mark.parametrize("data", [Data.FIXED, Data.UNKNOWN])
@pytest.mark.parametrize("scale", [None, 1024.0])
def test_a_replica_whose_data_nobody_can_try_leaves_without_being_called_sick(data, scale):
    found = attempts(lambda name, *_: math.nan if name == "b" else 1.0, "abc", data, scale, count=200)
    assert found[-1][:2] == (Action.RETIRE, ("b",))
    assert sum(one.action is Action.SKIP for one in found) == 30
    assert sum(one.overflows for one in found) <= 6


@pytest.mark.parametrize("data", [Data.MOVABLE, Data.LENDABLE])
@pytest.mark.parametrize("scale", [None, 1024.0])
def test_data_that_stays_bad_stops_the_job_at_the_limit(data, scale):
    found = attempts(lambda *_: math.nan, "abc", data, scale, count=200)
    assert found[-1].action is Action.GIVE_UP
    assert sum(one.action is Action.SKIP for one in found) == 30


def generated_job(seed):
    """Train 200 steps with noisy norms. Return the sick, the excluded, and the good batches skipped."""
    rng = random.Random(seed)
    members = tuple("abcdefgh"[: rng.choice((2, 3, 4, 4, 8))])
    data = rng.choice((Data.MOVABLE, Data.LENDABLE))
    sick = rng.sample(members, rng.randint(1, max(1, (len(members) - 1) // 2))) if seed % 3 else []
    factor, often = rng.choice([(math.nan, 1), (300, 1), (1e8, 1), (math.nan, 0.5), (1e8, 0.3)])
    onset = rng.choice((0, 0, 3, 20, 60))
    # A lane, or the common queue, has stretches of up to 14 bad batches.
    lane_of = {name: name if data is Data.LENDABLE else "" for name in members}
    queues = {lane: [rng.lognormvariate(0, 0.4) for _ in range(2000)] for lane in lane_of.values()}
    for first in rng.sample(range(0, 100, 20), 3) if seed % 3 != 1 else ():
        queue, length = queues[lane_of[rng.choice(members)]], rng.randint(1, 14)
        queue[first : first + length] = [rng.choice((math.nan, math.inf, 1e6))] * length
    triage, recent = Triage(is_on=True, most_faults=30), {name: Recent() for name in members}
    excluded, step, num_lost = [], 0, 0
    while step < 200:
        places = [(lane_of[name], 0 if lane_of[name] else at) for at, name in enumerate(members)]
        held = dict(zip(triage.takers(members), places, strict=True))
        reports = {}
        for name in members:
            is_hit = name in sick and step >= onset and rng.random() < often
            norm = queues[held[name][0]][held[name][1]] * (factor if is_hit else 1) * rng.uniform(0.8, 1.2)
            reports[name] = Measurement(
                [norm], recent[name].limit, data, is_compared=recent[name].is_compared(step)
            )
        is_asked = triage.is_searching or any(report.is_alarming for report in reports.values())
        action, names, _ = triage.judge(reports if is_asked else {}, is_trial=triage.is_trial(members))
        assert action not in (Action.GIVE_UP, Action.RETIRE)
        used = {Action.COMMIT: members, Action.SKIP: names}.get(action, ())
        for lane, at in sorted((held[name] for name in used), reverse=True):
            num_lost += queues[lane].pop(at) < 100 and action is Action.SKIP
        for name in members if action is Action.COMMIT else ():
            recent[name].add(reports[name].norms)
        step += action is Action.COMMIT
        if action is Action.EXCLUDE:
            excluded += names
            members = tuple(name for name in members if name not in names)
    return sorted(sick), sorted(excluded), num_lost


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, 200, 20))
def test_with_bad_stretches_and_sick_replicas_exactly_the_sick_ones_are_excluded(first):
    for seed in range(first, first + 20):
        sick, excluded, num_lost = generated_job(seed)
        assert excluded == sick, seed
        assert sick or not num_lost, seed


@pytest.mark.parametrize(("extra", "norm"), [({"is_compared": True}, 50.0), ({"on_probation": True}, 6.0)])
@pytest.mark.parametrize("data", [Data.MOVABLE, Data.LENDABLE])
@pytest.mark.parametrize("is_sick", [False, True])
def test_a_strict_bound_excludes_a_replica_but_skips_no_batch(extra, norm, data, is_sick):
    triage, members = Triage(is_on=True, most_faults=30), tuple("abc")
    for _ in range(3):
        high = "b" if is_sick else triage.takers(members)[1]
        reports = {name: Measurement([norm if name == high else 1.0], 0.0, data, **extra) for name in members}
        finding = triage.judge(reports, is_trial=triage.is_trial(members))
    assert finding[:2] == ((Action.EXCLUDE, ("b",)) if is_sick else (Action.COMMIT, ()))


def test_a_trial_in_which_a_member_has_died_is_not_committed():
    triage = Triage(is_on=True, most_faults=30)
    triage.judge(
        {
            name: Measurement([norm], 20.0, Data.LENDABLE)
            for name, norm in zip("abc", (1e9, 1, 1), strict=True)
        }
    )
    assert triage.is_trial(tuple("abc"))
    assert (
        triage.judge({"a": Measurement([1.0]), "c": Measurement([1.0])}, is_trial=True).action
        is Action.REPEAT
    )


def test_a_fault_in_every_third_attempt_excludes_its_replica():
    found = attempts(lambda name, _, attempt, __: 1e9 if name == "b" and attempt % 3 == 0 else 1.0)
    assert found[-1][:2] == (Action.EXCLUDE, ("b",))


@pytest.mark.parametrize("members", ["ab", "abc", "abcdefgh"])
def test_no_pattern_of_poisoned_batches_excludes_anybody(members):
    poison = set(random.Random(0).sample(range(4000), 1000))
    found = attempts(lambda _, batch, *__: math.inf if batch in poison else 1.0, members, count=500)
    assert {one.action for one in found} == {Action.COMMIT, Action.REPEAT, Action.SKIP}


@pytest.mark.parametrize("data", [Data.MOVABLE, Data.LENDABLE, Data.FIXED])
def test_a_scaler_that_keeps_probing_its_limit_excludes_nobody(data):
    rng = random.Random(1)

    def norm(name, batch, attempt, scale):
        return math.inf if scale * rng.lognormvariate(0, 0.5) > 100 else 1.0

    found = attempts(norm, "ab", data, 65536.0, count=5000)
    assert len(found) == 5000
    assert sum(one.overflows for one in found) > 500


def test_a_norm_must_exceed_both_the_peers_and_the_recent_ones():
    recent = Recent()
    for norm in [*[1.0] * 30, 1e9, math.nan]:
        recent.add([norm])

    def suspects(*norms, limit=recent.limit):
        return "".join(
            suspects_of({name: Measurement([n], limit) for name, n in zip("abc", norms, strict=True)})
        )

    assert suspects(1, 100, 2) == "b"
    assert suspects(300, 100, 900) == suspects(0.01, 5, 0.01) == suspects(0, 100, 0) == ""
    assert (suspects(1, 100, 1, limit=0), suspects(1, 1e4, 1, limit=0)) == ("", "b")
    assert combine([Measurement([3.0]), Measurement([4.0, 1.0])]).norms == [5.0, 1.0]


def test_members_with_different_evidence_do_not_act_on_it():
    """After a split vote, one member would otherwise move its batches while another does not."""
    heard, missed = (Triage(is_on=on, most_faults=30) for on in (True, False))
    heard.judge({"a": Measurement([math.nan], data=Data.MOVABLE), "b": Measurement([1.0])})
    assert heard.takers(("a", "b")) == ("b", "a")
    reduced = list(map(max, heard.greeting(), missed.greeting()))
    for triage in (heard, missed):
        triage.met(reduced, "ab")
        assert triage.is_on
        assert triage.takers(("a", "b")) == ("a", "b")


@pytest.mark.parametrize(
    ("opinions", "since", "holders", "leavers"),
    [
        ((1, 1, 2), (990, 990, 0), "abc", "ab"),
        ((1, 1, 2), (500, 500, 0), "abc", "c"),
        ((1, 1, 1), (0, 700, 500), "abc", "b"),
        ((1, 1, 1), (0, 0, 0), "abc", ""),
        ((1, 1, 2), (0, 0, 0), "c", ""),
    ],
)
def test_the_weakest_party_of_a_dispute_leaves(opinions, since, holders, leavers):
    assert "".join(rule(list(map(Party, "abc", opinions, since)), 1000, holders).leavers) == leavers


def test_a_loop_that_alternates_between_optimizers_soon_compares_nothing():
    predictor, compared = Predictor(), []
    for sizes in [(5, 6), (7,)] * 4 + [(7,)]:
        for index, size in enumerate(sizes):
            predictor.add(index, size)
        compared.append(bool(predictor.unconfirmed))
        predictor.confirm()
    assert compared == [True] * 3 + [False] * 5 + [True]


def test_a_clash_still_tells_two_joiners_apart_after_many_failures():
    """All members have lost their steps in the same way, but only the all-reduces of c have another size."""
    quorum = Quorum(id=1, members=tuple(QuorumMember(name, name, FRESH) for name in "abc"))
    greetings = []
    for name, size in zip("abc", (4, 4, 8), strict=True):
        dispute = Dispute(max_retries=1)
        dispute.greeting(quorum, name, failures=0)
        dispute.clashed(size, step=10)
        dispute.lost_step(1)
        greetings.append(dispute.greeting(quorum, name, failures=3))
    assert dispute.met([*map(max, *greetings)], [0, 10, 10], 10, {"a"}).leavers == ("c",)
