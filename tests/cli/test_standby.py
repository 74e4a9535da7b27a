"""`ftkit launch --standby` restarts a rank in a process that has already imported the slow modules."""

from __future__ import annotations

import os
import re
import signal

import pytest

from ftkit.cli.main import main
from ftkit.lab.processes import keepers_of
from tests.cli.conftest import alive, eventually

SLOW = "import os, pathlib\npathlib.Path(f'imported-{os.getpid()}').touch()\n"
TRAIN = """\
import os, sys, time
print("start", os.getpid(), "slow" in sys.modules, __name__, sys.argv[1:], repr(sys.stdin.read()))
import torch, ftkit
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


def standbys(folder):
    return {int(path.name.removeprefix("imported-")) for path in folder.glob("imported-*")}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ranks", "program"), [(1, ["train.py"]), pytest.param(2, ["-m", "train"], marks=pytest.mark.extended)]
)
@pytest.mark.usefixtures("fork_server")
def test_a_killed_rank_returns_in_its_standby(start, tmp_path, ranks, program):
    (tmp_path / "slow.py").write_text(SLOW)
    (tmp_path / "train.py").write_text(TRAIN)
    flags = ("--groups", 1, "--nproc-per-group", ranks, "--standby", "slow")
    run = start("launch", *flags, "--", *program, "--lr", 1)
    eventually(lambda: len(standbys(tmp_path)) == ranks, "the standbys", PATIENCE_S)
    waiting, first = standbys(tmp_path), pids(run, "start")
    assert len(first) == ranks  # The standbys have not run the script.

    def keepers():
        return [keeper for pid in waiting for keeper in keepers_of(pid)]

    eventually(keepers, "the standby of rank 0 to start a keeper", PATIENCE_S)
    (keeper,) = keepers()
    os.kill(first[0], signal.SIGKILL)
    eventually(lambda: waiting <= set(pids(run, "trains")), "the standbys to train", PATIENCE_S)
    assert keepers() == [keeper]
    for pid in waiting:
        assert f"start {pid} True __main__ ['--lr', '1'] ''" in run.text
    run.signal(signal.SIGTERM)
    assert run.wait(PATIENCE_S) == 0
    assert "left behind" not in run.text
    assert not any(map(alive, standbys(tmp_path)))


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
    eventually(lambda: any(map(keepers_of, standbys(tmp_path))), "the standby's imports", PATIENCE_S)
    (tmp_path / "recipe.py").write_text("RATE = 200")
    os.kill(pids(run, "start")[0], signal.SIGKILL)
    run.says("rate 200", PATIENCE_S)
    assert "recipe.py has changed" in run.text
