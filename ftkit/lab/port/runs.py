"""Start the runs of a check one after another, on an etcd and in folders of their own."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec
from msgspec.structs import replace

from ftkit.config import FIELDS
from ftkit.config.settings import FORCED
from ftkit.errors import ConfigError
from ftkit.etcd.ports import free_port
from ftkit.lab.job import END_S, Command, environment
from ftkit.lab.port.compare import MIN_UPDATES, Finding, choose_fault, judge, unrepeatable
from ftkit.lab.port.records import CHECKPOINTS, PLAN, STOP, Kind, Plan, Run, Update, checkpoint_of
from ftkit.launcher.guardian import die_with_parent

LOG = "output.log"
_VARIABLES = {"CUBLAS_WORKSPACE_CONFIG": ":4096:8", "OMP_NUM_THREADS": "1"}
"""These variables make the arithmetic repeatable."""


@dataclass(frozen=True, kw_only=True)
class Check:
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
    on_progress: Callable[[Run], None]

    def results(self, limit: int) -> Iterator[tuple[Run, list[Finding]]]:
        """Yield each run with its findings. Raise ConfigError if the script is too short for a fault."""
        plan = Plan(limit=limit, ranks=self.nproc or 1, shares_devices=not self.devices)
        base = self._run(replace(plan, measures_norms=bool(self.reference)))
        if base.length < MIN_UPDATES and not base.error:
            raise ConfigError(
                f"the check needs {MIN_UPDATES} optimizer steps under an ftkit.Manager, but the script has "
                f"made {base.length}; its output is in {self.folder_of(plan.kind) / LOG}"
            )
        yield base, judge(base, base, set())
        if base.error:
            return
        if self.reference:
            run = self._run(replace(base.plan, kind=Kind.REFERENCE))
            yield run, judge(base, run, set())
        step = choose_fault(base).step
        counts = {update.step: update.index for update in reversed(base.of_process(0))}
        plan = replace(plan, fault_step=step, return_step=step + len(counts) // 8, updates_before=counts)
        run = self._run(replace(plan, kind=Kind.KILL), checkpoint_every=step)
        noisy = unrepeatable(base, run)
        yield run, judge(base, run, noisy)
        # That checkpoint precedes the kill, so no further processes have to start only to be killed.
        if checkpoint := checkpoint_of(self.folder_of(Kind.KILL), step):
            run = self._run(replace(plan, kind=Kind.LOSS), resume_from=str(checkpoint))
        else:
            run = Run(plan=replace(plan, kind=Kind.LOSS), error="the previous run has left no checkpoint")
        yield run, judge(base, run, noisy)
        run = self._run(replace(plan, kind=Kind.ABSENCE), min_replicas=self.groups - 1)
        yield run, judge(base, run, noisy)

    def folder_of(self, kind: Kind) -> Path:
        """Return the folder of a run."""
        return self.folder / kind.name.lower()

    def delete_checkpoints(self) -> None:
        """Delete the large files of all runs, and keep their logs."""
        for kind in Kind:
            shutil.rmtree(self.folder_of(kind) / CHECKPOINTS, ignore_errors=True)

    def _forced(self, folder: Path) -> dict[str, object]:
        """Return the settings that keep a run apart from the user's job. None stands for the default."""
        names = ("etcd_", "checkpoint_", "run_id", "alone", "max_replicas", "advertise", "otel", "drain_")
        return {field.name: None for field in FIELDS if field.name.startswith(names)} | {
            "etcd": self.etcd,
            "job": f"check-{folder.name}",
            "token": secrets.token_hex(),
            "bind": "127.0.0.1",
            "checkpoint_dir": str(folder / CHECKPOINTS),
            "checkpoint_interval": 0,
            "checkpoint_keep": 0,
            "min_replicas": self.groups,
            "expected_replicas": self.groups,
            "copy_ahead": None,
            "catch_up": False,
        }

    def _command(self, plan: Plan, folder: Path) -> list[object]:
        probe = ["-m", "ftkit.lab.port.probe", folder]
        if plan.kind is Kind.REFERENCE:
            return [
                *("torch.distributed.run", "--nproc-per-node", self.groups * plan.ranks),
                *("--master-addr", "127.0.0.1", "--master-port", free_port()),
                *("--no-python", "--", sys.executable, *probe, *self.reference),
            ]
        return [
            *("ftkit.cli.main", "launch", "--groups", self.groups, "--devices-per-group", self.devices),
            *(("--nproc-per-group", self.nproc) if self.nproc else ()),
            *("--restart-delay", 0.05, "--", *probe, *self.script),
        ]

    def _run(self, plan: Plan, **forced: object) -> Run:
        folder = self.folder_of(plan.kind)
        folder.mkdir()
        (folder / PLAN).write_bytes(msgspec.json.encode(plan))
        env = _VARIABLES | environment(self.settings) | {FORCED: json.dumps(self._forced(folder) | forced)}
        argv = [sys.executable, "-m", *self._command(plan, folder)]
        command = Command(argv, folder / LOG, env, preexec_fn=die_with_parent())
        run = Run(plan=plan)
        try:
            run.error = self._follow(run, command, folder)
        finally:
            (folder / STOP).touch()
            with contextlib.suppress(subprocess.TimeoutExpired):
                command.process.wait(END_S)
            command.process.kill()
            command.process.wait()
        run.is_complete = (folder / "complete").exists()
        return run

    def _follow(self, run: Run, command: Command, folder: Path) -> str:
        """Collect the updates of a run until it ends, and return its error or an empty string."""
        plan = run.plan
        processes = range(plan.ranks * (plan.kind is Kind.ABSENCE), self.groups * plan.ranks)
        offsets: dict[Path, int] = {}
        deadline = time.monotonic() + self.patience_s
        while time.monotonic() < deadline:
            code = command.exit_code
            errors = [path.read_text() for path in sorted(folder.glob("*.error"), key=os.path.getmtime)]
            for update in _read(folder, offsets):
                run.updates[update.index, update.process] = update
                deadline = time.monotonic() + self.patience_s
            self.on_progress(run)
            if any(errors):
                return f"the script has failed with {next(filter(None, errors))}"
            if len(offsets) > (self.groups + (folder / "killed").exists()) * plan.ranks:
                return "a process of the script has died, for example because the memory ran out"
            if code == 0 or all((plan.limit - 1, process) in run.updates for process in processes):
                return ""
            if code:
                return f"the launcher has exited with code {code}: {command.last_words(1)}"
            time.sleep(0.1)
        return f"no optimizer has stepped for {self.patience_s:g} s (--patience)"


def _read(folder: Path, offsets: dict[Path, int]) -> Iterator[Update]:
    """Yield the complete lines that the processes have logged after `offsets`, and advance those."""
    for path in folder.glob("*.jsonl"):
        with path.open("rb") as file:
            file.seek(offsets.setdefault(path, 0))
            for line in file.read().split(b"\n")[:-1]:
                offsets[path] += len(line) + 1
                yield msgspec.json.decode(line, type=Update)
