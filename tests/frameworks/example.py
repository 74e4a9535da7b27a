"""Run an example as it is, kill it at a step if told to, and say what came of it; run by test_examples."""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import runpy
import signal
import sys
import time
from pathlib import Path

import torch

from ftkit.runtime.drivers.driver import StepDriver


def say(**row: object) -> None:
    print(json.dumps(row), flush=True, file=sys.__stdout__)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--until")
    parser.add_argument("--die-at", type=int, default=-1)
    parser.add_argument("--after", help="a pattern of files that must exist before the process dies")
    parser.add_argument("--victims", type=int, help="the number of processes that die together")
    parser.add_argument("script")
    args = parser.parse_args()
    sys.argv, sys.stdout = [args.script], sys.stderr
    torch.set_num_threads(1)
    drivers: list[StepDriver] = []
    begin = StepDriver.start_step

    def start_step(driver: StepDriver, **options: bool) -> int:
        step = begin(driver, **options)
        if driver not in drivers:
            drivers.append(driver)
            say(first=step)
        if step == args.die_at:
            while args.after and not any(Path().glob(args.after)):
                time.sleep(0.05)
            if args.victims:  # An early death would leave the others waiting for a quorum.
                Path(f"dies.{os.getpid()}").touch()
                while len(list(Path().glob("dies.*"))) < args.victims:
                    time.sleep(0.05)
            os.kill(os.getpid(), signal.SIGKILL)
        return step

    StepDriver.start_step = start_step
    found = runpy.run_path(args.script, run_name="__main__")
    weights = torch.cat([p.detach().flatten() for p in found["model"].parameters()])
    trainer = found.get("trainer")
    counted = getattr(trainer, "state", None) if hasattr(trainer, "state") else None
    step = getattr(trainer, "global_step", getattr(counted, "global_step", None))
    committed = drivers[0].current_step() if drivers else None
    say(
        done=True,
        weights=hashlib.sha256(weights.numpy().tobytes()).hexdigest(),
        best=found.get("best"),
        committed=committed,
        step=committed if step is None else step,
    )
    if not drivers:  # Plain DDP sometimes hangs when this function frees the model.
        os._exit(0)


if __name__ == "__main__":
    main()
