"""Run an unchanged script as one process of a check, inject the planned fault, and report how it ends.

python -m ftkit.lab.port.probe FOLDER train.py --lr 0.1
"""

from __future__ import annotations

import gc
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import torch

from ftkit.config import REPLICA_INDEX, child_environment
from ftkit.errors import ConfigError
from ftkit.lab.port.recorder import Recorder
from ftkit.lab.port.records import PLAN, SAVES, STOP, UNREGISTERED, Kind, Plan, Update, checkpoint_of
from ftkit.lab.port.state import Averages, summarize
from ftkit.lab.port.torch_inside import surround
from ftkit.launcher.standby_rank import run_script, use_script_path
from ftkit.manager import Manager, keep_group, loader_interface, loops_of, passes_of, state_of
from ftkit.runtime.drivers.driver import StepDriver
from ftkit.runtime.feature import Feature
from ftkit.runtime.features.library_check import LibraryCheck

_VICTIMS = {Kind.KILL: 1, Kind.ABSENCE: 0}
"""The replica that dies. The first one is the writer, but its buffers are needed for an exact comparison."""
_LONGEST_PAUSE_S = 4.0


class Probe(Recorder, Feature):
    """Adds the job's step and state to the records of a ported script, and injects the fault."""

    def __init__(self, plan: Plan, process: int, log: Path) -> None:
        super().__init__(plan, process, log)
        self._folder = log.parent
        self._is_victim = process // plan.ranks == _VICTIMS.get(plan.kind)
        self._is_restart = (self._folder / "killed").exists()
        self._averages = Averages()
        self._summary = Update()
        """The state at the beginning of the running step."""
        self._is_after_fault = False
        self._num_unmanaged = 0
        self._manager: Manager

    def install(self) -> None:
        """Also take part in the steps of the manager that the script will create."""
        super().install()
        self._averages.__enter__()  # type: ignore[no-untyped-call]
        surround(Manager, "__init__", self._create)
        surround(StepDriver, "join_job", self._join)
        surround(torch, "save", self._save)
        if self.plan.kind is Kind.UNDISTURBED:
            surround(LibraryCheck, "harmful", self._check_all_objects)

    def _create(self, original: Callable[..., None], manager: Manager, *args: Any, **kwargs: Any) -> None:
        if self.update.index:  # The check covers the first training of a script.
            os._exit(0)
        original(manager, *args, **kwargs | {"replica_id": None})
        self._manager = manager
        if self.plan.shares_devices:
            keep_group(manager)

    def _join(self, original: Callable[..., None], driver: StepDriver) -> None:
        if driver.is_local:
            raise ConfigError("DiLoCo and LocalSGD cannot be checked, because a fault changes their result")
        if not driver.joined:
            loader_interface(self._manager).add_feature(self)
            if self._is_restart and self.plan.kind is Kind.ABSENCE:
                (self._folder / "ready").touch()
                _wait((self._folder / "return").exists)
        original(driver)

    def _save(self, original: Callable[..., None], obj: object, f: object, *args: Any, **kwargs: Any) -> None:
        if isinstance(f, str | Path):
            self.update.saved.append(str(f))
        original(obj, f, *args, **kwargs)

    def _check_all_objects(self, original: Callable[..., list[str]], check: object, _: object) -> list[str]:
        """Search the heap, because a loss without the peers' negatives is equally wrong in all runs."""
        self.update.harmful = original(check, gc.get_objects())
        return self.update.harmful

    def before_step(self) -> None:
        """Summarize the state. This may run several times per step, and the last call counts."""
        self._summary = summarize(
            state_of(self._manager), has_framework=passes_of(self._manager).has_framework
        )
        self._summary.step = loader_interface(self._manager).current_step()
        self._summary.own[UNREGISTERED] = self._averages.checksum()

    def on_quorum(self) -> None:
        """Return to the job's position, with the random numbers that an undisturbed run has there."""
        step = loader_interface(self._manager).current_step()
        if 0 <= self.plan.fault_step <= step:
            self._is_after_fault = True
            self.begin(self.plan.updates_before.get(step, self.update.index))

    def on_vote(self) -> None:
        """Kill the victim at the end of its step, so that the survivors see that step fail."""
        step = self.plan.fault_step
        if self._is_victim and not self._is_restart and self._summary.step >= step:
            if self.plan.kind is Kind.KILL:  # The run for the total loss resumes from this checkpoint.
                _wait(lambda: checkpoint_of(self._folder, step))
            (self._folder / f"dying-{self.update.process}").touch()
            _wait(lambda: len([*self._folder.glob("dying-*")]) == self.plan.ranks)
            (self._folder / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def on_commit(self) -> None:
        """Slow down for an absent replica that is due, or a short run would end before its return."""
        overdue = self._summary.step - self.plan.return_step
        is_short = self._manager.num_participants() < self._manager.settings.planned_replicas
        if self.plan.kind is Kind.ABSENCE and overdue >= 0 and is_short:
            _wait((self._folder / "ready").exists)
            (self._folder / "return").touch()
            time.sleep(min(0.25 * (overdue + 1), _LONGEST_PAUSE_S))

    def before_exit(self, *, ended: bool) -> None:
        """Report a loop that has run to its end."""
        if loops_of(self._manager).is_complete:
            (self._folder / "complete").touch()

    def complete(self) -> bool:
        """Add what only ftkit knows to the record."""
        if not hasattr(self, "_manager"):
            self._num_unmanaged += 1
            if self._num_unmanaged >= self.plan.limit:
                sys.exit("the script trains without an ftkit.Manager; port it first (docs/first-script.md)")
            return False
        runtime = loader_interface(self._manager)
        if runtime.in_state_callback():
            return False
        saved = [] if passes_of(self._manager).has_framework else self.update.saved
        self.update = msgspec.structs.replace(
            self.update,
            is_restart=self._is_restart,
            step=self._summary.step,
            epoch=self._summary.epoch,
            state=self._summary.state,
            # A process that repeats a step, or has missed the previous one, has run other code since then.
            own={} if self._is_after_fault else self._summary.own | {SAVES: str(len(saved))},
            saved=saved,
            has_loader=runtime.has_loader(),
            has_planned_epochs=self._manager.settings.planned_epochs,
        )
        self._summary.own = {}  # Further optimizers may share this step.
        self._is_after_fault = False
        self._averages.shapes = {
            weight.shape for weight in state_of(self._manager).optimized() if weight.ndim > 1
        }
        self._averages.written.clear()
        return True


def _wait(condition: Callable[[], object]) -> None:
    while not condition():
        time.sleep(0.05)


def _exit_on_request(folder: Path, launcher: int) -> None:
    _wait(lambda: (folder / STOP).exists() or os.getppid() != launcher)
    os._exit(0)


def main() -> None:
    """Run the script that the command line names."""
    folder = Path(sys.argv[1])
    del sys.argv[:2]
    plan = msgspec.json.decode((folder / PLAN).read_bytes(), type=Plan)
    environ = child_environment()
    process = int(environ.get(REPLICA_INDEX, 0)) * plan.ranks + int(environ.get("RANK", 0))
    log = folder / f"{process}-{os.getpid()}.jsonl"
    log.touch()
    threading.Thread(target=_exit_on_request, args=(folder, os.getppid()), daemon=True).start()
    (Recorder if plan.kind is Kind.REFERENCE else Probe)(plan, process, log).install()
    use_script_path()
    try:
        run_script()
    except BaseException as error:
        if not isinstance(error, SystemExit) or error.code:
            log.with_suffix(".error").write_text(traceback.format_exception_only(error)[-1].strip())
        raise


if __name__ == "__main__":
    main()
