"""`ftkit launch --standby` restarts a rank in a process that has already imported the slow modules."""

from __future__ import annotations

import os
import re
import shutil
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


def waiting(run, ranks, *, has_modules=True):
    """Return the standbys of the running ranks, once the first one has started its keeper."""
    running = pids(run, "trains")[-ranks:]
    others = [pid for pid in children_of(parent_of(running[0])) if pid not in running] if running else []
    found = [pid for pid in others if contains(pid, "cmdline", "standby_rank")]
    if has_modules:  # Each has forked a successor, which has imported nothing.
        found = [pid for pid in found if pid in importers(run.folder)]
    return found if len(found) == ranks and any(map(keepers_of, found)) else []


def restart(run, *, has_modules=True):
    """Kill the only rank once its standby is ready, and return whether that standby has replaced it."""
    eventually(lambda: waiting(run, 1, has_modules=has_modules), "the standby", PATIENCE_S)
    standbys, before = waiting(run, 1, has_modules=has_modules), pids(run, "trains")
    os.kill(before[-1], signal.SIGKILL)
    eventually(lambda: pids(run, "trains") != before, "the restart", PATIENCE_S)
    return pids(run, "trains")[-1:] == standbys


@pytest.fixture
def launch(start, tmp_path):
    def launch(*words, **options):
        run = start("launch", "--groups", 1, "--max-restarts", 10, *words, **options)
        run.folder = tmp_path
        return run

    return launch


def importers(folder):
    return {int(path.name.removeprefix("imported-")) for path in folder.glob("imported-*")}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ranks", "program"), [(1, ["train.py"]), pytest.param(2, ["-m", "train"], marks=pytest.mark.extended)]
)
@pytest.mark.usefixtures("fork_server")
def test_each_restart_finds_a_standby_that_has_new_seeds_and_has_imported_the_user_s_modules_itself(
    launch, tmp_path, ranks, program
):
    (tmp_path / "slow.py").write_text(SLOW)
    (tmp_path / "train.py").write_text(TRAIN)
    run = launch("--nproc-per-group", ranks, "--standby", "slow", "--", *program, "--lr", 1)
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
    assert importers(tmp_path) >= set(pids(run, "trains"))
    draws = [number for line in re.findall(r"draws (.*)", run.text) for number in line.split()]
    assert len(set(draws)) == len(draws) == 9 * ranks
    eventually(lambda: waiting(run, ranks), "the standbys", PATIENCE_S)
    standbys = children_of(parent_of(waiting(run, ranks)[0]))
    standbys = [pid for pid in standbys if contains(pid, "cmdline", "standby_rank")]
    assert len(standbys) == 3 * ranks
    run.signal(signal.SIGTERM)
    assert run.wait(PATIENCE_S) == 0
    assert "left behind" not in run.text
    assert not any(map(alive, standbys))


SHARED = """
import random, tempfile, threading, time

class Jitter:
    generator = random.Random()

scratch = tempfile.TemporaryDirectory(dir=".")
thread = threading.Thread(target=time.sleep, args=[999], daemon=True)
thread.start()
"""


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
def test_two_starts_share_nothing_that_the_user_s_imports_have_created(launch, tmp_path):
    (tmp_path / "slow.py").write_text(SLOW + SHARED)
    shown = "slow.Jitter.generator.random(), slow.scratch.name, slow.thread.is_alive()"
    (tmp_path / "train.py").write_text(f"import slow\nprint('owns', {shown})\n{TRAIN}")
    run = launch("--standby", "slow", "--", "train.py")
    assert [restart(run), restart(run)] == [True, True]
    draws, folders, threads = zip(*map(str.split, re.findall(r"owns (.*)", run.text)), strict=True)
    assert (len(set(draws)), len(set(folders)), threads) == (3, 3, ("True",) * 3)


@pytest.mark.slow
@pytest.mark.parametrize("modules", ["", "slow", pytest.param("slow,recipe", marks=pytest.mark.extended)])
@pytest.mark.usefixtures("fork_server")
def test_a_restart_after_a_deployment_runs_the_new_script_with_the_new_modules(launch, tmp_path, modules):
    """The deployment switches a link, and deletes the old release. `slow` lies outside of both."""
    (tmp_path / "library").mkdir()
    (tmp_path / "library" / "slow.py").write_text(SLOW)
    for number in "12":
        (tmp_path / number).mkdir()
        (tmp_path / number / "recipe.py").write_text(f"RELEASE = {number}")
        script = f"import recipe; print('releases', {number}, recipe.RELEASE)\n{TRAIN}"
        (tmp_path / number / "train.py").write_text(script)
    (tmp_path / "current").symlink_to("1")
    flag = f"--standby={modules}" if modules else "--standby"
    run = launch(flag, "--", "current/train.py", env={"PYTHONPATH": str(tmp_path / "library")})
    eventually(lambda: waiting(run, 1, has_modules=bool(modules)), "the standby", PATIENCE_S)
    (tmp_path / "next").symlink_to("2")
    (tmp_path / "next").rename(tmp_path / "current")
    shutil.rmtree(tmp_path / "1")
    assert [restart(run, has_modules=bool(modules)) for _ in range(2)] == [True, True]
    assert re.findall(r"releases (.*)", run.text) == ["1 1", "2 2", "2 2"]
    assert run.text.count("starts anew") == ("recipe" in modules)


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
def test_a_standby_never_runs_a_module_that_has_changed_since_its_import(launch, tmp_path):
    """A spare host would import the new code, and the ranks of one model would then differ."""
    (tmp_path / "slow.py").write_text(SLOW + "import recipe")
    (tmp_path / "recipe.py").write_text("RATE = 1")
    (tmp_path / "train.py").write_text("import recipe; print('rate', recipe.RATE)\n" + TRAIN)
    run = launch("--standby", "slow", "--", "train.py")
    eventually(lambda: waiting(run, 1), "the standby's imports", PATIENCE_S)
    (tmp_path / "recipe.py").write_text("RATE = 200")
    os.kill(pids(run, "start")[0], signal.SIGKILL)
    run.says("rate 200", PATIENCE_S)
    assert "recipe.py has changed" in run.text
