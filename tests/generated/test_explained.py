"""A warning or an error is accepted only from a generated script to which it applies."""

from dataclasses import replace

import pytest

from tests.generated.explained import explains_exit, unexplained
from tests.generated.job import Job
from tests.generated.spec import Fault, Spec

LOSS = (Fault("total loss", step=3, delay=0, victim=0, absence=1),)
RESUMES = Spec(own_resume=True, faults=LOSS)
KILL = (Fault("kill", step=3),)
FREEZE = (Fault("freeze", step=3),)


@pytest.mark.parametrize(
    ("warning", "spec", "change"),
    [
        ("the stream is not divided into lanes", Spec(front="fabric", loader="stream"), {"front": "plain"}),
        (
            "the loader has no length, so ftkit cannot end the epoch",
            Spec(loader="stream", scheduler="step", faults=KILL),
            {"scheduler": "none"},
        ),
        ("the other replicas are not exchanging values now", Spec(faults=FREEZE), {"faults": KILL}),
        ("ALL TRAINING STATE IS LOST", RESUMES, {"checkpoint_every": 3}),
        ("ALL TRAINING STATE IS LOST", RESUMES, {"faults": ()}),
        (
            "the script has loaded a state after 6",
            replace(RESUMES, checkpoint_every=3),
            {"own_resume": False},
        ),
        (
            "skipping the loop, because the job has already completed its 3 epochs",
            Spec(faults=LOSS, checkpoint_every=3),
            {"faults": FREEZE},
        ),
    ],
)
def test_the_same_warning_is_a_false_alarm_for_another_script(warning, spec, change):
    output = f"keeper of a WARNING: {warning}\nkeeper of a WARNING: another\n"
    assert unexplained(spec, output) == ["another"]
    assert unexplained(replace(spec, **change), output) == [warning, "another"]


@pytest.mark.parametrize(
    ("warning", "needs_checkpoint"),
    [
        ("training has ended at step 6, but the rest of the script has failed on trainer-0", False),
        ("skipping the loop, because the loaded state is from a run that broke out of the loop early", True),
        ("loaded the checkpoint step-6, because the peers have finished this training", True),
    ],
)
def test_only_a_kill_of_the_writer_just_before_a_break_explains_these_warnings(warning, needs_checkpoint):
    kill, output = Fault("kill", step=6, victim=0), f"keeper of a WARNING: {warning}\n"
    spec = Spec(faults=(kill,), stops_early=True, checkpoint_every=3)
    assert unexplained(spec, output, [kill]) == []
    assert unexplained(spec, output, []) == [warning]
    assert unexplained(replace(spec, stops_early=False), output, [kill]) == [warning]
    assert unexplained(replace(spec, checkpoint_every=0), output, [kill]) == [warning] * needs_checkpoint
    for other in (replace(kill, victim=1), replace(kill, kind="freeze")):
        assert unexplained(replace(spec, faults=(other,)), output, [other]) == [warning]


def test_only_a_writer_that_was_killed_just_before_a_break_may_report_a_missing_result():
    spec, kill = Spec(stops_early=True), Fault("kill", step=6, victim=0)
    error = "FailedAfterTraining: training has ended at step 6"
    assert explains_exit(spec, error, kill, steps_after=0)
    assert not explains_exit(spec, error, kill, steps_after=1)
    assert not explains_exit(spec, "KeyError: 'loss'", kill, steps_after=0)
    for other in (replace(kill, victim=1), replace(kill, kind="sigterm")):
        assert not explains_exit(spec, error, other, steps_after=0)
    for other in (Spec(), replace(spec, checkpoint_every=3)):
        assert not explains_exit(other, error, kill, steps_after=0)


def test_a_planned_fault_or_break_excuses_nothing(tmp_path):
    job = Job(Spec(faults=KILL + FREEZE, stops_early=True), tmp_path / "job", "")
    assert job.as_it_happened() == Spec()
    (job.folder / "struck-0").touch()
    assert job.as_it_happened() == Spec(faults=KILL)
