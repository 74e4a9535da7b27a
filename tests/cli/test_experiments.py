"""A command joins and resumes only its own experiment, unless the user accepts the change."""

import signal
import subprocess
import sys
from functools import partial

import pytest

from ftkit.config.release import release
from ftkit.etcd import etcd3
from tests.cli.conftest import eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fork_server"), pytest.mark.timeout(400)]

SCRIPT = """
import os, time, torch, ftkit
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), float(os.environ["RATE"]))
with ftkit.Manager() as manager:
    model, optimizer = ftkit.prepare(manager, model, optimizer)
    for step in manager.steps(3):
        optimizer.zero_grad()
        model(torch.ones(1)).backward()
        optimizer.step()
        print("stepped")
        while os.path.exists("hold"):
            time.sleep(0.05)
    print("weight", model.module.weight.item())
"""


def test_two_experiments_in_one_etcd_never_merge_and_none_succeeds_untrained(start, tmp_path, own_etcd):
    (tmp_path / "train.py").write_text(SCRIPT)

    def submit(rate, **env):
        return start("run", "--etcd", own_etcd.url, "train.py", env={"RATE": str(rate), **env})

    (tmp_path / "hold").touch()
    first = submit(1)
    first.says("stepped", 120)
    beside = submit(2, SLURM_JOB_ID="2")
    assert beside.wait(120) == 2
    assert "is another experiment: lr of SGD is 2.0 here, and 1.0 in" in beside.text
    (tmp_path / "hold").unlink()
    assert (first.wait(120), first.out[-1]) == (0, "weight -3.0")
    later = submit(2)
    assert later.wait(120) == 2
    assert "has trained nothing" in later.text
    advised = submit(2, FTKIT_RUN_ID="2")
    assert (advised.wait(120), advised.out[-1]) == (0, "weight -6.0")


ENDLESS = """
import time, torch, ftkit, recipe
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), recipe.RATE)
schedule = torch.optim.lr_scheduler.ConstantLR(optimizer, 0.5, 10**6)
with ftkit.Manager(planned_batch=False, checkpoint_every=5 if recipe.SAVES else 0) as manager:
    model, optimizer, schedule = ftkit.prepare(manager, model, optimizer, schedule)
    for step in manager.steps(10**6):
        optimizer.zero_grad()
        model(torch.ones(1)).backward()
        optimizer.step()
        if optimizer.committed:
            print(f"{manager.num_participants()} train at {optimizer.param_groups[0]['lr']}")
            schedule.step()
        recipe.after(step)
        time.sleep(0.02)
"""


@pytest.fixture
def recipe(tmp_path, monkeypatch):
    """Return a function that writes the module from which the script takes its rate."""
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")  # Python misses an edit within the same second.
    (tmp_path / "train.py").write_text(ENDLESS)

    def write(rate, more="SAVES = False; after = int"):
        (tmp_path / "recipe.py").write_text(f"RATE = {rate}\n{more}")

    return write


def test_replicas_may_differ_only_in_their_numbers_until_a_change_is_accepted(start, recipe, own_etcd):
    def submit(number, data, *flags):
        words = "train.py", f"--fault_tolerance.replica_id={number}", f"--data={data}"
        env = {"FTKIT_ETCD": own_etcd.url, "FTKIT_JOB": "j", "FTKIT_RUN_ID": "7"}
        return start("run", "--replica-id", "ab"[number], *flags, "--", *words, env=env)

    recipe(1)
    submit(0, "books").says("1 train at", 120)
    refused = submit(1, "code")
    assert refused.wait(120) == 2
    assert "in the argument --data. " in refused.text
    assert "--accept-changes" in refused.text
    assert "train at" not in refused.text
    peer = submit(1, "books")
    peer.says("2 train at", 120)
    assert "experiment" not in peer.text
    peer.signal(signal.SIGTERM)
    peer.wait(120)
    recipe(1, "SAVES = False; after = float")
    edited = submit(1, "books")
    assert edited.wait(120) == 2
    assert "in the file recipe.py. " in edited.text
    submit(1, "code", "--accept-changes").says("2 train at", 120)


def test_the_rate_of_a_rolling_update_applies_on_all_replicas_once_the_last_has_it(start, recipe, own_etcd):
    def submit(name, *flags):
        return start("run", "--replica-id", name, *flags, "--etcd", own_etcd.url, "--", "train.py")

    recipe(1)
    old = submit("a")
    old.says("1 train at 0.5", 120)
    recipe(0.25)
    first = submit("b", "--accept-changes")
    first.says("2 train at 0.5", 120)
    last = submit("c", "--accept-changes")
    last.says("3 train at 0.5", 120)
    old.signal(signal.SIGTERM)
    for run in (first, last):
        run.says("2 train at 0.125", 120)
    submit("a").says("3 train at 0.125", 120)
    assert "differ:" not in first.text + last.text


EDITS_AND_CRASHES = """
import os, pathlib
SAVES = True
def after(step):
    if step == {step} and RATE == 1:
        file = pathlib.Path(__file__)
        file.write_text(file.read_text().replace("RATE = 1", "RATE = 8", 1))
        os._exit(1)
    if step >= 12 and (RATE == 8 or {step} < 0):
        raise SystemExit(0)
"""


@pytest.mark.parametrize("launcher", ["ftkit", pytest.param("torchrun", marks=pytest.mark.extended)])
def test_an_automatic_restart_passes_after_an_edit_and_no_other_start_does(
    recipe, tmp_path, own_etcd, launcher
):
    """The second launch crashes before it has written a checkpoint of its own."""
    words = ["ftkit", "run"] if launcher == "ftkit" else ["torch.distributed.run", "--standalone"]
    settings = [f"FTKIT_ETCD={own_etcd.url}", "FTKIT_CHECKPOINT_DIR=saved"]

    def launch(number):
        command = [sys.executable, "-m", *words, "--max-restarts=1", "train.py"]
        ran = subprocess.run(
            ["env", *settings, f"FTKIT_RUN_ID={number}", *command],
            cwd=tmp_path,
            capture_output=True,
            text=True,
        )
        rates = {line.rpartition(" ")[2] for line in ran.stdout.splitlines() if "train at" in line}
        return ran.returncode == 0, rates, "another experiment" in ran.stderr + ran.stdout

    recipe(1, EDITS_AND_CRASHES.format(step="int(os.environ['FTKIT_RUN_ID'])"))
    assert launch(-1) == (True, {"0.5"}, False)
    assert launch(13) == (True, {"0.5"}, False)
    assert "RATE = 8" in (tmp_path / "recipe.py").read_text()
    assert launch(0) == (False, set(), True)


@pytest.mark.extended
def test_each_advice_for_a_changed_command_that_finds_its_checkpoint_finished_works(start, tmp_path):
    """The command has two ranks, of which only the first compares."""
    (tmp_path / "train.py").write_text(SCRIPT.replace("steps(3)", "steps(int(os.environ['STEPS']))"))

    def submit(data, steps=3, **env):
        env = {"RATE": "1", "STEPS": str(steps), "FTKIT_CHECKPOINT_DIR": "saved", **env}
        run = start("run", "--standalone", "--nproc-per-node", 2, "train.py", "--data", data, env=env)
        return run.wait(120), run.text.count("stepped") // 2, "the argument --data" in run.text

    assert submit("books") == (0, 3, False)
    assert submit("code") == submit("code") == (2, 0, True)
    assert submit("books") == (0, 0, False)
    assert submit("code", FTKIT_JOB="new", FTKIT_CHECKPOINT_DIR="new") == (0, 3, False)
    assert submit("code", FTKIT_JOB="e", FTKIT_CHECKPOINT_DIR="e", FTKIT_RESUME_FROM="saved") == (0, 0, False)
    assert submit("books", steps=5) == (2, 0, False)
    assert submit("books", steps=5, FTKIT_ACCEPT_CHANGES="1") == (0, 2, False)


@pytest.mark.extended
def test_each_advice_for_a_standalone_command_that_meets_a_live_job_works(start, tmp_path, own_etcd):
    (tmp_path / "train.py").write_text(SCRIPT.replace("steps(3)", "steps(10**6)").replace("while", "if"))
    (tmp_path / "hold").touch()

    def submit(*flags, **env):
        env = {"RATE": "1", "FTKIT_PLANNED_BATCH": "0", **env}  # The default plan has no room for a joiner.
        return start("run", *flags, "--etcd", own_etcd.url, "train.py", env=env)

    submit("--replica-id", "a").says("stepped", 120)
    refused = submit("--standalone")
    assert refused.wait(120) == 2
    assert "(FTKIT_JOB)" in refused.text
    assert "without --standalone" in refused.text
    submit("--standalone", FTKIT_JOB="own").says("stepped", 120)
    submit().says("stepped", 120)


TRIALS = """
import os, optuna, torch, ftkit

def objective(trial):
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), trial.suggest_int("rate", 1, 2))
    own = {"checkpoint_dir": os.environ["OWN"].format(trial.number)} if "OWN" in os.environ else {}
    with ftkit.Manager(**own) as manager:
        model, optimizer = ftkit.prepare(manager, model, optimizer)
        for step in manager.steps(3):
            optimizer.zero_grad()
            model(torch.ones(1)).backward()
            optimizer.step()
    print("weight", model.module.weight.item())
    return 0.0

optuna.create_study(sampler=optuna.samplers.GridSampler({"rate": [1, 2]})).optimize(objective)
"""


@pytest.mark.extended
def test_each_advice_for_trials_that_share_a_directory_works(start, tmp_path):
    pytest.importorskip("optuna")
    (tmp_path / "train.py").write_text(TRIALS)
    refused = start("run", "--standalone", "train.py", env={"OWN": "shared"})
    assert refused.wait(120) == 2
    assert "Give each trial its own checkpoint_dir" in refused.text
    for env in {"OWN": "trial-{}"}, {"FTKIT_CHECKPOINT_DIR": "all"}:
        advised = start("run", "--standalone", "train.py", env=env)
        assert advised.wait(120) == 0
        assert {line for line in advised.out if "weight" in line} == {"weight -3.0", "weight -6.0"}


@pytest.mark.extended
def test_the_pod_of_an_edited_job_waits_for_the_deleted_job_and_resumes(start, tmp_path, own_etcd):
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "hold").touch()
    env = {"RATE": "1", "FTKIT_ETCD": own_etcd.url, "FTKIT_JOB": "j", "FTKIT_CHECKPOINT_DIR": "saved"}

    def submit(index, uid, *flags):
        pod = {"JOB_COMPLETION_INDEX": str(index), "FTKIT_RUN_ID": uid}
        return start("run", *flags, "--", "train.py", "--data", uid, env=env | pod)

    old = submit(0, "old")
    old.says("stepped", 120)
    assert submit(1, "new").wait(120) == 2
    old.signal(signal.SIGTERM)
    with etcd3.client(*own_etcd.url.removeprefix("http://").split(":")) as etcd:
        # A forked start takes less time than the old keeper needs to report the signal.
        stats = partial(etcd.get_prefix, "/ftkit/j/stats")
        eventually(lambda: any(b'"is_leaving":true' in value for value, _ in stats()), "the report", 60)
    new = submit(1, "new")
    new.says("the replicas of another run, which are leaving", 120)
    (tmp_path / "hold").unlink()
    assert old.wait(120) == 75
    assert new.wait(120) == 2
    assert "holds the checkpoints of another experiment" in new.text
    accepted = submit(1, "newer", "--accept-changes")
    assert (accepted.wait(120), accepted.out[-1]) == (0, "weight -3.0")


@pytest.mark.extended
def test_ranks_with_different_releases_name_both(start, tmp_path):
    """Only the launcher's release is compared between nodes, and a rank may run in another environment."""
    other = "import os, ftkit.runtime.bootstrap as b\nif os.environ['RANK'] == '1': b.release = lambda: '9.9'"
    (tmp_path / "train.py").write_text(other + SCRIPT)
    run = start("run", "--standalone", "--nproc-per-node", 2, "train.py", env={"RATE": "1"})
    assert run.wait(120) == 2
    assert f"rank 1 has ftkit 9.9, but rank 0 has ftkit {release()}" in run.text
