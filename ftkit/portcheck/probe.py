"""Run an unchanged script as one process of a check, inject the planned fault, and report how it ends.

python -m ftkit.portcheck.probe FOLDER train.py --lr 0.1
"""

from __future__ import annotations

import builtins
import io
import logging
import os
import signal
import sys
import textwrap
import threading
import time
import traceback
from collections.abc import Callable, Sized
from functools import partial
from pathlib import Path
from typing import IO, Any

import msgspec
import safetensors.torch
import torch

from ftkit.algorithms.amp import GradScaler
from ftkit.config import REPLICA_INDEX, child_environment
from ftkit.core.script import Exit
from ftkit.data.batches import Batches
from ftkit.data.lanes.workers import Pool
from ftkit.data.samples.loader import DataLoader, DistributedSampler
from ftkit.errors import USE_THE_STEP, ConfigError, FtkitError
from ftkit.launcher.imported import script_folder
from ftkit.launcher.standby_rank import run_script
from ftkit.manager import (
    Manager,
    adapter_interface,
    keep_group,
    loader_interface,
    loops_of,
    passes_of,
    state_of,
)
from ftkit.portcheck import files
from ftkit.portcheck.buffers import has_own_buffers, keep_buffers
from ftkit.portcheck.loops import watch_calls, watch_loops
from ftkit.portcheck.queues import watch_queues
from ftkit.portcheck.recorder import UpdateRecorder, samples_of
from ftkit.portcheck.records import (
    AGAIN,
    COMPLETE,
    IN_SETUP,
    LEFT,
    PLAN,
    REFUSED,
    SAVES,
    STOP,
    TRAINERS,
    UNREGISTERED,
    RunKind,
    RunPlan,
    Update,
    checkpoint_of,
)
from ftkit.portcheck.sharing import pose_as_node
from ftkit.portcheck.state import Averages, describe, summarize
from ftkit.portcheck.torch_inside import surround
from ftkit.portcheck.variables import LIBRARY, all_objects, is_called_from
from ftkit.runtime.checks.batch_check import IDENTICAL_BATCHES
from ftkit.runtime.checks.library_check import LibraryCheck
from ftkit.runtime.drivers.driver import StepDriver
from ftkit.runtime.feature import Feature
from ftkit.runtime.step.refusals import Refusals
from ftkit.runtime.telemetry import TimelineEvent
from ftkit.telemetry.logs import plain

_ADAPTERS = ("transformers", "accelerate", "lightning/fabric", "lightning")
"""The paths of the adapters, each before those that it calls."""
_STAY = 3
"""How many updates a restarted replica makes before it leaves for good, if the job is long enough."""
_LONGEST_PAUSE_S = 4.0
_RECOVERIES = (RunKind.KILL, RunKind.LOSS, RunKind.AWAY)
"""The runs that have both a fault and the check's seeds."""


class Probe(UpdateRecorder, Feature):
    """Adds the job's step and state to the records of a ported script, and injects the fault."""

    def __init__(self, plan: RunPlan, process: int, log: Path) -> None:
        super().__init__(plan, process, log)
        self._folder = log.parent
        # The first replica is the writer, but its buffers are needed for an exact comparison.
        victims = (
            {RunKind.KILL: 1, RunKind.ABSENCE: 0, RunKind.AWAY: 0} if plan.groups > 1 else {RunKind.LOSS: 0}
        )
        self._is_victim = process // plan.ranks == victims.get(plan.kind)
        self._is_restart = (self._folder / "killed").exists()
        self._averages = Averages()
        self._summary = Update()
        """The state at the beginning of the running step."""
        self._is_after_fault = False
        self._num_unmanaged = self._num_updates = 0
        self._framework = ""
        self.has_joined = False
        self._manager: Manager

    def install(self) -> None:
        """Also take part in the steps of the manager that the script will create."""
        super().install()
        surround(Manager, "__init__", self._create)
        surround(StepDriver, "join_job", self._join)
        surround(Batches, "draw", partial(self._draw, lambda drawn: drawn and drawn.batch))
        surround(DataLoader, "__next__", partial(self._draw, lambda batch: batch))
        surround(logging.Logger, "warning", self._warn)
        surround(Refusals, "add", self._refuse)
        surround(Refusals, "stop", self._refuse)
        for owner, name, field in (
            (DistributedSampler, "__next__", "num_draws"),
            (Manager, "allreduce", "num_collectives"),
            (StepDriver, "channel", "num_collectives"),
            (Manager, "is_checkpoint_writer", "num_writer_queries"),
            (torch.optim.lr_scheduler.ReduceLROnPlateau, "step", "num_plateau_steps"),
        ):
            self.count(owner, name, field)
        if self.plan.kind is RunKind.UNDISTURBED:
            surround(LibraryCheck, "harmful", self._check_all_objects)
            surround(torch.amp.GradScaler, "scale", self._scale)
            watch_loops(self)
            watch_calls(self)
            watch_queues(self)
        if self.plan.kind in _RECOVERIES:
            surround(Pool, "ready", _finish_replays)

    def _create(self, original: Callable[..., None], manager: Manager, *args: Any, **kwargs: Any) -> None:
        if self.update.index:  # The check covers the first training of a script.
            (self._folder / AGAIN).touch()
            os._exit(0)
        kwargs["replica_id"] = None
        # The records compare processes, so each must stand for one planned rank, as in the reference.
        if own := kwargs.get("planned_world_size") or child_environment().get("FTKIT_PLANNED_WORLD_SIZE"):
            self.update.own_plan = int(own)
            kwargs["planned_world_size"] = self.plan.groups * self.plan.ranks
        original(manager, *args, **kwargs)
        self._manager = manager
        manager.on_event(self._note_event)
        self._framework = next((name for name in _ADAPTERS if is_called_from(f"ftkit/{name}")), "")
        if self.plan.shares_devices:
            keep_group(manager)

    def _join(self, original: Callable[..., None], driver: StepDriver) -> None:
        if driver.is_local:
            raise ConfigError("DiLoCo and LocalSGD cannot be checked, because a fault changes their result")
        if not driver.joined:
            self.has_joined = True
            loader_interface(self._manager).add_feature(self)
            if self._is_restart and self.plan.kind is RunKind.ABSENCE:
                (self._folder / "ready").touch()
                _wait((self._folder / "return").exists)
        original(driver)

    def _draw(self, batch_of: Callable[[Any], Any], original: Callable[..., Any], loader: object) -> Any:
        self.update.num_draws += 1
        before = self.num_indexed
        drawn = original(loader)
        if (batch := batch_of(drawn)) is not None:
            self.note_prepared(loader, batch, before)
            if self.plan.kind in (RunKind.UNDISTURBED, RunKind.AWAY):
                with self.reading("the samples of some batches"):
                    self.update.dealt += samples_of(batch)
        return drawn

    def _warn(
        self, original: Callable[..., None], logger: logging.Logger, msg: Any, *args: Any, **kwargs: Any
    ) -> None:
        """Record a warning of ftkit, even if the script has turned the logs off."""
        if logger.name.startswith("ftkit."):
            self._note_warning(msg % args if args else str(msg))
        original(logger, msg, *args, **kwargs)

    def _refuse(self, _: Callable[..., object], __: Refusals, reason: str) -> bool:
        """Record a refusal and let the script train on, so that one check finds all of its mistakes."""
        self._note_warning(REFUSED + reason)
        return False

    def _note_warning(self, text: str) -> None:
        """Add a line to the run's warnings.

        After the first update, the check gives all processes the same seeds. Random batches are therefore
        identical after a fault, which is not the script's mistake.
        """
        if not (self.plan.kind in _RECOVERIES and text.endswith(IDENTICAL_BATCHES)):
            with self._log.with_suffix(".warnings").open("a") as file:
                file.write(plain(text) + "\n")

    def _check_all_objects(self, original: Callable[..., list[str]], check: object, own: object) -> list[str]:
        """Search the heap, because a loss without the peers' negatives is equally wrong in all runs.

        The job sees only its `own` objects, as in a real run. The others may serve for an evaluation.
        """
        self.update.harmful = original(check, all_objects())
        return original(check, own)

    def _scale(self, original: Callable[..., Any], scaler: torch.amp.GradScaler, outputs: object) -> Any:
        self.update.has_plain_scaler |= scaler.is_enabled() and not isinstance(scaler, GradScaler)
        return original(scaler, outputs)

    def _note_variables(self) -> None:
        """Also log them at once after a restart, because the peers may refuse this replica's update."""
        super()._note_variables()
        if self._is_after_fault and (self._is_restart or self.plan.kind is RunKind.LOSS):
            self._write(is_attempt=True)

    def _note_event(self, event: TimelineEvent) -> None:
        self.update.has_diverged |= event.kind == "drifted"

    def on_begin(self) -> None:
        """Summarize the state."""
        plan = self.plan
        step = loader_interface(self._manager).current_step()
        self.update.has_own_buffers = plan.groups > 1 and has_own_buffers(self._manager)
        if (
            self.update.has_own_buffers
            and step == plan.fault_step
            and plan.kind in (RunKind.KILL, RunKind.LOSS)
        ):
            path = self._folder.with_name(RunKind.KILL.name.lower()) / f"{step}-{self.update.process}.buffers"
            keep_buffers(self._manager, path, is_restart=self._is_restart or plan.kind is RunKind.LOSS)
        self._summary = summarize(
            state_of(self._manager), has_framework=passes_of(self._manager).has_framework
        )
        self._summary.step = step
        self._summary.is_within_iteration = adapter_interface(self._manager).awaits_optimizer
        self._summary.own[UNREGISTERED] = describe(self._averages.tensors())

    def on_quorum(self) -> None:
        """Return to the job's position, with the random numbers that an undisturbed run has there."""
        step = loader_interface(self._manager).current_step()
        if 0 <= self.plan.fault_step <= step:
            self._is_after_fault = True
            attempt = self.update
            self.begin(self.plan.updates_before.get(step, self.update.index))
            self.update.inherit_files(attempt)

    def on_vote(self) -> None:
        """Kill the victim at the end of its step, so that the survivors see that step fail."""
        plan = self.plan
        step = self._summary.step
        if not self._is_victim or step < plan.fault_step:
            return
        has_stayed = self._num_updates >= _STAY or step >= max(plan.updates_before)
        if plan.kind is RunKind.AWAY or (0 <= plan.leave_step <= step and has_stayed):
            self._tell(LEFT)
            os._exit(0)  # The peers see a death, but the launcher restarts nothing.
        if not self._is_restart:
            # The run for the total loss resumes from this checkpoint and these files.
            if plan.kind is RunKind.LOSS or (plan.kind is RunKind.KILL and not plan.is_early):
                _wait(lambda: checkpoint_of(self._folder, plan.fault_step))
                if self.update.process == plan.ranks:
                    files.backup(self._folder)
            self._tell("killed")
            os.kill(os.getpid(), signal.SIGKILL)

    def _tell(self, name: str) -> None:
        """Create a file when all ranks of this replica have made this call."""
        (self._folder / f"{name}-{self.update.process}").touch()
        _wait(lambda: len([*self._folder.glob(f"{name}-*")]) == self.plan.ranks)
        (self._folder / name).touch()

    def on_commit(self) -> None:
        """Slow down for an absent replica that is due, or a short run would end before its return."""
        overdue = self._summary.step - self.plan.return_step
        is_short = self._manager.num_participants() < self._manager.settings.planned_replicas
        if (
            self.plan.kind is RunKind.ABSENCE
            and overdue >= 0
            and is_short
            and not (self._folder / LEFT).exists()
        ):
            _wait((self._folder / "ready").exists)
            (self._folder / "return").touch()
            time.sleep(min(0.25 * 2 ** min(overdue, 9), _LONGEST_PAUSE_S))

    def before_exit(self, *, ended: bool) -> None:
        """Report a loop that has run to its end."""
        if loops_of(self._manager).script.exit is Exit.COMPLETED:
            (self._folder / COMPLETE).touch()

    def complete(self) -> bool:
        """Add what only ftkit knows to the record."""
        if not hasattr(self, "_manager"):
            self._num_unmanaged += 1
            if self._num_unmanaged >= self.plan.limit:
                sys.exit("the script trains without an ftkit.Manager; port it first (docs/tutorial.md)")
            return False
        runtime = loader_interface(self._manager)
        if runtime.in_state_callback():
            return False
        self._num_updates += self._is_restart
        planned = passes_of(self._manager).planned
        saves = {} if self._framework in TRAINERS else {SAVES: str(self.update.num_saves)}
        self.update = msgspec.structs.replace(
            self.update,
            is_restart=self._is_restart,
            step=self._summary.step,
            epoch=self._summary.epoch,
            is_within_iteration=self._summary.is_within_iteration,
            state=self._summary.state,
            # A process that repeats a step, or has missed the previous one, has run other code since then.
            own={} if self._is_after_fault else self._summary.own | saves,
            framework=self._framework,
            is_counted=loops_of(self._manager).script.is_running,
            has_loader=runtime.has_loader(),
            has_planned_batch=planned.is_on,
            has_default_plan=planned.is_default,
            takes_over=planned.takes_over,
        )
        self._summary.own = {}  # Further optimizers may share this step.
        self._is_after_fault = False
        self._averages.watch(state_of(self._manager).optimized())
        return True


def _finish_replays(
    original: Callable[..., list[int]], pool: Pool, cursors: Sized, moved: list[int], **_: bool
) -> list[int]:
    """Wait for a rank's lanes. A real job trains on during a replay, so its batches depend on the timing."""
    while True:
        keys = original(pool, cursors, moved, needs_all=True)
        if len(keys) == len(cursors):
            return keys


def _wait(condition: Callable[[], object]) -> None:
    while not condition():
        time.sleep(0.05)


def _exit_on_request(folder: Path, launcher: int) -> None:
    _wait(lambda: (folder / STOP).exists() or os.getppid() != launcher)
    os._exit(0)


def _watch_files(folder: Path, recorder: UpdateRecorder) -> None:
    """Note each file before the script changes it. Writers in C++ and Rust raise no audit events."""

    def save(original: Callable[..., None], obj: object, f: object, *args: Any, **kwargs: Any) -> None:
        recorder.update.written |= files.remember(folder, f)
        recorder.update.num_saves += 1
        original(obj, f, *args, **kwargs)

    def open_file(original: Callable[..., IO[Any]], *args: Any, **kwargs: Any) -> IO[Any]:
        file = original(*args, **kwargs)
        if file.name in recorder.update.written and file.writable():
            recorder.open_files.add(file)
        return file

    def audit(event: str, args: tuple[Any, ...]) -> None:
        if found := files.audit(folder, event, args):
            (recorder.update.renamed if event == "os.rename" else recorder.update.written).update(found)

    sys.addaudithook(audit)
    surround(io, "open", open_file)
    builtins.open = io.open
    surround(torch, "save", save)
    surround(safetensors.torch, "serialize_file", save)


def _describe(error: BaseException) -> str:
    """Return an exception and its place. Hydra and others turn an exception into `sys.exit(1)`."""
    while isinstance(error, SystemExit) and error.__context__:
        error = error.__context__
    frames = traceback.extract_tb(error.__traceback__)
    own = [frame for frame in frames if not LIBRARY.search(frame.filename)]
    place = f" in {Path(own[-1].filename).name}, line {own[-1].lineno}" if own else ""
    kind = "ftkit's " * isinstance(error, FtkitError) + type(error).__name__
    text = str(error).replace(USE_THE_STEP, "")  # That advice names only the most common cause.
    return f"has failed{place} with {kind}: {textwrap.shorten(text, 600)}"


def main() -> None:
    """Run the script that the command line names."""
    folder = Path(sys.argv[1])
    del sys.argv[:2]
    if (folder / LEFT).exists():  # The launcher has taken the exit of a replica's ranks for a failure.
        return
    plan = msgspec.json.decode((folder / PLAN).read_bytes(), type=RunPlan)
    environ = child_environment()
    process = int(environ.get(REPLICA_INDEX, 0)) * plan.ranks + int(environ.get("RANK", 0))
    if plan.shared_gpus:
        pose_as_node(plan, process)
    log = folder / f"{process}-{os.getpid()}.jsonl"
    log.touch()
    threading.Thread(target=_exit_on_request, args=(folder, os.getppid()), daemon=True).start()
    is_restart = (folder / "killed").exists() or (plan.kind is RunKind.LOSS and plan.groups > 1)
    who = "the restarted replica" if is_restart else "replica"
    recorder = (UpdateRecorder if plan.kind is RunKind.REFERENCE else Probe)(plan, process, log)
    recorder.install()
    _watch_files(folder, recorder)
    sys.path[0] = script_folder()
    try:
        run_script()
    except BaseException as error:
        if not isinstance(error, SystemExit) or error.code:
            if is_restart and isinstance(recorder, Probe) and not recorder.has_joined:
                who = IN_SETUP + who
            log.with_suffix(".error").write_text(f"{who} {process // plan.ranks} {_describe(error)}")
            raise
    recorder.end()
    if plan.kind is RunKind.REFERENCE:  # gloo may hang at the exit if the script has left its group open.
        os._exit(0)


if __name__ == "__main__":
    main()
