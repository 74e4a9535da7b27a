"""Run the simulation with a member that is wrong, and test that each check catches a planted bug."""

from __future__ import annotations

from dataclasses import replace

import pytest

from ftkit.core import dispute, triage
from ftkit.core.sequence import Predictor
from ftkit.core.triage import Triage
from tests.simulation.run import AILMENTS, draw_wrong, run
from tests.simulation.wrong import HARMLESS, STRETCHES


def seeds_of(kind, count):
    return range(AILMENTS.index(kind), count * len(AILMENTS), len(AILMENTS))


@pytest.mark.slow
@pytest.mark.parametrize("kind", AILMENTS)
@pytest.mark.parametrize("count", [4, pytest.param(60, marks=pytest.mark.extended)])
@pytest.mark.timeout(400)
def test_only_a_member_that_is_wrong_leaves(kind, count):
    outcomes = [run(draw_wrong(seed)) for seed in seeds_of(kind, count)]
    for outcome in outcomes:
        assert not outcome.violation, run(outcome.schedule, keep_story=True)
    assert all(outcome.checks.job.ailment.dismissed != (kind in HARMLESS) for outcome in outcomes)


def nobody_is_dismissed(patch):
    patch.setattr(dispute, "rule", lambda *_: dispute.Ruling())


def a_joiner_counts_as_much_as_a_member(patch):
    party = dispute.Party
    patch.setattr(dispute, "Party", lambda name, opinion, _: party(name, opinion, 0))


def only_the_first_sizes_are_compared(patch):
    add = Predictor.add
    patch.setattr(Predictor, "add", lambda self, *given: self._last or add(self, *given))


def each_member_keeps_its_own_predictions(patch):
    patch.setattr(Predictor, "met", lambda self, reduced: self.adopt(self._encode()))


def a_finite_norm_is_never_suspect(patch):
    patch.setattr(triage, "FACTOR", 1e30)


def the_peers_norms_are_ignored(patch):
    patch.setattr(triage, "FACTOR", 0.0)


def a_member_is_blamed_for_its_batch(patch):
    patch.setattr(Triage, "_is_sick", lambda *_: True)


def a_fault_is_own_without_evidence(patch):
    patch.setattr(Triage, "_own_faults", lambda self: [[*one.suspects] for one in self._attempts])


def no_lane_is_lent(patch):
    patch.setattr(Triage, "_move", lambda *_: None)


def the_last_holder_is_excluded(patch):
    met = Triage.met
    patch.setattr(Triage, "met", lambda self, reduced, holders: met(self, reduced, [*holders, "nobody"]))


def every_overflow_is_suspect(patch):
    patch.setattr(triage, "FALL_MOVED", 1.0)


@pytest.mark.parametrize(
    ("plant", "kind", "invariant"),
    [
        (nobody_is_dismissed, "other rate", "I18"),
        (a_joiner_counts_as_much_as_a_member, "other rate", "I18"),
        (only_the_first_sizes_are_compared, "other size", "I19"),
        (each_member_keeps_its_own_predictions, "other size", "I19"),
        (a_finite_norm_is_never_suspect, "huge", "I20"),
        (the_peers_norms_are_ignored, "spike", "I20"),
        (a_member_is_blamed_for_its_batch, "poison", "I20"),
        (the_last_holder_is_excluded, "nan until its peers die", "I20"),
        (every_overflow_is_suspect, "overflow", "I20"),
    ],
)
def test_each_check_catches_its_bug(plant, kind, invariant, monkeypatch):
    plant(monkeypatch)
    assert any(run(draw_wrong(seed)).invariant == invariant for seed in seeds_of(kind, 20))


def with_stretch(kind, count):
    return (run(replace(draw_wrong(seed), ailment=kind)) for seed in seeds_of("poison", count))


@pytest.mark.slow
@pytest.mark.parametrize("kind", STRETCHES)
@pytest.mark.parametrize("count", [4, pytest.param(50, marks=pytest.mark.extended)])
@pytest.mark.timeout(400)
def test_a_bad_stretch_of_data_excludes_nobody_and_hides_no_sick_member(kind, count):
    for outcome in with_stretch(kind, count):
        assert not outcome.violation, run(outcome.schedule, keep_story=True)
        assert outcome.checks.job.ailment.dismissed == kind.startswith("nan")
        assert outcome.checks.job.ailment.skips


@pytest.mark.parametrize(
    ("plant", "kind"),
    [
        (a_fault_is_own_without_evidence, "stretch in lanes"),
        (a_fault_is_own_without_evidence, "stretch with fixed batches"),
        (no_lane_is_lent, "nan and a stretch in lanes"),
    ],
)
def test_a_stretch_catches_blame_without_evidence(plant, kind, monkeypatch):
    plant(monkeypatch)
    assert any(outcome.invariant == "I20" for outcome in with_stretch(kind, 20))
