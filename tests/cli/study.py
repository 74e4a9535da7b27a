"""An ordinary Optuna study with pruning. It records its trials, and is killed once where an argument says."""

import json
import os
import signal
import sys
from pathlib import Path

import optuna
import torch

import ftkit

storage, kill = sys.argv[1:]
NUM_TRIALS, NUM_STEPS = 20, 6


def die_once(where):
    if where == kill and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def objective(trial):
    """Train one weight from 0 with a constant gradient, so that each step's value is known."""
    slope = trial.suggest_float("slope", 1, 2)
    model = torch.nn.Linear(1, 1, bias=False).double()
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    record = {"slope": slope, "descriptors": len(os.listdir("/proc/self/fd")), "weights": []}
    try:
        with ftkit.Manager() as manager:
            model, optimizer = ftkit.prepare(manager, model, optimizer)
            for step in manager.steps(NUM_STEPS):
                record["weights"].append(model.module.weight.item())
                optimizer.zero_grad()
                (slope * model(torch.ones(1).double())).backward()
                optimizer.step()
                manager.save_checkpoint()
                die_once(f"step-{trial.number}-{step}")
                trial.report(model.module.weight.item(), step)
                if trial.should_prune():
                    raise optuna.TrialPruned
    finally:
        with Path(f"trials-{os.getpid()}").open("a") as file:
            print(json.dumps(record), file=file)
    die_once(f"after-{trial.number}")
    return model.module.weight.item()


study = optuna.create_study(
    storage=None if storage == "memory" else storage,
    study_name=None if storage == "memory" else "search",
    load_if_exists=True,
    pruner=optuna.pruners.MedianPruner(n_startup_trials=3, n_warmup_steps=2),
    sampler=optuna.samplers.RandomSampler(seed=int(Path("killed").exists())),
)
ended = optuna.trial.TrialState.COMPLETE, optuna.trial.TrialState.PRUNED
study.optimize(objective, n_trials=NUM_TRIALS - len(study.get_trials(states=ended)))
print("trials", *(len(study.get_trials(states=[state])) for state in ended))
