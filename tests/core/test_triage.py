"""The decisions about bad gradients and about members that disagree, on plain numbers."""

from __future__ import annotations

import math
import random

import pytest

from ftkit.core.dispute import Dispute, Party, rule
from ftkit.core.model import FRESH, Quorum, QuorumMember
from ftkit.core.sequence import Predictor
from ftkit.core.triage import Action, Data, Recent, Report, Triage, combine, suspects_of


def attempts(norm, members="abc", data=Data.MOVABLE, scale=None, count=40):
    """Return the findings up to an exclusion. `norm` gets the member, its batch, the attempt and scale."""
    triage, found = Triage(is_on=True, most_faults=30), []
    batches = list(range(count * len(members) + len(members)))
    for attempt in range(count):
        held = dict(zip(triage.takers(tuple(members)), batches, strict=False))
        finding = triage.judge(
            {n: Report([norm(n, held[n], attempt, scale)], 20.0, data, scale) for n in members}
        )
        found.append(finding)
        if finding.action in (Action.EXCLUDE, Action.GIVE_UP):
            break
        for name in {Action.SKIP: finding.names, Action.COMMIT: members}.get(finding.action, ()):
            batches.remove(held[name])
        if scale is not None and finding.action is Action.COMMIT:
            scale *= 0.5 if finding.overflows else 2.0 if attempt % 5 == 0 else 1.0
    return found


@pytest.mark.parametrize(
    ("members", "sick", "data", "scale", "most"),
    [
        ("ab", "a", Data.MOVABLE, None, 3),
        ("abc", "ab", Data.MOVABLE, None, 3),
        ("abc", "b", Data.FIXED, None, 5),
        ("abc", "b", Data.MOVABLE, 1024.0, 5),
        ("abc", "b", Data.FIXED, 1024.0, 11),
    ],
)
def test_a_fault_that_stays_excludes_its_replicas(members, sick, data, scale, most):
    found = attempts(lambda name, *_: math.nan if name in sick else 1.0, members, data, scale)
    assert (found[-1].action, found[-1].names, len(found)) == (Action.EXCLUDE, tuple(sick), most)


def test_a_fault_in_every_third_attempt_excludes_its_replica():
    found = attempts(lambda name, _, attempt, __: 1e9 if name == "b" and attempt % 3 == 0 else 1.0)
    assert found[-1][:2] == (Action.EXCLUDE, ("b",))


@pytest.mark.parametrize("members", ["ab", "abc", "abcdefgh"])
def test_no_pattern_of_poisoned_batches_excludes_anybody(members):
    poison = set(random.Random(0).sample(range(4000), 1000))
    found = attempts(lambda _, batch, *__: math.inf if batch in poison else 1.0, members, count=500)
    assert {one.action for one in found} == {Action.COMMIT, Action.REPEAT, Action.SKIP}


@pytest.mark.parametrize("data", [Data.MOVABLE, Data.FIXED])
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
        return "".join(suspects_of({name: Report([n], limit) for name, n in zip("abc", norms, strict=True)}))

    assert suspects(1, 100, 2) == "b"
    assert suspects(300, 100, 900) == suspects(0.01, 5, 0.01) == suspects(0, 100, 0) == ""
    assert (suspects(1, 100, 1, limit=0), suspects(1, 1e4, 1, limit=0)) == ("", "b")
    assert combine([Report([3.0]), Report([4.0, 1.0])]).norms == [5.0, 1.0]


def test_members_with_different_evidence_do_not_act_on_it():
    """After a split vote, one member would otherwise move its batches while another does not."""
    heard, missed = (Triage(is_on=on, most_faults=30) for on in (True, False))
    heard.judge({"a": Report([math.nan], data=Data.MOVABLE), "b": Report([1.0])})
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
