"""Start the runs of a check one after another, on an etcd and in folders of their own."""

from __future__ import annotations

import contextlib
import json
import os
import re
import secrets
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import cycle, filterfalse, islice
from pathlib import Path
from typing import Any, TypeAlias

import msgspec
from msgspec.structs import replace

from ftkit.config import FIELDS, child_environment
from ftkit.config.settings import FORCED
from ftkit.errors import ConfigError
from ftkit.etcd.ports import free_port
from ftkit.lab.job import END_S, Command, environment
from ftkit.launcher.gpus import visible_gpus
from ftkit.launcher.guardian import die_with_parent, kill, processes
from ftkit.portcheck import files
from ftkit.portcheck.compare import MIN_UPDATES, choose_early_fault, choose_fault, judge
from ftkit.portcheck.comparisons.absence import survivor_has_ended
from ftkit.portcheck.comparisons.common import NUMBER
from ftkit.portcheck.comparisons.coverage import draws_at_random
from ftkit.portcheck.findings import Finding, Gravity
from ftkit.portcheck.records import CHECKPOINTS, PLAN, STOP, PortRun, RunKind, RunPlan, Update, checkpoint_of

Result: TypeAlias = tuple[PortRun, list[Finding]]

LOG = "output.log"
_WAITS = "an absence, because this job waits for an absent replica (docs/planned-batch.md#the-default-plan)"
_NO_CHECKPOINT = "the previous run has left no checkpoint"
_VARIABLES = {
    "CUBLAS_WORKSPACE_CONFIG": ":4096:8",
    "OMP_NUM_THREADS": "1",
    "PYTORCH_NVML_BASED_CUDA_CHECK": "1",
}
"""These variables make the arithmetic repeatable, and keep a fork safe after `torch.cuda.is_available()`."""
_NO_KERNEL = re.compile("not have a deterministic implementation|use_deterministic_algorithms")
_EXPECTED = re.compile(
    "resumed at step|still waiting|the checkpoint was written at|the script's setup has waited"
    "|.* also compute the batches of the others"
)
"""The warnings that the check's own faults cause."""


@dataclass(frozen=True, kw_only=True)
class PortCheck:
    """The runs of one script. A script is a Python file or `-m module`, with its arguments."""

    script: Sequence[str]
    reference: Sequence[str]
    folder: Path
    etcd: str
    groups: int
    nproc: int | None
    devices: int
    patience_s: float
    settings: Mapping[str, object]
    """The user's settings, which the script's arguments override."""
    on_progress: Callable[[PortRun], None]
    _repeated: list[PortRun] = field(default_factory=list)
    """The second undisturbed run, once a difference has called for it."""

    def results(self, limit: int) -> Iterator[Result]:
        """Yield each run with its findings. A run starts only when its result is requested.

        Raises:
            ConfigError: the script is too short for a fault.
        """
        plan = RunPlan(
            limit=limit, groups=self.groups, ranks=self.nproc or 1, shares_devices=not self.devices
        )
        base = self._run(replace(plan, has_reference=bool(self.reference)))
        if base.length < MIN_UPDATES and not base.error:
            raise ConfigError(
                f"the check needs {MIN_UPDATES} optimizer steps under an ftkit.Manager, but the script has "
                f"made {base.length}; its output is in {self.folder_of(plan) / LOG}"
            )
        yield base, judge(base, base)
        if base.error:
            return
        if self.reference:
            yield from self._with_reference(base)
        first = base.updates[0, 0]
        waits = first.has_planned_batch and first.has_default_plan and not self._takes_over(base.plan)
        if first.has_planned_batch and self.groups > 1 and not waits:
            yield from self._with_stand_in(base.plan)
        step = choose_fault(base).step
        counts = {update.step: update.index for update in reversed(base.of_process(0))}
        plan = replace(base.plan, fault_step=step, updates_before=counts)
        # With one group, every fault is a total loss, after which the launcher restarts the group.
        plan = replace(plan, kind=RunKind.KILL if self.groups > 1 else RunKind.LOSS)
        yield from self._judged(base, self._run(plan, checkpoint_every=step))
        if self.groups > 1:
            yield from self._with_survivors(base, plan, waits=waits)
        if (early := choose_early_fault(base).step) < step:
            plan = replace(plan, fault_step=early, is_early=True)
            yield from self._judged(
                base, self._run(plan, checkpoint_every=early if self.groups == 1 else 0, checkpoint_keep=1)
            )

    def _takes_over(self, plan: RunPlan) -> bool:
        """Return whether a script with the default plan trains on without a replica."""
        updates = self._run(replace(plan, kind=RunKind.PLANNED), min_replicas=1).of_process(0)
        return not updates or updates[-1].takes_over  # The next run reports an error.

    def _with_stand_in(self, plan: RunPlan) -> Iterator[Result]:
        """Yield the results of the planned replicas and of one in their place, both with ftkit's seeds."""
        # The default plan would wait for all replicas in its first step.
        planned = self._run(replace(plan, kind=RunKind.PLANNED), min_replicas=1, planned_batch=True)
        if planned.error:
            yield planned, judge(planned, planned)
            return
        waits: dict[str, Any] = {"join_timeout": 5, "rendezvous_timeout": None}  # The others never come.
        run = self._run(replace(plan, kind=RunKind.STAND_IN), min_replicas=1, planned_batch=True, **waits)
        yield run, judge(planned, run)

    def _with_survivors(self, base: PortRun, plan: RunPlan, *, waits: bool) -> Iterator[Result]:
        """Yield the results of the runs that follow the kill of `plan` in a job of several groups."""
        step = plan.fault_step
        counts = plan.updates_before
        # That checkpoint precedes the kill, so no further processes have to start only to be killed.
        if checkpoint := checkpoint_of(self.folder_of(plan), step):
            yield from self._judged(
                base, self._run(replace(plan, kind=RunKind.LOSS), resume_from=str(checkpoint))
            )
        else:
            yield (
                PortRun(plan=replace(plan, kind=RunKind.LOSS)),
                [Finding(Gravity.INCONCLUSIVE, _NO_CHECKPOINT)],
            )
        if waits:
            yield PortRun(plan=replace(plan, kind=RunKind.ABSENCE)), [Finding(Gravity.NOT_COMPARED, _WAITS)]
            return
        # Fewer replicas may need more steps for the same data.
        plan = replace(plan, kind=RunKind.ABSENCE, limit=plan.limit * (1 + base.has_ended))
        plan = replace(plan, return_step=step + len(counts) // 8, leave_step=max(counts) - len(counts) // 6)
        run = self._run(plan, min_replicas=self.groups - 1)
        if run.has_ended and not survivor_has_ended(run):  # The script has stopped earlier this time.
            run = self._run(replace(plan, leave_step=step), min_replicas=self.groups - 1)
        yield run, judge(base, run)
        if not (run.error or draws_at_random(base) or base.updates[0, 0].has_planned_batch):
            plan = replace(plan, kind=RunKind.AWAY, fault_step=base.updates[1, 0].step or 1)
            run = self._run(plan, min_replicas=self.groups - 1)
            yield run, judge(base, run)

    def _judged(self, base: PortRun, run: PortRun) -> Iterator[Result]:
        """Yield the result of a run. If it is not ok, first measure the noise in a second undisturbed run."""
        if not (self._repeated or run.error) and judge(base, run)[0].verdict <= Gravity.INCONCLUSIVE:
            self._repeated.append(self._run(replace(base.plan, kind=RunKind.REPEATED)))
            yield self._repeated[0], judge(base, self._repeated[0])
        yield run, judge(base, run, *self._repeated)

    def _with_reference(self, base: PortRun) -> Iterator[Result]:
        """Yield the result of the unported script."""
        updates = [*base.updates.values()]
        seeds: dict[int, dict[int, int]] = {}
        reseeds = any(update.index and update.seed is not None for update in updates)
        for update in updates:
            if update.seed is not None and not update.is_indexed and (reseeds or not update.has_loader):
                seeds.setdefault(update.index, {})[update.process] = update.seed
        # The reference needs no help with a seed that is common to all processes.
        seeds = {index: own for index, own in seeds.items() if len(set(own.values())) > 1}
        plan = replace(base.plan, kind=RunKind.REFERENCE, seeds=seeds)
        gpus = visible_gpus(child_environment())
        if updates[0].is_on_gpu and len(gpus) < self.groups * plan.ranks:
            plan = replace(plan, shared_gpus=gpus, uses_lightning="lightning" in updates[0].framework)
        # Otherwise Accelerate runs each process alone on the CPU.
        variables = {} if updates[0].is_on_gpu else {"ACCELERATE_USE_CPU": "true"}
        yield from self._judged(base, self._run(plan, variables))

    def folder_of(self, plan: RunPlan) -> Path:
        """Return the folder of a run."""
        return self.folder / ("early" if plan.is_early else plan.kind.name.lower())

    def close(self) -> None:
        """End the fork servers, and delete the large files of all runs. The logs stay."""
        for pid in processes("cmdline", f"--serve={self.folder}\0"):
            kill(pid)
        for path in self.folder.glob(f"*/{PLAN}"):
            shutil.rmtree(path.parent / CHECKPOINTS, ignore_errors=True)
            files.delete_backup(path.parent)

    def _forced(self, folder: Path) -> dict[str, object]:
        """Return the settings that keep a run apart from the user's job. None stands for the default."""
        names = (
            "etcd_",
            "checkpoint_",
            "snapshot_",
            "run_id",
            "alone",
            "max_replicas",
            "advertise",
            "otel",
            "drain_",
        )
        return {one.name: None for one in FIELDS if one.name.startswith(names)} | {
            "etcd": self.etcd,
            "job": f"check-{folder.name}-{secrets.token_hex(2)}",
            "token": secrets.token_hex(),
            "bind": "127.0.0.1",
            "checkpoint_dir": str(folder / CHECKPOINTS),
            "checkpoint_interval": 0,
            "checkpoint_keep": 0,
            "min_replicas": self.groups,
            "expected_replicas": self.groups,
            "copy_ahead": None,
        }

    def _command(self, plan: RunPlan, folder: Path, env: dict[str, str]) -> list[object]:
        """Return the module that starts a run with its arguments, and add the run's GPUs to `env`."""
        if plan.kind is RunKind.REFERENCE:
            return [
                *("torch.distributed.run", "--nproc-per-node", self.groups * plan.ranks),
                *("--master-addr", "127.0.0.1", "--master-port", free_port()),
                *(
                    "--no-python",
                    "--",
                    sys.executable,
                    "-m",
                    "ftkit.portcheck.probe",
                    folder,
                    *self.reference,
                ),
            ]
        groups = 1 if plan.kind is RunKind.STAND_IN else self.groups
        devices = self.devices
        # A Trainer that sees several GPUs would spread its replica over them, with a larger batch.
        if not devices and len(gpus := visible_gpus(env)) >= plan.ranks:
            devices = plan.ranks
            env["CUDA_VISIBLE_DEVICES"] = ",".join(islice(cycle(gpus), self.groups * devices))
        return [
            *("ftkit.cli.main", "launch", "--groups", groups, "--devices-per-group", devices),
            *(("--nproc-per-group", self.nproc) if self.nproc else ()),
            *("--restart-delay", 0.05, "--", Path(__file__).with_name("stand_in.py"), os.getpid()),
            *(int(plan.kind is not RunKind.UNDISTURBED), folder, *self.script),
        ]

    def _run(self, plan: RunPlan, variables: Mapping[str, str] = {}, **forced: object) -> PortRun:
        """Run the script from the user's files, with deterministic kernels if torch has all that it needs."""
        folder = self.folder_of(plan)
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
        (folder / PLAN).write_bytes(msgspec.json.encode(plan))
        env = {**_VARIABLES, **variables, **environment(self.settings)}
        env[FORCED] = json.dumps(self._forced(folder) | forced)
        argv = [sys.executable, "-m", *self._command(plan, folder, env)]
        run = PortRun(plan=plan)
        with contextlib.ExitStack() as stack:
            stack.callback(files.undo, folder)
            if "resume_from" in forced:  # The script may read what it had written before the loss.
                files.restore_backup(self.folder_of(replace(plan, kind=RunKind.KILL)), folder)
            command = Command(argv, folder / LOG, env, preexec_fn=die_with_parent())
            stack.callback(_stop, command, folder)
            run.error = self._follow(run, command, folder)
        run.signals = {path.name for path in folder.iterdir()}
        for path in sorted(folder.glob("*.warnings")):
            for line in filterfalse(_EXPECTED.match, path.read_text().splitlines()):
                run.warnings.setdefault(NUMBER.sub("", line), line)
        if plan.is_strict and _NO_KERNEL.search(run.error):
            return self._run(replace(plan, is_strict=False), variables, **forced)
        return run

    def _follow(self, run: PortRun, command: Command, folder: Path) -> str:
        """Collect the updates of a run until it ends, and return its error or an empty string."""
        plan = run.plan
        offsets: dict[Path, int] = {}
        deadline = time.monotonic() + self.patience_s
        while time.monotonic() < deadline:
            code = command.exit_code
            errors = [path.read_text() for path in sorted(folder.glob("*.error"), key=os.path.getmtime)]
            for update in _read(folder, offsets):
                run.add(update)
                deadline = time.monotonic() + self.patience_s
            self.on_progress(run)
            if any(errors):
                return next(filter(None, errors))
            if len(offsets) > (self.groups + (folder / "killed").exists()) * plan.ranks:
                return "a process of the script has died, for example because the memory ran out"
            run.has_ended = code == 0
            if run.has_ended or all((plan.limit - 1, process) in run.updates for process in plan.processes):
                return ""
            if code:
                return f"the launcher has exited with code {code}: {command.last_words(1)}"
            time.sleep(0.1)
        return f"no optimizer has stepped for {self.patience_s:g} s (--patience)"


def _stop(command: Command, folder: Path) -> None:
    (folder / STOP).touch()
    with contextlib.suppress(subprocess.TimeoutExpired):
        command.process.wait(END_S)
    command.process.kill()
    command.process.wait()


def _read(folder: Path, offsets: dict[Path, int]) -> Iterator[Update]:
    """Yield the complete lines that the processes have logged after `offsets`, and advance those."""
    for path in folder.glob("*.jsonl"):
        with path.open("rb") as file:
            file.seek(offsets.setdefault(path, 0))
            for line in file.read().split(b"\n")[:-1]:
                offsets[path] += len(line) + 1
                yield msgspec.json.decode(line, type=Update)
