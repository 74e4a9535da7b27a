"""`ftkit launch --standby` restarts a rank in a process that has already imported the slow modules."""

from __future__ import annotations

import os
import re
import signal

import pytest

from ftkit.cli.main import main
from ftkit.keeper.processes import parent_of
from ftkit.lab.processes import children_of, keepers_of
from ftkit.launcher.guardian import contains
from tests.cli.conftest import alive, eventually

SLOW = "import os, pathlib\npathlib.Path(f'imported-{os.getpid()}').touch()\n"
TRAIN = """\
import os, random, sys, time
print("start", os.getpid(), "slow" in sys.modules, __name__, sys.argv[1:], repr(sys.stdin.read()))
import numpy, torch, ftkit
print("draws", random.random(), numpy.random.rand(), torch.rand(1, dtype=torch.float64).item())
if "WORLD_SIZE" in os.environ:
    torch.distributed.init_process_group("gloo")
model = torch.nn.Linear(2, 2)
manager = ftkit.Manager(state={"model": model})
optimizer = ftkit.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.1))
for step in range(10**6):
    optimizer.zero_grad()
    optimizer.step()
    time.sleep(0.05)
    if step == 2:
        print("trains", os.getpid())
"""
PATIENCE_S = 100.0


def pids(run, word):
    return [int(pid) for pid in re.findall(rf"\] {word} (\d+)", "\n".join(run.out))]


def waiting(run, ranks):
    """Return the standbys of the running ranks, once the first one has started its keeper."""
    running = pids(run, "trains")[-ranks:]
    others = [pid for pid in children_of(parent_of(running[0])) if pid not in running] if running else []
    found = [pid for pid in others if contains(pid, "cmdline", "standby_rank")]
    return found if len(found) == ranks and any(map(keepers_of, found)) else []


def importers(folder):
    return {int(path.name.removeprefix("imported-")) for path in folder.glob("imported-*")}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ranks", "program"), [(1, ["train.py"]), pytest.param(2, ["-m", "train"], marks=pytest.mark.extended)]
)
@pytest.mark.usefixtures("fork_server")
def test_each_restart_finds_a_standby_with_new_seeds_although_only_the_first_one_imports(
    start, tmp_path, ranks, program
):
    (tmp_path / "slow.py").write_text(SLOW)
    (tmp_path / "train.py").write_text(TRAIN)
    flags = ("--groups", 1, "--nproc-per-group", ranks, "--standby", "slow")
    run = start("launch", *flags, "--", *program, "--lr", 1)
    for number in (1, 2):
        eventually(lambda n=number: len(pids(run, "trains")) == n * ranks, "the ranks to train", PATIENCE_S)
        eventually(lambda: waiting(run, ranks), "the standbys", PATIENCE_S)
        standbys = waiting(run, ranks)
        keepers = [keeper for pid in standbys for keeper in keepers_of(pid)]
        os.kill(pids(run, "trains")[-1], signal.SIGKILL)
        eventually(lambda s=standbys: set(s) <= set(pids(run, "trains")), "the restart", PATIENCE_S)
        assert [keeper for pid in standbys for keeper in keepers_of(pid)] == keepers
    for pid in pids(run, "trains"):
        assert f"start {pid} True __main__ ['--lr', '1'] ''" in run.text
    assert importers(tmp_path) == set(pids(run, "trains")[:ranks])
    draws = [number for line in re.findall(r"draws (.*)", run.text) for number in line.split()]
    assert len(set(draws)) == len(draws) == 9 * ranks
    eventually(lambda: waiting(run, ranks), "the standbys", PATIENCE_S)
    standbys = waiting(run, ranks)
    run.signal(signal.SIGTERM)
    assert run.wait(PATIENCE_S) == 0
    assert "left behind" not in run.text
    assert not any(map(alive, standbys))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "why"),
    [
        (
            "import threading, time\nthreading.Thread(target=time.sleep, args=[999], daemon=True).start()",
            "threads",
        ),
        pytest.param("data = open(__file__)", "slow.py", marks=pytest.mark.extended),
        pytest.param(
            "import numpy\nrng = numpy.random.default_rng()", "slow has created", marks=pytest.mark.extended
        ),
        pytest.param(
            "import random, sysconfig\nrng = random.Random()\n"
            "__file__ = sysconfig.get_path('purelib') + '/slow.py'",
            "slow has created",
            id="installed package",
        ),
        pytest.param("import random\nrandom.seed(0)", "has seeded", marks=pytest.mark.extended),
        pytest.param("import torch\ntorch.manual_seed(0)", "has seeded", marks=pytest.mark.extended),
    ],
)
@pytest.mark.usefixtures("fork_server")
def test_a_standby_is_not_forked_if_an_import_has_left_what_must_not_be_shared(start, tmp_path, code, why):
    (tmp_path / "slow.py").write_text(SLOW + code)
    (tmp_path / "train.py").write_text(TRAIN)
    run = start("launch", "--groups", 1, "--standby", "slow", "--", "train.py")
    eventually(lambda: waiting(run, 1), "a new standby", PATIENCE_S)
    os.kill(pids(run, "trains")[0], signal.SIGKILL)
    eventually(lambda: len(pids(run, "trains")) == 2, "the restart", PATIENCE_S)
    assert importers(tmp_path) >= set(pids(run, "trains"))
    assert len(re.findall(f"imports its modules anew, because .*{why}", run.text)) == 1


@pytest.mark.slow
@pytest.mark.extended
def test_a_standby_with_datasets_is_forked_and_draws_other_fingerprints(start, tmp_path):
    pytest.importorskip("datasets")
    (tmp_path / "slow.py").write_text(f"{SLOW}import datasets\nfrom torch import default_generator")
    draw = "import datasets\nprint('fingerprint', datasets.fingerprint.generate_random_fingerprint())\n"
    (tmp_path / "train.py").write_text(draw + TRAIN)
    run = start("launch", "--groups", 1, "--standby", "slow", "--", "train.py")
    eventually(lambda: waiting(run, 1), "a new standby", PATIENCE_S)
    os.kill(pids(run, "trains")[0], signal.SIGKILL)
    eventually(lambda: len(pids(run, "trains")) == 2, "the restart", PATIENCE_S)
    assert len(importers(tmp_path)) == 1
    assert len(set(re.findall(r"fingerprint (\w+)", run.text))) == 2


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.usefixtures("fork_server")
def test_a_standby_that_fails_is_reported_and_the_rank_restarts_without_it(start, tmp_path):
    (tmp_path / "train.py").write_text(TRAIN)
    run = start("launch", "--groups", 1, "--standby", "no_such_module", "--", "train.py")
    run.says("so a restart will be slow: ModuleNotFoundError: No module named 'no_such_module'", PATIENCE_S)
    os.kill(pids(run, "start")[0], signal.SIGKILL)
    eventually(lambda: len(pids(run, "start")) == 2, "a restart", PATIENCE_S)


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("--standby -- sh train.sh", "--standby cannot run the command sh"),
        ("--standby --max-restarts 0 -- -m train", "no effect with --max-restarts 0"),
        ("--standby train.py", "put -- before the script"),
    ],
)
def test_a_standby_that_cannot_work_is_refused(capsys, words, text):
    try:
        code = main(["launch", "--groups", "1", *words.split()])
    except SystemExit as error:
        code = error.code
    assert code == 2
    assert text in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
def test_a_standby_never_runs_a_module_that_has_changed_since_its_import(start, tmp_path):
    """A spare host would import the new code, and the ranks of one model would then differ."""
    (tmp_path / "slow.py").write_text(SLOW + "import recipe")
    (tmp_path / "recipe.py").write_text("RATE = 1")
    (tmp_path / "train.py").write_text("import recipe; print('rate', recipe.RATE)\n" + TRAIN)
    run = start("launch", "--groups", 1, "--standby", "slow", "--", "train.py")
    eventually(lambda: waiting(run, 1), "the standby's imports", PATIENCE_S)
    (tmp_path / "recipe.py").write_text("RATE = 200")
    os.kill(pids(run, "start")[0], signal.SIGKILL)
    run.says("rate 200", PATIENCE_S)
    assert "recipe.py has changed" in run.text
