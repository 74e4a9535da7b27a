"""Unrelated commands that share an etcd and the default job name stay apart."""

import signal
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
    assert "seems to be another experiment: lr of SGD is 2.0 here, and 1.0 in" in beside.text
    (tmp_path / "hold").unlink()
    assert (first.wait(120), first.out[-1]) == (0, "weight -3.0")
    later = submit(2)
    assert later.wait(120) == 2
    assert "has trained nothing" in later.text
    advised = submit(2, FTKIT_RUN_ID="2")
    assert (advised.wait(120), advised.out[-1]) == (0, "weight -6.0")


@pytest.mark.extended
def test_a_doubtful_join_names_the_argument_everywhere_and_its_advice_ends_the_doubt(
    start, tmp_path, own_etcd
):
    (tmp_path / "train.py").write_text(SCRIPT.replace("steps(3)", "steps(10**6)").replace("while", "if"))
    (tmp_path / "hold").touch()
    env = {"RATE": "1", "FTKIT_ETCD": own_etcd.url, "FTKIT_JOB": "j", "FTKIT_CHECKPOINT_DIR": "saved"}

    def submit(name, data, **more):
        run = start("run", "--replica-id", name, "--", "train.py", "--data", data, env=env | more)
        run.says("stepped", 120)
        return run

    def shows_doubt(*command):
        shown = start(*command, env=env)
        shown.wait(120)
        return "the argument --data" in " ".join(shown.text.split())

    submit("a", "books", FTKIT_RUN_ID="7")
    doubtful = submit("b", "code")
    assert "the argument --data" in doubtful.text
    assert "set FTKIT_RUN_ID=7" in doubtful.text
    eventually(lambda: shows_doubt("status"), "the status repeats the warning", 60)
    eventually(lambda: shows_doubt("report"), "the report repeats the warning", 60)
    doubtful.signal(signal.SIGTERM)
    doubtful.wait(120)
    assert "another experiment" not in submit("b", "code", FTKIT_RUN_ID="7").text
    assert not shows_doubt("status")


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
    assert submit("books", steps=5) == (0, 2, False)


@pytest.mark.extended
def test_each_advice_for_a_standalone_command_that_meets_a_live_job_works(start, tmp_path, own_etcd):
    (tmp_path / "train.py").write_text(SCRIPT.replace("steps(3)", "steps(10**6)").replace("while", "if"))
    (tmp_path / "hold").touch()

    def submit(*flags, **env):
        return start("run", *flags, "--etcd", own_etcd.url, "train.py", env={"RATE": "1", **env})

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

    def submit(index, uid):
        pod = {"JOB_COMPLETION_INDEX": str(index), "FTKIT_RUN_ID": uid}
        return start("run", "--", "train.py", "--data", uid, env=env | pod)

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
    assert (new.wait(120), new.out[-1]) == (0, "weight -3.0")
    assert "this command resumes from the checkpoint" in new.text


@pytest.mark.extended
def test_ranks_with_different_releases_name_both(start, tmp_path):
    """Only the launcher's release is compared between nodes, and a rank may run in another environment."""
    other = "import os, ftkit.runtime.bootstrap as b\nif os.environ['RANK'] == '1': b.release = lambda: '9.9'"
    (tmp_path / "train.py").write_text(other + SCRIPT)
    run = start("run", "--standalone", "--nproc-per-node", 2, "train.py", env={"RATE": "1"})
    assert run.wait(120) == 2
    assert f"rank 1 has ftkit 9.9, but rank 0 has ftkit {release()}" in run.text
