"""A real Optuna study runs its trials in one process, through pruning and a kill."""

import json
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.timeout(600)]


@pytest.mark.parametrize(
    ("storage", "kill"),
    [("sqlite:///study.db", "step-7-1"), ("sqlite:///study.db", "after-2"), ("memory", "step-7-1")],
)
def test_each_trial_starts_from_its_own_weights_and_leaks_no_descriptor(start, tmp_path, storage, kill):
    """The trials differ only in their loss, and the restart draws other parameters."""
    flags = ["--standalone", "--max-restarts", 1, "--checkpoint-dir", "saved"]
    run = start("run", *flags, Path(__file__).with_name("study.py"), storage, kill)
    assert run.wait(550) == 0
    completed, pruned = map(int, next(line for line in run.out if " trials " in line).split()[-2:])
    assert completed + pruned == 20
    assert pruned > 3
    lives = [[*map(json.loads, path.read_text().splitlines())] for path in tmp_path.glob("trials-*")]
    assert len(lives) == 2
    for trials in lives:
        for trial in trials:
            steps = range(max(3, len(trial["weights"])))
            assert trial["weights"] == pytest.approx([-step * trial["slope"] for step in steps])
        assert trials[-1]["descriptors"] <= trials[1]["descriptors"] + 1


ON_RANK_0 = """
import contextlib, optuna, torch, torch.distributed as dist, ftkit
dist.init_process_group("gloo")
def objective(trial):
    shared = [trial and (trial.number, trial.suggest_float("slope", 1, 2))]
    dist.broadcast_object_list(shared)
    (number, slope), model = shared[0], torch.nn.Linear(1, 1, bias=False).double()
    torch.nn.init.zeros_(model.weight)
    with ftkit.Manager() as manager:
        wrapped, optimizer = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters(), 1.0))
        for step in manager.steps(3):
            optimizer.zero_grad()
            (slope * wrapped(torch.ones(1).double())).backward()
            optimizer.step()
            manager.save_checkpoint()
            print(f"moved {-model.weight.item() / slope:.0f}", flush=True)
            if number == step == 1:
                raise optuna.TrialPruned
    return 0.0
if dist.get_rank() == 0:
    optuna.create_study().optimize(objective, n_trials=3)
for _ in range(3 * dist.get_rank()):
    with contextlib.suppress(optuna.TrialPruned):
        objective(None)
dist.destroy_process_group()
"""


def test_all_ranks_save_a_trial_that_only_rank_0_holds(start, tmp_path):
    (tmp_path / "train.py").write_text(ON_RANK_0)
    run = start("run", "--standalone", "--nproc-per-node", 2, "--checkpoint-dir", "saved", "train.py")
    assert run.wait(300) == 0
    assert [run.text.count(f"moved {step}") for step in (1, 2, 3)] == [6, 6, 4]
    assert len([*tmp_path.glob("saved/trial-*/step-000000002-*/manifest*")]) == 3
    assert not [*tmp_path.glob("saved/training-*")]
