"""Run the simulation with `checkpoint_dir`, and test that each check of checkpoints catches a planted bug."""

from __future__ import annotations

import msgspec
import pytest

from ftkit.core import checkpoints
from ftkit.core.checkpoints import SaveSchedule
from ftkit.core.rank import Rank
from tests.simulation.run import draw_saved_end, draw_saving, run


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "seeds",
    [[*range(24), 938, 1286], pytest.param(range(24, 600), marks=pytest.mark.extended)],
    ids=["first", "more"],
)
def test_no_schedule_with_checkpoints_breaks_an_invariant(seeds):
    for seed in seeds:
        assert not run(draw_saving(seed)).violation, run(draw_saving(seed), keep_story=True)


def replace_in_request(patch, **changes):
    want = Rank.want
    patch.setattr(Rank, "want", lambda self, **given: msgspec.structs.replace(want(self, **given), **changes))


def a_joiner_does_not_learn_of_a_due_checkpoint(patch):
    patch.setattr(SaveSchedule, "met", lambda *_: None)


def the_first_writer_commits_without_proof(patch):
    patch.setattr(checkpoints, "is_proven", lambda **_: True)


def live_members_never_look_for_a_newer_checkpoint(patch):
    patch.setattr(checkpoints, "may_be_outdated", lambda *_: False)


def too_few_members_form_no_quorum_to_save(patch):
    replace_in_request(patch, few_will_do=False)


def a_resumed_job_keeps_counting_its_quorums_from_one(patch):
    replace_in_request(patch, resumed=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "invariant", "seeds"),
    [
        (a_joiner_does_not_learn_of_a_due_checkpoint, "C1", range(300)),
        (the_first_writer_commits_without_proof, "C2", range(3, 2400, 8)),
        (live_members_never_look_for_a_newer_checkpoint, "C3", range(0, 600, 2)),
        (too_few_members_form_no_quorum_to_save, "C4", range(7, 2400, 8)),
        (a_resumed_job_keeps_counting_its_quorums_from_one, "I9", range(0, 600, 2)),
    ],
)
def test_each_check_catches_its_bug(plant, invariant, seeds, monkeypatch):
    plant(monkeypatch)
    assert any(run(draw_saving(seed)).invariant == invariant for seed in seeds)


@pytest.mark.slow
def test_a_job_records_its_end_only_if_its_final_state_is_stored():
    outcomes = [run(draw_saved_end(seed)) for seed in range(24)]
    assert [outcome.violation for outcome in outcomes if outcome.violation] == []
    assert {outcome.checks.job.etcd.revision_of("finished") > 0 for outcome in outcomes} == {True, False}


@pytest.mark.parametrize("seeds", [range(0, 8, 2), range(1, 400, 2)], ids=["an outage", "a writer dies"])
def test_an_end_that_is_recorded_without_its_checkpoint_is_caught(seeds, monkeypatch):
    monkeypatch.setattr(checkpoints, "is_result_stored", lambda *_: True)
    assert any(run(draw_saved_end(seed)).invariant == "C5" for seed in seeds)
