"""Check that a ported script trains as planned through faults, before the real run.

The unchanged script runs four times on this machine: undisturbed, with a replica that is killed in mid-epoch
and rejoins, from a checkpoint after a total loss, and with a replica that is absent for a while. The command
compares the learning rates, the batches, the number of steps and the registered state. It controls the random
seeds, so that dropout and augmentations are equal in the runs.

The runs have their own etcd, job and checkpoint directory, whatever the script or the environment names. The
script still writes its own files and loggers. Give it little data, so that the steps cover two epochs.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import shlex
import shutil
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from ftkit.cli.launch import add_program, program
from ftkit.config import add_arguments as add_settings
from ftkit.config import argument
from ftkit.config.settings import given
from ftkit.config.values import seconds, whole
from ftkit.errors import ConfigError
from ftkit.etcd.embedded import EtcdServer
from ftkit.lab.port.compare import MIN_UPDATES, Finding
from ftkit.lab.port.records import Run
from ftkit.lab.port.runs import LOG, Check
from ftkit.launcher.guardian import die_with_parent
from ftkit.launcher.spec import command_line
from ftkit.telemetry.logs import plain

EXAMPLES = """\
examples:
  check a script:
    ftkit check-port -- train.py --epochs 3 --output /tmp/check
  also compare it with the unported script, which runs under torchrun:
    ftkit check-port --reference "train_ddp.py --epochs 3" -- train.py --epochs 3
  two replicas that each shard the model over two GPUs:
    ftkit check-port --nproc-per-group 2 --devices-per-group 2 -- train.py

exit code: 0 if all runs agree, 1 if one differs or fails, 2 for an invalid command or too few steps,
3 if the check is inconclusive.
"""
_SETTINGS = ("planned_epochs", "timeout", "rehearse", "replicated_ranks", "init_sync")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags of `ftkit check-port`."""
    parser.usage = "ftkit check-port [options] -- train.py [arguments]"
    add_program(parser)
    text = "the unported script with its arguments, in quotes; it runs under torchrun with as many processes"
    parser.add_argument("--reference", type=shlex.split, metavar="SCRIPT", help=text)
    for flag, read, default, text in (
        ("--steps", whole(MIN_UPDATES), 100, "end each run after this many optimizer steps (default: 100)"),
        ("--groups", whole(2), 2, "number of replica groups (default: 2)"),
        ("--nproc-per-group", whole(1), None, "ranks per group, as for `ftkit launch`"),
        ("--devices-per-group", whole(0), 0, "GPUs per group (default: the groups share them, over gloo)"),
        (
            "--patience",
            seconds(above=0),
            600,
            "seconds without a step that fail a run (default: 600)",
        ),
    ):
        parser.add_argument(flag, type=argument(read), default=default, metavar="N", help=text)
    parser.add_argument("--json", action="store_true", help="print one JSON object per run")
    add_settings(parser, _SETTINGS, title="settings of the script")


def run(args: argparse.Namespace) -> int:
    """Run the check, print one line per run, and return the exit code."""
    script = _script(program(args))
    reference = () if args.reference is None else _script(command_line(args.reference))
    print(
        f"The script runs 4 times, for at most {args.steps} steps. Your etcd, job and checkpoint_dir stay "
        "untouched,\nbut the script's own files and loggers will be written. Ctrl-C stops the check.",
        file=sys.stderr if args.json else sys.stdout,
        flush=True,
    )
    folder = Path(tempfile.mkdtemp(prefix="ftkit-check-port-"))
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, folder / "etcd", ignore_errors=True)
        check = Check(
            script=script,
            reference=reference,
            folder=folder,
            etcd=stack.enter_context(EtcdServer(data_dir=folder / "etcd", before_exec=die_with_parent())).url,
            groups=args.groups,
            nproc=args.nproc_per_group,
            devices=args.devices_per_group,
            patience_s=args.patience,
            settings={name: given(name, vars(args)) for name in _SETTINGS}
            # A larger job may choose to rehearse, so the check does unless the user forbids it.
            | {"rehearse": given("rehearse", vars(args)) or True},
            on_progress=lambda run: _show(f"{run.plan.kind.value:<16} running, {run.length} steps"),
        )
        stack.callback(check.delete_checkpoints)
        codes = [_report(check, *result, as_json=args.json) for result in check.results(args.steps)]
    if not any(codes):
        shutil.rmtree(folder, ignore_errors=True)
    return min(filter(None, codes), default=0)


def _script(argv: Sequence[str]) -> Sequence[str]:
    """Return a command line without its interpreter, or raise ConfigError if it is no Python script."""
    if argv[0] in (sys.executable, "python", "python3") and argv[1:] and argv[1].endswith((".py", "-m")):
        return command_line(argv[1:])[1:]
    raise ConfigError(f"the check starts the processes itself; name the .py file or -m module, not {argv[0]}")


def _show(progress: str) -> None:
    if sys.stdout.isatty():
        print(f"\r\x1b[K{progress}", end="", flush=True)


def _report(check: Check, run: Run, findings: list[Finding], *, as_json: bool) -> int:
    """Print the line of a run, and return its exit code."""
    _show("")
    fault = f", fault in step {run.plan.fault_step}" if run.plan.fault_step > 0 else ""
    is_doubt = any(note.is_doubt for note in findings)
    word = "inconclusive" if is_doubt else "ok     "
    text = "; ".join([f"{word} {run.length} steps{fault}", *(plain(note.text) for note in findings)])
    if fix := findings[0].fix if findings else "":
        log = check.folder_of(run.plan.kind) / LOG
        text = f"FAILED  {plain(findings[0].text)}\n    usual fix: {fix}\n    log: {log}"
    name = run.plan.kind.value
    code = 1 if fix else 3 * is_doubt
    result = {"run": name, "ok": not code, "steps": run.length, "findings": [f._asdict() for f in findings]}
    print(json.dumps(result) if as_json else f"{name:<16} {text}", flush=True)
    return code
