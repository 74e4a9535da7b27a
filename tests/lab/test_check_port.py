"""`ftkit check-port` finds planted porting mistakes, and raises no alarm on correct scripts."""

import re
import socket
import tempfile
from pathlib import Path

import pytest
import torch

from ftkit.cli.main import main
from tests.generated.job import IMPORTS
from tests.runtime import warm
from tests.support.ported_examples import EXAMPLES, PORTED

SCRIPT = str(Path(__file__).with_name("ported_script.py"))
LOOPS = str(Path(__file__).with_name("ported_loops.py"))
REFERENCE = ("--reference", f"{SCRIPT} original")
slow, extended = pytest.mark.slow, pytest.mark.extended
pytestmark = pytest.mark.timeout(600)


@pytest.fixture
def check(tmp_path, monkeypatch, capsys, fork_server):
    """Run the command, and verify that it stays away from the etcd and the directory of the script."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))

    def run(*words):
        code = main(["check-port", *map(str, words)])
        return code, "".join(capsys.readouterr())

    with socket.create_server(("127.0.0.1", 0)) as etcd:
        for name in ("USERS_ETCD", "FTKIT_ETCD"):
            monkeypatch.setenv(name, f"http://127.0.0.1:{etcd.getsockname()[1]}")
        yield run
        etcd.setblocking(False)
        with pytest.raises(BlockingIOError):
            etcd.accept()
    assert not (tmp_path / "users-checkpoints").exists()
    assert not [*tmp_path.glob("ftkit-check-port-*/*/checkpoints")]


@pytest.mark.parametrize(
    ("flags", "variant"),
    [
        pytest.param(REFERENCE, "", marks=slow, id="epochs"),
        pytest.param(REFERENCE, "workers", marks=extended, id="workers"),
        pytest.param((), "no-deterministic-kernel", marks=extended, id="no-deterministic-kernel"),
        pytest.param((), "own-buffers", marks=extended, id="own-buffers"),
        pytest.param((), "steps", marks=extended, id="steps"),
        pytest.param((), "steps numpy", marks=extended, id="numpy"),
        pytest.param((), "steps lazy-log", marks=slow, id="lazy-log"),
        pytest.param((), "unguarded-ema", marks=extended, id="unguarded-ema"),
        pytest.param((), "rate-by-hand", marks=extended, id="rate-by-hand"),
        pytest.param(("--nproc-per-group", 2), "", marks=extended, id="two-ranks"),
        pytest.param(("--groups", 3), "", marks=extended, id="three-groups"),
    ],
)
def test_a_correct_port_passes_although_it_draws_random_numbers(check, tmp_path, flags, variant):
    code, output = check(*flags, "--", SCRIPT, *variant.split())
    assert code == 0, output
    assert len(re.findall(r" ok +\d+ steps", output)) == 5 + ("--reference" in flags) + (
        "steps" not in variant
    )
    assert ("lost replica: the survivors have trained on" in output) == ("steps" not in variant)
    assert "total loss: the rates, batches, gradients, state and hidden EMAs, exactly" in output
    assert "a survivor as the writer at the end" in output
    assert "identical batches" not in output
    assert not [*tmp_path.iterdir()]


@extended
def test_a_correct_port_with_noisy_gradients_is_compared_within_the_measured_noise(check):
    code, output = check("--", SCRIPT, "noisy")
    assert code == 0, output
    assert re.search(r"repeated +ok.*total loss: the rates.*, within 0\.0\d+ %", output, re.DOTALL)


@extended
def test_a_script_that_resumes_from_its_own_file_passes_and_leaves_that_file_as_it_was(check, tmp_path):
    torch.save(0, "last.pt")
    before = (tmp_path / "last.pt").read_bytes()
    code, output = check("--", SCRIPT, "own-resume")
    assert code == 0, output
    assert (tmp_path / "last.pt").read_bytes() == before


@extended
def test_a_script_that_does_not_end_within_the_limit_is_inconclusive(check):
    code, output = check("--steps", 20, "--groups", 1, "--", SCRIPT)
    assert code == 3, output
    assert re.search(r"not compared:\n +the script has not ended within 20 steps", output)


@extended
@pytest.mark.parametrize(("variant", "code"), [("", 0), ("scripted", 0), ("unregistered-ema", 1)])
def test_a_job_of_one_group_is_checked_through_its_restart(check, variant, code):
    found, output = check("--groups", 1, "--nproc-per-group", 2, "--", SCRIPT, variant)
    assert found == code, output
    assert re.search("total loss +" + ("FAILED .* a copy of the weights" if code else "ok"), output)


@extended
def test_a_library_object_is_named_although_ftkit_was_not_given_it(check):
    """A real run checks only the training loader and the models."""
    code, output = check("--", SCRIPT, "split-stream")
    assert code == 0, output
    assert "if you train with IterableDataset, see" in output


RATE = r"step \d+: the learning rate of AdamW's group 0 \(109 weights\) is"
EITHER = "(?:kill and rejoin|total loss)"
"""At least one of these runs shows the mistake."""
MISTAKES = {
    "unregistered-ema noisy": ("kill and rejoin", r"step \d+: a copy of the weights", "state="),
    "steps seed-before-loop": ("absent replica", r"step \d+: .* repeats its earlier batches", "manager.seed"),
    "steps numpy seed-before-loop": ("absent replica", ".* repeats its earlier batches", "manager.seed"),
    "steps random seed-before-loop": ("absent replica", ".* repeats its earlier batches", "manager.seed"),
    "steps same-seed": ("absent replica", "step 0: all replicas train on the same batches", "manager.seed"),
    "steps private-counter": (EITHER, RATE, "manager.steps"),
    "steps rate-from-live-size": ("absent replica", f"{RATE} 0.01 ", "planned_world_size"),
    "rate-from-enumerate": (EITHER, RATE, "ftkit.enumerate"),
    "warm-up": ("early fault", "step 2: .*difference is in lr.* lacks WarmUp.num_steps", "state="),
    "ema-in-a-list": (EITHER, r"step \d+: a copy of the weights", "state="),
    "unprepared-scheduler": ("kill and rejoin", RATE, "scheduler"),
    "unprepared-loader": ("kill and rejoin", r"step \d+: the batch differs", "ftkit.prepare"),
    "range": ("total loss", "the number of optimizer steps is 32 instead of 24", "manager.epochs"),
    "rank-zero": ("undisturbed", "step 8: several replicas write best.pt", "manager.writer"),
    "logger-of-first-writer": ("absent replica", "step 16: .* UnboundLocalError", "become the writer"),
    "summary-of-first-writer": ("absent replica", "step 24: replica 1 .* KeyError", "become the writer"),
    "old-length": ("reference", RATE, "prepared loader"),
    "no-set-epoch": ("reference", "step 8: the batch differs", "set_epoch"),
    "loss-scale": ("reference", "step 0: the gradient is 2 times", "world size"),
    "seed-plus-rank": ("reference", "all replicas draw the same random numbers", "manager.seed"),
}


@pytest.mark.parametrize(
    "mistake", [pytest.param(name, marks=slow if at < 2 else extended) for at, name in enumerate(MISTAKES)]
)
def test_a_planted_mistake_is_reported_with_its_step_value_and_fix(check, mistake):
    run, difference, fix = MISTAKES[mistake]
    code, output = check(*(REFERENCE if run == "reference" else ()), "--", SCRIPT, *mistake.split())
    found = re.search(
        rf"{run} +FAILED  {difference}.*\n +usual fix: .*{fix}.*\n(?:    .*\n)*? +log: (.*)", output
    )
    assert found, output
    assert code == 1
    assert re.search("^early fault ", output, re.MULTILINE), "the check has not made its last run"
    assert Path(found[1]).is_file()
    assert "train on identical batches" in output or mistake != "steps same-seed"


COUNTERS = "Counts.batches, Decay.num_calls"


@extended
@pytest.mark.parametrize(
    ("mistake", "result"),
    [
        ("plain-object", f"kill and rejoin +FAILED .* lacks {COUNTERS}\n.*trainer.global_step"),
        ("callback-counter", f"early fault +FAILED .* lacks {COUNTERS}\n"),
        ("", f"later effects of what a restarted replica lacks: {COUNTERS}\n"),
    ],
    ids=["plain-object", "callback-counter", "right"],
)
def test_the_attribute_that_a_joiner_lacks_is_named_under_lightning(check, mistake, result):
    with warm.forking(IMPORTS["lightning"]):
        code, output = check("--", Path(SCRIPT).with_name("ported_lightning.py"), mistake)
    assert code == bool(mistake), output
    assert re.search(result, output), output


PLANNED = {
    "": r"one for all +ok.*the rates, gradients and final weights",
    "live-size": r"one for all +FAILED  step 0: the gradient differs.*fix: .*planned_world_size",
    "running-mean": r"one for all +FAILED .* a running value of its own in mean\n.*PlannedSum",
    "no-parts": r"planned batch +FAILED .*ftkit\.parts.*fix: .*--groups 1",
    "clips-in-part": r"planned batch +FAILED .*only backward\(\) may change the gradients",
}


@pytest.mark.parametrize(
    "mistake", [pytest.param(name, marks=slow if name == "live-size" else extended) for name in PLANNED]
)
def test_one_replica_stands_in_for_all_under_a_planned_batch(check, mistake):
    code, output = check("--", Path(SCRIPT).with_name("ported_planned.py"), mistake)
    assert code == bool(mistake), output
    assert re.search(PLANNED[mistake], output, re.DOTALL), output


@extended
@pytest.mark.parametrize(
    ("variant", "code", "result"),
    [
        (
            "large-plan",
            0,
            r"reference +ok.*planned_world_size=6, because the check has planned for its 2 ranks",
        ),
        (
            "variable",
            1,
            r"8 samples instead of 4.*WORLD_SIZE in ported_planned.py, line \d+, .* 1 of the job's 2",
        ),
    ],
)
def test_a_planned_batch_is_compared_with_its_original(check, variant, code, result):
    script = Path(SCRIPT).with_name("ported_planned.py")
    found, output = check("--reference", f"{script} original {variant}", "--", script, variant)
    assert found == code, output
    assert re.search(result, output, re.DOTALL), output


@extended
def test_inputs_that_the_check_cannot_read_are_not_compared(check):
    code, output = check("--groups", 1, "--", Path(SCRIPT).with_name("ported_planned.py"), "mapped")
    assert code == 0, output
    assert "the inputs of some layers, which the check could not read" in output


LOOP_MISTAKES = {
    "validated prepared-validation": "undisturbed .* a pass without training.*validation loader unprepared",
    "validated first-writers-log": "absent replica +FAILED .* has not continued log.txt.*become the writer",
    "clipped bypass compared": "warning: .* not averaged until.*reference +FAILED.*fix: .*the wrapper",
    "clipped unread-loader": "FAILED.*fix: the loop reads a loader that is not prepared",
    "cycled": "lost replica +FAILED .* only 9 of the 16 samples.*fix: let ftkit divide",
    "scaled unprepared-scaler": "undisturbed +FAILED .* GradScaler is not in the state.*ftkit.prepare",
    "scaled own-loss": "undisturbed +FAILED .* differ without a fault.*average_metrics",
    "rounds counts-updates": 'kill and rejoin +FAILED.*fix: .*count="iterations" to',
    "rounds counts-updates compared": 'reference +FAILED .* 16 instead of 32.*count="iterations" to',
    "unwrapped loss-scale compared": "reference +FAILED  step .: the optimizer's result differs",
    "accelerated own-counter stops": "FAILED.*count with accelerator.manager.current_step",
    "accelerated own-counter saves": "FAILED.*count with accelerator.manager.current_step",
    "accelerated own-best": "total loss +FAILED .* saves is 1 instead of 0.*keep the best metric",
}


def check_loop(check, variant):
    words = variant.split()
    flags = ("--reference", f"{LOOPS} {words[0]} original") if "compared" in words else ()
    with warm.forking(IMPORTS["accelerate" if "accelerated" in words else "plain"]):
        return check(*flags, "--", LOOPS, *words)


@pytest.mark.parametrize(
    "mistake", [pytest.param(name, marks=extended if at else slow) for at, name in enumerate(LOOP_MISTAKES)]
)
def test_a_mistake_in_another_kind_of_loop_is_named(check, mistake):
    code, output = check_loop(check, mistake)
    assert code == 1, output
    assert re.search(LOOP_MISTAKES[mistake], output, re.DOTALL), output


@extended
def test_a_queue_that_assumes_a_fixed_global_batch_is_named_although_no_run_crashes(check):
    code, output = check_loop(check, "queued slices")
    assert code == 3, output
    assert "a queue is written in slices of 8 gathered rows" in output


@extended
@pytest.mark.parametrize(
    ("variant", "remark"),
    [
        ("scaled", "a survivor as the writer"),
        ("streamed", "a survivor as the writer"),
        ("queued", "a survivor as the writer"),
        ("validated stored-writer", "a survivor as the writer"),
        ("rounds", "a survivor as the writer"),
        ("unwrapped compared", "changes of the weights"),
        ("accelerated saves stops", "a best score outside the state"),
    ],
)
def test_a_correct_port_with_another_kind_of_loop_passes(check, variant, remark):
    code, output = check_loop(check, variant)
    assert code == 0, output
    assert remark in output


@extended
@pytest.mark.parametrize("name", PORTED)
def test_no_example_raises_an_alarm(check, name):
    imports = {"finetuning": ("transformers.trainer",), "forecasting": ("pytorch_forecasting",)}
    flags = ("--reference", EXAMPLES / "ddp.py") if name == "ddp_ported" else ()
    smaller = ("--steps", 60, "--width", 32, "--layers", 1) if name == "train_lm" else ()
    with warm.forking(imports.get(name, ())):
        code, output = check(*flags, "--steps", 500, "--", EXAMPLES / f"{name}.py", *smaller)
    assert code == 0, output


@extended
@pytest.mark.parametrize(
    ("source", "code", "message"),
    [
        ("pass", 2, "needs 8 optimizer steps"),
        ("1 / 0", 1, "in train.py, line 1 with ZeroDivisionError"),
        ("try: 1 / 0\nexcept Exception: raise SystemExit(1)", 1, "ZeroDivisionError"),  # as Hydra does
        ("import os; os.kill(os.getpid(), 9)", 1, "has died"),
        ("import time; time.sleep(600)", 1, "no optimizer has stepped"),
        ("import torch\nwhile True: torch.optim.SGD([torch.ones(1)]).step()", 1, "port it first"),
    ],
)
def test_a_script_that_does_not_train_under_ftkit_ends_the_check(check, tmp_path, source, code, message):
    (tmp_path / "train.py").write_text(source)
    found, output = check("--patience", 2 if "sleep" in source else 300, "--", "python3", "train.py")
    assert found == code
    assert message in output


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("--", "missing.py"), "there is no file missing.py"),
        (("--reference", "missing.py --lr 1", "--", SCRIPT), "there is no file missing.py"),
        (("--", "sh", "train.sh"), "name the .py file or -m module, not sh"),
    ],
)
def test_an_invalid_command_is_refused_before_anything_starts(check, tmp_path, words, message):
    code, output = check(*words)
    assert code == 2
    assert message in output
    assert not [*tmp_path.iterdir()]
