"""The judge of `ftkit check-port` tells mistakes from the differences that a correct port has."""

import json

import pytest

from ftkit.config import Settings
from ftkit.config.settings import FORCED
from ftkit.lab.port.compare import choose_fault, judge, unrepeatable
from ftkit.lab.port.records import Kind, Plan, Run, Update


def make(kind=Kind.UNDISTURBED, length=20, **fields):
    """Return a run of two processes with a fault in step 9. Each field is a function of the step."""
    run = Run(plan=Plan(kind=kind, limit=100, fault_step=9), is_complete=True)
    for step in range(length):
        for process in range(2):
            values = {"batch": [2 * step + process]} | {name: of(step) for name, of in fields.items()}
            run.updates[step, process] = Update(index=step, step=step, process=process, **values)
    return run


def alarms(base, run):
    return [finding.text for finding in judge(base, run, unrepeatable(base, run)) if finding.fix]


def test_the_fault_is_inside_a_later_epoch_and_in_the_first_update_of_a_gan():
    fault = choose_fault(make(length=36, epoch=lambda s: s // 12, rates=lambda s: {"DG"[s % 2]: "1"}))
    assert fault.step in range(14, 23, 2)


def test_a_value_that_varies_before_the_fault_is_named_and_hides_no_other():
    base = make(own=lambda s: {"time": "1", "best": "1"})
    run = make(Kind.KILL, own=lambda s: {"time": "2", "best": "1"})
    (note,) = judge(base, run, unrepeatable(base, run))
    assert ("time" in note.text, note.fix) == (True, "")
    run.updates[12, 1].own["best"] = "nan"
    assert alarms(base, run) == ["step 12: best is nan instead of 1"]


def test_a_script_that_resumes_from_the_files_of_an_earlier_run_does_not_pass():
    assert "begins at another place" in alarms(make(), make(Kind.KILL, epoch=lambda s: 3))[0]


@pytest.mark.parametrize(
    ("shift", "has_loader", "fails"), [(1, False, False), (1, True, True), (-9, False, True)]
)
def test_only_a_script_that_draws_its_own_batches_may_skip_one(shift, has_loader, fails):
    base = make(batch=lambda s: [s], has_loader=lambda s: has_loader)
    assert bool(alarms(base, make(Kind.KILL, batch=lambda s: [s + shift * (s >= 9)]))) == fails


@pytest.mark.parametrize("stops_early", [False, True])
def test_an_absence_may_move_an_early_stop_but_not_the_planned_end(stops_early):
    base = make()
    base.is_complete = not stops_early
    assert bool(alarms(base, make(Kind.ABSENCE, length=22))) != stops_early


def test_the_repeated_update_of_a_gan_is_no_alarm():
    turns = {"rates": lambda s: {"DG"[s % 2]: "1"}}
    assert not alarms(make(**turns), make(Kind.ABSENCE, length=21, **turns))


@pytest.mark.parametrize(("since", "rate", "fails"), [(20, "0", False), (20, "-1", True), (10, "0", True)])
def test_an_unplanned_rate_is_allowed_only_as_the_end_of_a_schedule(since, rate, fails):
    base = make(rates=lambda s: {"lr": "1"}, has_loader=lambda s: True)
    run = make(Kind.ABSENCE, length=23, rates=lambda s: {"lr": rate if s >= since else "1"})
    assert alarms(base, run) == [f"step {since}: lr is {rate} instead of 1"] * fails


def test_growing_rounding_errors_are_no_difference_from_the_reference_but_a_jump_is():
    reference = make(Kind.REFERENCE, norms=lambda s: {"gradients": 1.0})
    assert not alarms(make(norms=lambda s: {"gradients": 1 + 1e-8 * 2**s}), reference)
    assert "step 5" in alarms(make(norms=lambda s: {"gradients": 1 + 0.01 * (s >= 5)}), reference)[0]


def test_an_error_that_grows_gradually_does_not_widen_the_tolerance_without_limit():
    reference = make(Kind.REFERENCE, norms=lambda s: {"gradients": 1.0})
    assert alarms(make(norms=lambda s: {"gradients": 1 + 1e-4 * s**3}), reference)


def test_weights_that_vary_without_a_fault_make_a_run_inconclusive():
    base, run = make(state=lambda s: {"weight": "#1"}), make(Kind.KILL, state=lambda s: {"weight": "#2"})
    assert judge(base, run, unrepeatable(base, run))[0].is_doubt


def test_forced_settings_override_arguments_and_variables():
    environ = {FORCED: json.dumps({"job": "check", "alone": None}), "FTKIT_ALONE": "1"}
    settings = Settings.resolve(environ, job="real", timeout=7)
    assert (settings.job, settings.alone, settings.timeout) == ("check", False, 7)
