"""The judge of `ftkit check-port` tells mistakes from noise and from what differs in a correct port."""

import json
import random

import pytest
from msgspec.structs import replace

from ftkit.config import Settings
from ftkit.config.settings import FORCED
from ftkit.portcheck import advice
from ftkit.portcheck.compare import choose_early_fault, choose_fault, judge
from ftkit.portcheck.findings import Gravity
from ftkit.portcheck.records import (
    COMPLETE,
    GRADIENTS,
    IN_SETUP,
    LEFT,
    SAVES,
    UNREGISTERED,
    WEIGHTS,
    Fingerprint,
    PortRun,
    RunKind,
    RunPlan,
    Update,
)

FAULT = 9


def make(kind=RunKind.UNDISTURBED, length=20, each=None, **fields):
    """Return a run of two processes. Each field is a function of the step, and `each` of the process too."""
    fault = (
        {} if kind in (RunKind.UNDISTURBED, RunKind.REFERENCE, RunKind.REPEATED) else {"fault_step": FAULT}
    )
    plan = RunPlan(kind=kind, limit=100, updates_before={FAULT: FAULT}, **fault)
    run = PortRun(plan=plan, has_ended=True, signals={COMPLETE, LEFT, "killed"})
    for step in range(length):
        for process in range(2):
            values = {"batch": [2 * step + process], "world_size": 2, "is_counted": True}
            values["is_restart"] = kind is RunKind.KILL and process == 1 and step >= FAULT
            values |= {name: of(step) for name, of in fields.items()} | (each(step, process) if each else {})
            run.updates[step, process] = Update(index=step, step=step, process=process, **values)
    return run


def tensor(error=0.0, noise=0.0, seed=None):
    """Return the record of a tensor of length 1, with a relative error and random noise."""
    draw = random.Random(repr(seed)).gauss
    sketch = [half + error / 2 + noise / 2 * draw(0, 1) for half in (0.5, -0.5, 0.5, -0.5)]
    return Fingerprint(repr(sketch), tuple(sketch))


def noisy(kind, noise, seed=0, gradient=lambda s: 0, ema=lambda s: 0):
    def trained(s):
        key = (seed, kind.name, s)
        return {GRADIENTS: tensor(gradient(s), noise, key), WEIGHTS: tensor(0, noise, (key, 1))}

    return make(
        kind, trained=trained, state=lambda s: {"ema": tensor(ema(s), noise, (seed, kind.name, s, 2))}
    )


def verdict(base, run, repeated=None):
    findings = judge(base, run, repeated)
    return min(findings[0].verdict, Gravity.NOT_COMPARED).name.replace("NOT_COMPARED", "OK")


def through_noise(kind, noise, seed=0, **errors):
    base, repeated = (noisy(one, noise, seed) for one in (RunKind.UNDISTURBED, RunKind.REPEATED))
    return verdict(base, noisy(kind, noise, seed, **errors), repeated)


def alarms(base, run):
    return [finding.text for finding in judge(base, run) if finding.verdict is Gravity.FAILED]


def only_failure(base, run, repeated=None):
    (finding,) = (one for one in judge(base, run, repeated) if one.verdict is Gravity.FAILED)
    return finding


def fix(base, run):
    return only_failure(base, run).fix


def lose(base, run, name="count", value=lambda s: s):
    """Give both runs a variable, which the fault sets to zero."""
    for one in (base, run):
        for update in one.updates.values():
            update.variables[name] = str(0 if one is run and update.step >= FAULT else value(update.step))
    return base, run


@pytest.mark.parametrize(
    ("errors", "length", "expected"),
    [
        (lambda s: 1e-6, 20, "COMPARED"),
        (lambda s: 1e-3, 20, "FAILED"),
        (lambda s: 0.9 * (s == 19), 20, "FAILED"),
        (lambda s: 1e-3 * (s > 15), 20, "INCONCLUSIVE"),
        (lambda s: 0, 19, "FAILED"),
    ],
    ids=["rounding", "early", "sudden and late", "small and late", "a step short"],
)
def test_a_stand_in_is_ok_only_if_it_has_the_planned_replicas_gradients(errors, length, expected):
    planned = make(RunKind.PLANNED, trained=lambda s: {GRADIENTS: tensor(), WEIGHTS: tensor()})
    run = make(RunKind.STAND_IN, length, trained=lambda s: {GRADIENTS: tensor(errors(s)), WEIGHTS: tensor()})
    assert judge(planned, run)[0].verdict.name == expected


def test_the_early_fault_is_at_the_first_top_of_the_loop_after_two_steps():
    assert choose_early_fault(make()).step == 2
    assert (
        choose_early_fault(
            make(rates=lambda s: {"DDG"[s % 3]: "1"}, is_within_iteration=lambda s: s % 3 > 0)
        ).step
        == 3
    )


def test_an_attribute_is_named_if_a_joiner_lacks_it_but_not_if_it_differs_in_every_run():
    def attributes(step, process, is_killed):
        is_new = is_killed and process == 1 and step >= FAULT
        found = {"Net.count": str(step - FAULT * is_new), "Net.size": "4", "Timer.start": str(1 + is_killed)}
        return {"attributes": found | ({} if is_new else {"Net.scale": "2"})}

    base = make(each=lambda *at: attributes(*at, False))
    run = make(RunKind.KILL, each=lambda *at: attributes(*at, True))
    run.attempts.append(run.updates[FAULT, 1])
    assert verdict(base, run) == "OK"
    assert any(one.text.endswith("lacks: Net.count, Net.scale") for one in judge(base, run))
    run.updates[FAULT, 1].batch = [-1]
    base.updates[FAULT, 1].is_indexed = base.updates[FAULT, 1].has_loader = True
    assert alarms(base, run)[0].endswith("; a restarted replica lacks Net.count, Net.scale")


def test_the_fault_is_inside_a_later_epoch_and_in_the_first_update_of_a_gan():
    fault = choose_fault(make(length=36, epoch=lambda s: s // 12, rates=lambda s: {"DG"[s % 2]: "1"}))
    assert fault.step in range(14, 23, 2)


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("kind", [RunKind.KILL, RunKind.LOSS, RunKind.REFERENCE])
def test_small_noise_passes_and_large_noise_is_inconclusive(kind, seed):
    assert through_noise(kind, 10 ** random.Random(seed).uniform(-8, -4.5), seed) == "OK"
    assert through_noise(kind, 10 ** random.Random(seed).uniform(-3, -1), seed) == "INCONCLUSIVE"


@pytest.mark.parametrize(("noise", "error"), [(0, 1e-7), (2e-7, 1e-4), (1e-5, 1e-2), (1e-3, 0.5)])
def test_noise_does_not_hide_a_lost_ema(noise, error):
    assert through_noise(RunKind.KILL, noise, ema=lambda s: error * (s >= FAULT)) == "FAILED"


@pytest.mark.parametrize(("error", "expected"), [(0.01, "INCONCLUSIVE"), (0.5, "FAILED")])
def test_a_small_jump_of_a_noisy_gradient_long_after_the_fault_is_not_blamed_on_the_port(error, expected):
    assert through_noise(RunKind.KILL, 2e-7, gradient=lambda s: error * (s >= 16)) == expected


def test_a_value_that_varies_without_a_fault_is_named_and_hides_no_other():
    base = make(own=lambda s: {"time": "1000000001", "best": "1"})
    run = make(RunKind.KILL, own=lambda s: {"time": "1000000002" if s < FAULT else "1000000900", "best": "1"})
    note = judge(base, run)[0]
    assert (note.verdict, "time" in note.text) == (Gravity.NOT_COMPARED, True)
    run.updates[12, 1].own["best"] = "nan"
    assert alarms(base, run) == ["step 12: best is nan instead of 1"]


def test_the_cause_in_the_restarted_replica_is_reported_before_its_effect_on_the_survivor():
    base = make(state=lambda s: {"a": "1", "b": "1", "count": "1"}, trained=lambda s: {GRADIENTS: tensor()})
    run = make(
        RunKind.KILL,
        trained=lambda s: {GRADIENTS: tensor(s >= FAULT)},
        each=lambda s, p: {"state": {"a": "1", "b": "1", "count": "0" if p and s >= FAULT else "1"}},
    )
    assert alarms(base, run) == ["step 9: count is 0 instead of 1"]
    assert not fix(base, run)
    assert "a restart resets" in fix(*lose(base, run))


@pytest.mark.parametrize(("name", "is_named"), [("criterion.centre", True), ("norm.running_mean", False)])
@pytest.mark.parametrize("kind", [RunKind.KILL, RunKind.REFERENCE])
def test_a_value_that_differs_between_the_replicas_is_blamed_for_another_gradient(name, is_named, kind):
    base = make(each=lambda s, p: {"state": {name: tensor(p)}}, trained=lambda s: {GRADIENTS: tensor()})
    run = make(kind, trained=lambda s: {GRADIENTS: tensor(s >= FAULT)}, num_collectives=lambda s: 1)
    finding = only_failure(base, run)
    assert (name in finding.text, "all_reduce" in finding.fix) == (is_named, is_named)


@pytest.mark.parametrize(
    ("framework", "call"), [("", "Manager(state"), ("accelerate", "register_for_checkpointing")]
)
def test_a_fix_uses_the_calls_of_the_scripts_framework(framework, call):
    base = make(own=lambda s: {UNREGISTERED: tensor()}, framework=lambda s: framework)
    assert call in fix(base, make(RunKind.LOSS, own=lambda s: {UNREGISTERED: tensor(s >= FAULT)}))


def test_every_fix_can_be_worded():
    fixes = [text for name, text in vars(advice).items() if name.isupper() and isinstance(text, str)]
    assert all("{" not in advice.worded(text, "lightning") for text in fixes)


@pytest.mark.parametrize(
    ("kind", "error", "expected"),
    [
        (RunKind.ABSENCE, "replica 1 has failed with NameError: log", advice.NEW_WRITER),
        (RunKind.ABSENCE, "replica 1 has failed with RuntimeError: shapes", ""),
        (RunKind.KILL, "the restarted replica 1 has failed with NameError: loss", advice.RESTART),
        (RunKind.KILL, f"{IN_SETUP}the restarted replica 1 has failed with FileNotFoundError: latest", ""),
        (RunKind.KILL, "replica 0 has failed with NameError: loss", ""),
    ],
)
def test_a_crash_fails_and_gets_a_fix_only_if_one_fits(kind, error, expected):
    run = make(kind)
    run.error = error
    assert judge(make(), run) == [(Gravity.FAILED, f"step 20: {error}", advice.worded(expected, ""))]


@pytest.mark.parametrize("fields", [{"epoch": lambda s: 3}, {"length": 0}])
def test_a_resume_from_files_that_the_check_cannot_undo_is_named(fields):
    (finding,) = judge(make(), make(RunKind.KILL, **fields))
    assert (finding.verdict, "own resume" in finding.text) == (Gravity.INCONCLUSIVE, True)


def test_a_replica_that_has_hardly_trained_since_its_return_proves_nothing_about_the_seeds():
    run = make(RunKind.ABSENCE, each=lambda s, p: {"is_restart": p == 0 and s > 18})
    assert verdict(make(), run) == "INCONCLUSIVE"


def test_a_job_whose_end_was_not_seen_with_another_writer_is_inconclusive():
    base = make()
    run = make(RunKind.ABSENCE, each=lambda s, p: {"is_restart": p == 0 and s > 12})
    assert verdict(base, base) == verdict(base, run) == "OK"
    run.signals.remove(LEFT)
    assert verdict(base, run) == "INCONCLUSIVE"
    base.has_ended = False
    assert verdict(base, base) == "INCONCLUSIVE"


@pytest.mark.parametrize(
    ("shift", "has_loader", "expected"),
    [(1, False, "INCONCLUSIVE"), (1, True, "FAILED"), (-9, False, "FAILED")],
)
def test_only_a_script_that_draws_its_own_batches_may_skip_one(shift, has_loader, expected):
    base = make(batch=lambda s: [s], has_loader=lambda s: has_loader)
    assert verdict(base, make(RunKind.KILL, batch=lambda s: [s + shift * (s >= 9)])) == expected


@pytest.mark.parametrize("stops_early", [False, True])
def test_an_absence_may_move_an_early_stop_but_not_the_planned_end(stops_early):
    base = make()
    base.signals -= {COMPLETE} if stops_early else set()
    assert bool(alarms(base, make(RunKind.ABSENCE, length=22))) != stops_early


def test_the_repeated_update_of_a_gan_is_no_alarm():
    turns = {"rates": lambda s: {"DG"[s % 2]: "1"}}
    assert not alarms(make(**turns), make(RunKind.ABSENCE, length=21, **turns))


@pytest.mark.parametrize(("since", "rate", "fails"), [(20, "0", False), (20, "-1", True), (10, "0", True)])
def test_an_unplanned_rate_is_allowed_only_as_the_end_of_a_schedule(since, rate, fails):
    base = make(rates=lambda s: {"lr": "1"}, has_loader=lambda s: True)
    run = make(RunKind.ABSENCE, length=23, rates=lambda s: {"lr": rate if s >= since else "1"})
    assert alarms(base, run) == [f"step {since}: lr is {rate} instead of 1"] * fails


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (lambda s: 1e-7 * s, "OK"),
        (lambda s: 1e-7 * 2**s, "INCONCLUSIVE"),
        (lambda s: 1e-4 * s**3, "FAILED"),
        (lambda s: 0.01 * (s >= 5), "FAILED"),
        (lambda s: 1e-7 + 0.5 * (s >= 15), "FAILED"),
    ],
)
def test_the_tolerance_against_the_reference_does_not_grow_with_the_error(error, expected):
    assert through_noise(RunKind.REFERENCE, 0, gradient=error) == expected


@pytest.mark.parametrize("crashes", [False, True])
def test_a_reference_that_crashes_or_is_not_distributed_is_not_blamed_on_the_port(crashes):
    reference = make(RunKind.REFERENCE, length=5, world_size=lambda s: 1 + crashes)
    reference.error = "replica 0 has failed with ZeroDivisionError" * crashes
    (finding,) = judge(make(), reference)
    assert finding.verdict is Gravity.INCONCLUSIVE
    assert ("ZeroDivisionError" if crashes else "not run distributed") in finding.text


@pytest.mark.parametrize("port_differs", [False, True])
@pytest.mark.parametrize("reference_differs", [False, True])
@pytest.mark.parametrize("drawn", [set(), {"torch"}])
def test_equal_random_numbers_fail_only_if_they_are_used_and_the_references_differ(
    port_differs, reference_differs, drawn
):
    base, reference = (
        make(kind, each=lambda s, p, differs=differs: {"streams": {"torch": p * differs}, "drawn": drawn})
        for kind, differs in ((RunKind.UNDISTURBED, port_differs), (RunKind.REFERENCE, reference_differs))
    )
    assert bool(alarms(base, reference)) == (bool(drawn) and reference_differs and not port_differs)


@pytest.mark.parametrize(
    ("order", "expected"),
    [
        (lambda epoch, p: random.Random(epoch).sample(range(80), 80)[p::2], Gravity.COMPARED),
        (lambda epoch, p: random.Random(2 * epoch + p).sample(range(80), 80)[p::2], Gravity.FAILED),
        (lambda epoch, p: random.Random(2 * epoch + p).choices(range(80), k=40), Gravity.NOT_COMPARED),
        (lambda epoch, p: random.Random(2 * epoch + p).sample(range(10**9), 40), Gravity.NOT_COMPARED),
    ],
    ids=["divided", "shuffled apart", "with replacement", "augmented"],
)
def test_the_replicas_must_divide_the_samples_of_an_epoch(order, expected):
    def each(step, process):
        epoch, at = divmod(step, 10)
        return {"epoch": epoch, "samples": order(epoch, process)[4 * at : 4 * at + 4], "has_loader": True}

    base = make(each=each)
    assert [one.verdict for one in judge(base, base) if "samples" in one.text] == [expected]


@pytest.mark.parametrize("reference_does_too", [False, True])
def test_a_log_that_all_replicas_write_fails_unless_the_references_ranks_share_it_too(reference_does_too):
    def logs(processes):
        return lambda step, process: {"written": {"log.txt": True} if process in processes else {}}

    base = make(each=logs({0, 1}))
    assert not alarms(base, base)
    assert (
        bool(alarms(base, make(RunKind.REFERENCE, each=logs({0, reference_does_too})))) != reference_does_too
    )


@pytest.mark.parametrize(
    ("names", "step", "fails"),
    [(("", "cache"), 0, False), (("", "cache"), 5, True), (("log-1", "log-2"), 0, True)],
)
def test_a_cache_may_be_built_by_any_one_replica(names, step, fails):
    base = make(each=lambda s, p: {"written": {names[p]: False} if s == step and names[p] else {}})
    assert bool(alarms(base, make(RunKind.REFERENCE))) == fails


@pytest.mark.parametrize(
    ("in_loop", "at_end", "asks", "fails"),
    [
        ({"log.txt": True}, {}, 1, True),
        ({"best-5.pt": False}, {"final.pt": False}, 1, True),
        ({"best-5.pt": False}, {"best-20.pt": False}, 1, False),
        ({"best.pt": False}, {}, 0, True),
    ],
)
def test_a_survivor_must_take_over_the_writers_files_but_need_not_find_a_best_model(
    in_loop, at_end, asks, fails
):
    base = make(
        each=lambda s, p: {"written": {} if p or s != 5 else in_loop, "num_writer_queries": asks or s == 0}
    )
    base.ends[0] = Update(index=20, written=at_end)
    assert bool(alarms(base, make(RunKind.ABSENCE))) == fails
    assert not alarms(base, make(RunKind.ABSENCE, written=lambda s: in_loop))


@pytest.mark.parametrize(
    ("in_port", "in_reference", "fails"),
    [
        ([{1}, {1}], [{1}, {2}], True),
        ([{1, 7}, {1, 8}], [{1, 7}, {2, 8}], True),  # A frozen model has also seen the training batch.
        ([{1, 2}, {1, 2}], [{1}, {2}], False),
        ([{3}, {3}], [{1}, {2}], False),  # The batches have other rows.
        ([{1}, {1}], [{1}, set()], False),
        ([{1}, {1}], [{1}, {1}], False),
        ([{1}, {2}], [{1}, {2}], False),
    ],
)
def test_the_replicas_must_not_all_evaluate_the_first_ranks_data(in_port, in_reference, fails):
    base = make(each=lambda s, p: {"evaluated": in_port[p]})
    assert (
        bool(alarms(base, make(RunKind.REFERENCE, each=lambda s, p: {"evaluated": in_reference[p]}))) == fails
    )


@pytest.mark.parametrize(
    ("of_other", "fails"), [(lambda s: 0, True), (lambda s: s, False), (lambda s: -s, False)]
)
def test_a_value_in_the_state_that_only_the_writer_changes_fails(of_other, fails):
    base = make(each=lambda s, p: {"state": {"ema": tensor(of_other(s) if p else s)}})
    assert alarms(base, base) == ["only the writer changes ema"] * fails


@pytest.mark.parametrize(
    ("names", "expected"),
    [(("step-16", "step-16", "step-7"), "FAILED"), (("step-16",) * 3, "OK"), (("t-1", "t-2", "t-3"), "OK")],
)
@pytest.mark.parametrize("how", ["written", "renamed"])
def test_a_resumed_job_must_write_the_files_whose_names_do_not_vary(names, expected, how):
    base, repeated, run = (
        make(kind, each=lambda s, p, name=name: {how: {name: False} if (s, p) == (16, 0) else {}})
        for kind, name in zip((RunKind.UNDISTURBED, RunKind.REPEATED, RunKind.LOSS), names, strict=True)
    )
    run.ends = {0: Update(), 1: Update()}
    assert verdict(base, run, repeated) == expected


@pytest.mark.parametrize(
    ("usual", "resumed", "expected"),
    [
        ("logs/v_0/metrics.csv", "logs/v_1/metrics.csv", "OK"),
        ("logs/v_0/step-16", "logs/v_1/step-7", "FAILED"),
        ("logs/step-16/weights", "logs/step-7/weights", "FAILED"),
    ],
)
def test_only_a_folder_from_before_the_fault_may_get_a_new_number(usual, resumed, expected):
    def writing(kind, files):
        return make(kind, each=lambda s, p: {"written": {files[s]: False} if s in files and not p else {}})

    base, repeated = (
        writing(kind, {0: "logs/v_0/hparams.yaml", 16: usual})
        for kind in (RunKind.UNDISTURBED, RunKind.REPEATED)
    )
    run = writing(RunKind.LOSS, {16: resumed})
    run.ends = {0: Update(), 1: Update()}
    assert verdict(base, run, repeated) == expected


@pytest.mark.parametrize(("drawn", "call"), [({"torch"}, "manager.seed"), (set(), "ftkit.Lanes")])
def test_a_seed_is_advised_only_if_the_script_draws_random_numbers(drawn, call):
    base = make(batch=lambda s: [s], drawn=lambda s: drawn)
    assert call in fix(base, make(RunKind.KILL, batch=lambda s: [s % FAULT]))


def test_another_result_from_the_same_gradient_is_blamed_on_an_optimizer_that_is_not_in_the_state():
    def advised(state):
        base = make(trained=lambda s: {WEIGHTS: tensor()}, state=lambda s: state)
        return fix(
            base, make(RunKind.KILL, trained=lambda s: {WEIGHTS: tensor(s >= FAULT)}, state=lambda s: state)
        )

    assert advised({}) == "pass the optimizer to ftkit.prepare" != advised({"adam.state.0.step": "1"})


def test_batches_that_the_check_cannot_see_are_not_listed_as_compared():
    findings = judge(make(batch=lambda s: []), make(RunKind.KILL, batch=lambda s: []))
    assert [one.verdict for one in findings if "batches" in one.text] == [Gravity.NOT_COMPARED]


def absence(of_first, of_survivor):
    """Return a run whose first writer is absent from the fault on. The arguments give each step's fields."""
    run = make(RunKind.ABSENCE, each=lambda s, p: of_survivor(s) if p else of_first(s))
    for step in range(FAULT, 20):
        del run.updates[step, 0]
    return run


def with_writer(fields, kind=RunKind.UNDISTURBED):
    return make(kind, each=lambda s, p: {} if p else fields(s))


def log(name, *steps):
    return lambda s: {"written": {} if s else {name: False}, "extended": {name} if s in steps else set()}


@pytest.mark.parametrize(
    ("of_survivor", "fails"),
    [
        ({}, True),
        ({"written": {"model.pt": False, "other.log": True}}, True),
        ({"written": {"run-7f/train.log": True}}, False),
        ({"extended": {"run-2b/train.log"}}, False),
    ],
)
def test_a_survivor_must_continue_each_log_of_the_setup(of_survivor, fails):
    run = absence(log("run-2b/train.log", 5), lambda s: of_survivor if s == 15 else {})
    found = alarms(with_writer(log("run-a1/train.log", 5, 15)), run)
    assert ["run-a1/train.log" in text for text in found] == [True] * fails


@pytest.mark.parametrize(
    "fields",
    [log("notes"), log("notes", 5), lambda s: log("notes", 5, 15)(s) | {"num_saves": s in (5, 15)}],
    ids=["written once", "no line is due", "lists the best models"],
)
def test_a_file_that_the_survivor_had_no_reason_to_continue_is_named_without_an_alarm(fields):
    findings = judge(with_writer(fields), absence(fields, lambda s: {}))
    assert [one.verdict for one in findings if "notes" in one.text] == [Gravity.NOT_COMPARED]


def test_a_log_that_was_opened_in_a_repeated_update_is_not_forgotten():
    def opens(step):
        return lambda s: {"written": {"log.txt": True} if s == step else {}}

    run = absence(opens(1), opens(12))
    run.add(Update(index=12, step=12, process=1))
    assert not alarms(with_writer(opens(1)), run)


@pytest.mark.parametrize(("speed", "expected"), [(1, "OK"), (1.00001, "OK"), (1.1, "FAILED")])
@pytest.mark.parametrize("rate", [1e-6, 1e-2])
@pytest.mark.parametrize("sums", [False, True])
def test_a_reference_that_averages_in_its_optimizer_is_compared_by_its_updates(sums, rate, speed, expected):
    base = make(
        trained=lambda s: {GRADIENTS: tensor(), WEIGHTS: tensor(speed * rate * s)},
        rates=lambda s: {"the rate of Muon's group 0": "1"},
    )
    reference = make(
        RunKind.REFERENCE,
        each=lambda s, p: {"trained": {GRADIENTS: tensor(1 if sums else 1 + p), WEIGHTS: tensor(rate * s)}},
        rates=lambda s: {"the rate of DistributedMuon's group 0": "1"},
        reduces_in_optimizer=lambda s: sums,
    )
    assert verdict(base, reference) == expected


@pytest.mark.parametrize(
    ("gradient", "speed", "expected"), [(0, 1.03, "OK"), (0.03, 1.03, "FAILED"), (0, 0.5, "FAILED")]
)
def test_such_an_optimizer_may_amplify_the_rounding_errors_of_equal_gradients(gradient, speed, expected):
    """Adam does so for a weight that the loss does not depend on, such as a scale before a norm."""
    base = make(
        trained=lambda s: {WEIGHTS: tensor(speed * s / 100)}, incoming=lambda s: tensor(gradient).sketch
    )
    reference = make(
        RunKind.REFERENCE,
        each=lambda s, p: {"trained": {WEIGHTS: tensor(s / 100)}, "incoming": tensor(p - 0.5).sketch},
        reduces_in_optimizer=lambda s: True,
    )
    assert verdict(base, reference) == expected


def saving(*steps):
    """Return the fields of a writer that runs a frozen model in each step, and evaluates in every fourth."""
    return lambda s: {
        "evaluated": {s} if s % 4 else {s, -1},
        "num_saves": int(s in steps),
        "own": {SAVES: str(int(s in steps))},
    }


@pytest.mark.parametrize(("steps", "is_tested"), [((4, 8, 12), False), ((), False), ((4, 16), True)])
def test_a_best_score_is_untested_if_the_first_evaluation_after_the_fault_saves_anyway(steps, is_tested):
    findings = judge(with_writer(saving(*steps)), with_writer(saving(*steps), RunKind.LOSS))
    assert any("best score" in one.text for one in findings) != is_tested


@pytest.mark.parametrize(
    ("usual", "resumed", "words"),
    [((4,), (4, 12), "best metric"), ((6, 12), (6, 15), "variables"), ((1,), (1, 10), "variables")],
)
def test_only_a_further_save_after_an_evaluation_is_blamed_on_a_best_score(usual, resumed, words):
    runs = with_writer(saving(*usual)), with_writer(saving(*resumed), RunKind.LOSS)
    assert not fix(*runs)
    assert "counters" in fix(*lose(*runs))
    assert words in fix(*lose(*runs, "lowest", lambda s: 0.5))


@pytest.mark.parametrize(("epoch_length", "words"), [(8, "counters"), (10, "when the loop ends")])
def test_a_missed_stop_within_an_epoch_is_blamed_on_a_counter(epoch_length, words):
    base = make(epoch=lambda s: s // epoch_length)
    base.signals.remove(COMPLETE)
    run = make(RunKind.LOSS, length=30)
    assert not fix(base, run)
    assert words in fix(*lose(*lose(base, run), "bad_epochs", lambda s: 1))


@pytest.mark.parametrize("error", ["", "no optimizer has stepped"])
def test_a_survivor_that_ends_one_step_early_has_counted_the_failed_step(error):
    run = make(RunKind.KILL, length=19)
    run.add(Update(index=19, is_end=True))
    run.error = error
    assert "counters" in judge(*lose(make(), run))[0].fix


@pytest.mark.parametrize("has_other_loader", [False, True])
def test_a_divided_pass_without_training_fails_unless_it_may_collect_the_training_data(has_other_loader):
    base = make(divides_evaluation=lambda s: s == 10, num_draws=lambda s: s == 10 or has_other_loader)
    assert bool(alarms(base, base)) == has_other_loader
    assert "a pass without training" in judge(base, base)[0].text


@pytest.mark.parametrize("gathers", [False, True])
def test_a_shape_that_fails_with_a_smaller_global_batch_is_blamed_on_a_queue(gathers):
    run = make(RunKind.ABSENCE, num_collectives=lambda s: 1)
    run.error = "replica 1 has failed with RuntimeError: The expanded size of the tensor (4) must match"
    assert ("wrap around" in fix(make(num_gathered=lambda s: 8 * gathers), run)) == gathers


@pytest.mark.parametrize(
    ("places", "is_named"),
    [(lambda s: {8 * s % 32}, True), (lambda s: {8 * s % 36}, False), (lambda s: {0, 8}, False)],
    ids=["whole batches", "has wrapped around", "no queue"],
)
def test_a_queue_of_whole_global_batches_is_named_without_a_crash(places, is_named):
    findings = judge(make(num_gathered=lambda s: 8, queue_places=places), make(RunKind.ABSENCE))
    assert [one.verdict for one in findings if "queue" in one.text] == [Gravity.INCONCLUSIVE] * is_named


@pytest.mark.parametrize(("state", "expected"), [({}, "INCONCLUSIVE"), ({"scheduler.last_epoch": "1"}, "OK")])
def test_an_unprepared_scheduler_is_not_ok_because_its_period_divides_the_faults_epoch(state, expected):
    fields = {"has_scheduler": lambda s: True, "state": lambda s: state}
    assert verdict(make(**fields), make(RunKind.LOSS, **fields)) == expected


@pytest.mark.parametrize("changes", [False, True])
def test_a_registered_dict_that_never_changes_may_have_been_replaced(changes):
    base = make(own=lambda s: {"stats.mean": str(s * changes)}, trained=lambda s: {GRADIENTS: tensor()})
    run = make(RunKind.KILL, trained=lambda s: {GRADIENTS: tensor(s >= FAULT)})
    assert ("in place" in fix(*lose(base, run, "stats.mean"))) != changes


@pytest.mark.parametrize(("name", "fails"), [("model.bias", True), ("scaler._growth_tracker", False)])
def test_torchs_scaler_must_be_in_the_state_although_its_scale_has_not_changed(name, fails):
    base = make(has_plain_scaler=lambda s: True, state=lambda s: {name: "1"})
    assert alarms(base, base) == ["step 0: a GradScaler is not in the state"] * fails


@pytest.mark.parametrize(("name", "is_counted"), [("step-16.pt", True), ("last-model.pt", False)])
def test_a_missing_file_is_blamed_on_a_counter_only_if_its_name_has_a_number(name, is_counted):
    base = with_writer(lambda s: {"written": {name: False} if s == 16 else {}})
    assert ("counters" in fix(*lose(base, make(RunKind.LOSS)))) == is_counted


def test_a_replicas_own_statistic_is_not_blamed_for_another_result_from_the_same_gradient():
    base = make(each=lambda s, p: {"own": {"loss": str(p)}, "trained": {WEIGHTS: tensor()}})
    assert not fix(base, make(RunKind.REFERENCE, trained=lambda s: {WEIGHTS: tensor(s >= FAULT)}))


@pytest.mark.parametrize("saves", [False, True])
def test_a_log_of_all_replicas_does_not_hide_a_survivor_that_saves_nothing(saves):
    base = make(written=lambda s: {"main.log": True})
    base.ends[0] = Update(index=20, written={"final.pt": False})
    run = make(RunKind.ABSENCE, written=lambda s: {"main.log": True})
    run.ends[1] = Update(index=20, written={"final.pt": False} if saves else {})
    assert bool(alarms(base, run)) != saves


DIFFERENCES = {
    "rate": lambda on: {"rates": {"lr": "3" if on else "1"}},
    "gradient": lambda on: {"trained": {GRADIENTS: tensor(on), WEIGHTS: tensor()}},
    "factor": lambda on: {"trained": {GRADIENTS: Fingerprint(str(on), (1 + 2 * on,)), WEIGHTS: tensor()}},
    "weights": lambda on: {"trained": {WEIGHTS: tensor(on)}, "state": {"adam.state.0.step": "1"}},
}


@pytest.mark.parametrize("what", DIFFERENCES)
@pytest.mark.parametrize(
    ("kind", "since"), [(RunKind.REFERENCE, 0), (RunKind.REFERENCE, 5), (RunKind.KILL, FAULT)]
)
def test_a_difference_without_evidence_of_its_cause_gets_no_advice(what, kind, since):
    """The reference reduces a loss for its log, which is no reason to blame a collective."""
    run = make(kind, each=lambda s, p: DIFFERENCES[what](s >= since), num_collectives=lambda s: 1)
    finding = only_failure(make(each=lambda s, p: DIFFERENCES[what](False)), run)
    assert (finding.verdict, finding.fix) == (Gravity.FAILED, "")


def test_a_variable_that_varies_without_a_fault_is_no_evidence():
    base, run = (make(kind, rates=lambda s: {"lr": "1"}) for kind in (RunKind.UNDISTURBED, RunKind.KILL))
    run.updates[12, 1].rates["lr"] = "3"
    lose(*lose(base, run), "seconds", lambda s: 0.5)
    finding = only_failure(base, run, make(RunKind.REPEATED, variables=lambda s: {"seconds": "0.6"}))
    assert finding.text.endswith("the fault has changed the script's count")


@pytest.mark.parametrize(
    ("sample", "expected"),
    [
        (lambda s: s % 8, Gravity.COMPARED),
        (lambda s: 2 * s % 8 + 1, Gravity.FAILED),
        (lambda s: 2 * s % 8 + 1 if s < 4 else 100 + s, Gravity.INCONCLUSIVE),
        (lambda s: 100 + s, Gravity.NOT_COMPARED),
    ],
    ids=["takes over", "repeats its own", "has not come to it", "augmented"],
)
def test_a_survivor_must_train_on_the_data_of_a_replica_that_stays_away(sample, expected):
    base = make(each=lambda s, p: {"dealt": [(2 * s + p) % 8]})
    run = make(RunKind.AWAY, dealt=lambda s: [sample(s)])
    run.updates = {key: update for key, update in run.updates.items() if update.process}
    assert [finding.verdict for finding in judge(base, run)] == [expected]


def test_forced_settings_override_arguments_and_variables():
    environ = {FORCED: json.dumps({"job": "check", "alone": None}), "FTKIT_ALONE": "1"}
    settings = Settings.resolve(environ, job="real", timeout=7)
    assert (settings.job, settings.alone, settings.timeout) == ("check", False, 7)


@pytest.mark.parametrize("is_kept", [False, True])
def test_a_collective_of_one_number_is_blamed_only_if_the_port_has_kept_it_before_the_backward_pass(is_kept):
    """It may count the tokens that normalize the loss, whereas one that the port has dropped may be a log."""
    ours = {GRADIENTS: tensor(0.5), WEIGHTS: tensor()}
    base = make(trained=lambda s: ours, combines_in_replica=lambda s: is_kept)
    reference = make(
        RunKind.REFERENCE, trained=lambda s: ours | {GRADIENTS: tensor()}, num_collectives=lambda s: 1
    )
    assert ("manager.allreduce" in fix(base, reference)) == is_kept


@pytest.mark.parametrize(("length", "expected"), [(5, "manager.epochs()"), (99, "your own counters")])
def test_a_single_pass_over_a_prepared_loader_is_not_told_to_replace_its_range(length, expected):
    loop = {"is_counted": lambda s: False, "num_draws": lambda s: 1, "epoch": lambda s: s // length}
    base = make(rates=lambda s: {"rate": str(s)}, **loop)
    run = make(RunKind.LOSS, rates=lambda s: {"rate": str(s % FAULT)}, **loop)
    assert expected in fix(*lose(base, run))


@pytest.mark.parametrize("has_asked", [False, True])
def test_a_factor_of_two_blames_the_world_size_only_if_the_script_lacks_the_planned_one(has_asked):
    port = make(rates=lambda s: {"lr": "0.1"}, has_planned_size=lambda s: has_asked and s == 0)
    reference = make(RunKind.REFERENCE, rates=lambda s: {"lr": "0.2"})
    assert fix(port, reference) == ("" if has_asked else advice.worded(advice.WORLD_SIZE, ""))


@pytest.mark.parametrize(("has_lanes", "expected"), [(False, advice.SAME_DATA), (True, advice.OWN_PART)])
def test_equal_samples_from_lanes_are_not_blamed_on_a_samplers_seed(has_lanes, expected):
    port = make(samples=lambda s: [s], num_draws=lambda s: 1, reads_lanes=lambda s: has_lanes)
    assert fix(port, make(RunKind.REFERENCE, each=lambda s, p: {"samples": [2 * s + p]})) == expected


def test_a_replica_in_evaluation_mode_is_not_said_to_have_another_batch():
    port = make(is_indexed=lambda s: True, each=lambda s, process: {"batch": []} if s > 4 and process else {})
    (text,) = alarms(port, make(RunKind.REFERENCE))
    assert "step 5: no layer in training mode" in text


@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        (lambda s, p: [s], []),
        (lambda s, p: [2 * s + p], [Gravity.FAILED]),
        (lambda s, p: [], [Gravity.NOT_COMPARED]),
    ],
    ids=["shares them too", "divides them", "is not recorded"],
)
def test_shared_samples_fail_only_if_a_reference_without_a_loader_is_seen_to_divide_them(rows, expected):
    port = make(samples=lambda s: [s], rows=lambda s: [s])
    reference = make(RunKind.REFERENCE, each=lambda s, p: {"rows": rows(s, p)})
    assert [one.verdict for one in judge(port, reference) if "equal samples" in one.text] == expected


@pytest.mark.parametrize("writers", [{0}, {0, 1}])
def test_a_file_that_all_replicas_replace_fails_unless_the_references_ranks_do_that_too(writers):
    def saves(name, processes):
        return lambda s, p: {"written": {name: False} if s in (5, 15) and p in processes else {}}

    port = make(each=saves("ported/last.pt", {0, 1}))
    assert alarms(port, port) == ["step 5: several replicas write ported/last.pt"]
    port.plan = replace(port.plan, has_reference=True)
    assert not alarms(port, port)
    assert len(alarms(port, make(RunKind.REFERENCE, each=saves("original/last.pt", writers)))) == (
        writers == {0}
    )
    assert alarms(port, make(RunKind.REFERENCE, world_size=lambda s: 1)) == [
        "step 5: several replicas write ported/last.pt"
    ]


def test_independent_mistakes_of_one_run_are_all_reported():
    port = make(
        samples=lambda s: [s],
        rates=lambda s: {"lr": "1"},
        streams=lambda s: {"torch": 0},
        drawn=lambda s: {"torch"},
    )
    reference = make(
        RunKind.REFERENCE,
        length=30,
        rates=lambda s: {"lr": "1" if s < 5 else "3"},
        each=lambda s, p: {"samples": [2 * s + p], "streams": {"torch": p}, "drawn": {"torch"}},
    )
    found = alarms(port, reference)
    words = ["equal samples", "same random numbers", "step 5: lr is 1 instead of 3", "20 instead of 30"]
    assert all(word in text for word, text in zip(words, found, strict=True))


def test_a_lost_average_does_not_hide_a_later_mistake_after_a_fault():
    base = make(own=lambda s: {UNREGISTERED: tensor()}, rates=lambda s: {"lr": "1"})
    run = make(
        RunKind.KILL, own=lambda s: {UNREGISTERED: tensor(s >= FAULT)}, rates=lambda s: {"lr": "12"[s > 14]}
    )
    first, second = alarms(base, run)
    assert (UNREGISTERED in first, second) == (True, "step 15: lr is 2 instead of 1")


@pytest.mark.parametrize("is_port_hidden", [False, True])
@pytest.mark.parametrize(("error", "expected"), [(0, "OK"), (0.5, "INCONCLUSIVE")])
def test_batches_that_one_script_hides_are_no_failure(is_port_hidden, error, expected):
    hidden = {"batch": lambda s: []}
    port = make(trained=lambda s: {GRADIENTS: tensor(error)}, **hidden if is_port_hidden else {})
    reference = make(
        RunKind.REFERENCE, trained=lambda s: {GRADIENTS: tensor()}, **{} if is_port_hidden else hidden
    )
    assert verdict(port, reference) == expected
    assert [one.verdict for one in judge(port, reference) if "the batches, which" in one.text] == [
        Gravity.NOT_COMPARED
    ]


@pytest.mark.parametrize(("error", "expected"), [(0, Gravity.NOT_COMPARED), (0.01, Gravity.FAILED)])
def test_a_running_value_of_each_replica_is_named_under_a_planned_batch(error, expected):
    def values(step, process):
        running, common = str(1 + step * (1 + process)), str(step)
        return {
            "attributes": {"Net.mean": running, "Net.calls": common, "Net.rank": str(process)},
            "variables": {"total": running, "x": tensor(step + process / 2), "epoch": common},
        }

    planned = make(RunKind.PLANNED, each=values, trained=lambda s: {GRADIENTS: tensor(), WEIGHTS: tensor()})
    run = make(RunKind.STAND_IN, trained=lambda s: {GRADIENTS: tensor(error * s), WEIGHTS: tensor()})
    first = judge(planned, run)[0]
    assert (first.verdict, first.text.endswith(" Net.mean, total")) == (expected, True)


@pytest.mark.parametrize(
    ("repeating", "expected"),
    [(RunKind.UNDISTURBED, advice.SET_EPOCH), (RunKind.REFERENCE, advice.REPEATS_ORDER)],
)
def test_the_script_that_repeats_its_first_epochs_order_is_told_to_call_set_epoch(repeating, expected):
    def run(kind):
        period = 5 if kind is repeating else 20
        return make(kind, each=lambda s, process: {"batch": [2 * (s % period) + process], "is_indexed": True})

    assert fix(run(RunKind.UNDISTURBED), run(RunKind.REFERENCE)) == expected
