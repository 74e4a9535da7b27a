"""A launcher keeps working when its output stalls or its directories are replaced."""

import json
import os
import shutil
import subprocess
import sys

import pytest

from ftkit.config import STATUS_PIPE
from ftkit.keeper.status_pipe import GroupWaits, StatusWriter
from ftkit.launcher import leftovers
from ftkit.launcher.directory import WorkingDirectory
from ftkit.launcher.status_pipe import StatusReader
from tests.cli.conftest import eventually

CRASHES_ONCE = """
import os, torch, ftkit
model = torch.nn.Linear(2, 1)
with ftkit.Manager() as manager:
    model, optimizer = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters(), 0.1))
    for step in manager.steps(6):
        optimizer.zero_grad()
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        if step == 3 and not os.path.exists("crashed"):
            manager.save_checkpoint()
            os.mkdir("crashed")
            os._exit(1)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "starts", "code"),
    [
        ("launch --groups 1 --restart-delay 0 --log-dir .", 2, 0),
        pytest.param("run", 1, 75, marks=pytest.mark.extended),
    ],
)
def test_unread_output_stops_neither_the_ranks_nor_a_restart_nor_sigterm(
    tmp_path, etcd_url, words, starts, code
):
    os.mkfifo(tmp_path / "trainer-0.log")
    rank = f"head -c 300000 /dev/zero; echo >> n; [ $(wc -l < n) = {starts} ] && touch up && exec sleep 600"
    command = [sys.executable, "-m", "ftkit", *words.split(), "--etcd", etcd_url, "--", "sh", "-c", rank]
    with subprocess.Popen(
        command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    ) as launcher:
        try:
            eventually((tmp_path / "up").exists, "the last start has printed everything")
            launcher.terminate()
            assert launcher.wait(60) == code
        finally:
            launcher.kill()


@pytest.mark.slow
def test_a_restart_waits_for_a_replaced_directory_and_runs_its_script(start, tmp_path, etcd_url):
    (tmp_path / "train.py").write_text("import os, shutil; shutil.rmtree(os.getcwd()); exit(1)")
    flags = ("--max-restarts", -1, "--max-restart-delay", 0.1, "--etcd", etcd_url)
    run = start("launch", "--groups", 1, *flags, "--", "train.py")
    run.says("could not start")
    tmp_path.mkdir()
    (tmp_path / "new").write_text("print('deployed')")
    (tmp_path / "new").rename(tmp_path / "train.py")
    assert (run.wait(), run.out) == (0, ["[trainer-0] deployed"])


@pytest.mark.slow
@pytest.mark.extended
def test_a_job_saves_and_resumes_in_a_directory_whose_name_the_locale_cannot_decode(tmp_path, fork_server):
    """The relative paths become absolute, and then pass through variables, messages and manifests."""
    (folder := tmp_path / os.fsdecode(b"caf\xe9\xc2\xa0")).mkdir()
    (folder / "train.py").write_text(CRASHES_ONCE)
    flags = "--standalone --max-restarts 1 --checkpoint-dir saved --snapshot-dir parts --checkpoint-every 2"
    command, options = (
        [sys.executable, "-m", "ftkit"],
        {"cwd": folder, "capture_output": True, "check": False},
    )
    done = subprocess.run([*command, "run", *flags.split(), "train.py"], **options)
    assert done.returncode == 0, done.stderr.decode(errors="replace")
    assert b"resumed at step" in done.stdout + done.stderr
    assert b"could not" not in done.stdout + done.stderr
    report = json.loads(subprocess.run([*command, "report", "saved", "--json"], **options).stdout)
    assert (report["state"], len(report["faults"])) == ("finished", 1)
    assert [*tmp_path.glob("caf*")] == [folder]


def test_a_link_is_followed_only_when_its_earlier_target_is_gone(tmp_path, monkeypatch):
    old, new, link = (tmp_path / name for name in ("old", "new", "current"))
    old.mkdir()
    new.mkdir()
    link.symlink_to(old)
    monkeypatch.chdir(link)
    directory = WorkingDirectory({"PWD": str(link)})
    link.unlink()
    link.symlink_to(new)
    directory.enter()
    assert old.samefile(".")
    old.rmdir()
    directory.enter()
    assert new.samefile(".")


def test_the_status_pipe_survives_a_cleaner_of_temporary_files(tmp_path):
    with StatusReader(str(tmp_path)) as pipe:
        shutil.rmtree(tmp_path)
        pipe.restore()
        StatusWriter(pipe.path, "a").waiting("why")
        assert pipe.read() == [GroupWaits("a", "why")]


def test_a_trainer_is_an_orphan_only_without_its_launcher_whatever_its_folder_is_called(tmp_path):
    """Earlier releases do not put the launcher's process id into that name."""

    def orphans():
        said = []
        leftovers._search(said.append)
        return " ".join(said).split()

    (folder := tmp_path / "ftkit-launch-abc").mkdir()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, env={STATUS_PIPE: f"{folder}/status"}) as trainer:
        eventually(lambda: str(trainer.pid) in orphans(), "the warning")
        with StatusReader(str(folder)):
            assert str(trainer.pid) not in orphans()
