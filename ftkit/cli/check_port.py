"""Check that a ported script trains as planned through faults, before the real run.

The unchanged script runs six times on this machine: undisturbed, with a replica that is killed in mid-epoch
and rejoins, from a checkpoint after a total loss, with a writer that is absent for a while and at the end,
with a replica that is lost early and stays away, and with one that is killed in the first steps and rejoins.
The command compares the learning rates, the batches, the gradients, the number of steps and the registered
state. It controls the random seeds, so that dropout and augmentations are equal in the runs. If a run
differs, a second undisturbed run measures how much of that is noise. ftkit's warnings are printed before each
run's result, and a fix only if the runs show the cause. The check makes all its runs and reports every
finding, unless the undisturbed run crashes. What it could not record is listed as not compared.

Without the lost replica, the survivors must reach its data, and must not repeat their own while over a
quarter of a rank's is untrained. A script that has no loader and seeds each step does not need that run.
If the replicas take over each other's batches, one replica instead trains in place of all, and must reach the
same weights. The check names the running values that differ between the replicas, because an absence changes
them. It replaces a planned_world_size with the number of its own processes.

The runs have their own etcd, job and checkpoint directory, whatever the script or the environment names. The
files that the script writes are put back after each run, but its loggers still reach their servers. Give it
little data, so that it ends after two or three epochs and within --steps.

Pass the --nproc-per-group and --devices-per-group of the real launch. Without the latter, each rank sees one
GPU, which replicas may share over gloo. The reference needs one GPU per process. With --groups 1, each
fault is a total loss.

The replicas' samples, validation data, random numbers and files must be as separate as the reference's. After
a fault, the command also compares unregistered averages of the weights, and after the total loss the names of
the saved files. The run with an absent replica keeps the script's seeds, which must not repeat batches.

The runs use deterministic kernels where torch has them, and a value may differ by 30 times its noise. The
verdict is inconclusive if the gradients need a tolerance above 1 percent, if the reference is not
distributed, or if the script does not end within --steps.

Other variables count only once they change a compared value. The check names the numbers, lists and small
tensors that a restarted replica lacks in the objects of the script's own classes. It can miss the seed of a
generator object, such as default_rng(0), and equal random numbers in a loader's workers. It turns off
torch.compile, so give FlexAttention short sequences. Changes in hidden folders and lines that are appended to
existing files are not put back. Checkpoints, and the logs of a check that is not ok, go to TMPDIR.

The libraries that the script imports before its first other statement are imported only for the first runs,
and the processes are forked after that. If such an import starts a thread or uses CUDA, each process imports
them itself, which takes longer.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import shlex
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from ftkit.cli.launch import add_program, program
from ftkit.config import add_arguments as add_settings
from ftkit.config import argument, child_environment, is_set
from ftkit.config.settings import given
from ftkit.config.values import seconds, whole
from ftkit.errors import ConfigError
from ftkit.etcd.embedded import EtcdServer
from ftkit.launcher.gpus import SHARING, need_gpus, share_one_gpu
from ftkit.launcher.guardian import die_with_parent
from ftkit.launcher.spec import command_line
from ftkit.portcheck.compare import MIN_UPDATES
from ftkit.portcheck.findings import Finding, Gravity
from ftkit.portcheck.records import REFUSED, PortRun
from ftkit.portcheck.runs import LOG, PortCheck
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
3 if the check is inconclusive, because important values could not be compared.
"""
_SETTINGS = (
    "planned_world_size",
    "planned_batch",
    "timeout",
    "rehearse",
    "replicated_ranks",
    "init_sync",
)
_OUTCOMES = {Gravity.FAILED: ("FAILED", 1), Gravity.INCONCLUSIVE: ("inconclusive", 3)}
_PROGRESS_S = 15
"""The time between two lines of progress in an output that is no terminal."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags of `ftkit check-port`."""
    parser.usage = "ftkit check-port [options] -- train.py [arguments]"
    add_program(parser)
    text = "the unported script with its arguments, in quotes; it runs under torchrun with as many processes"
    parser.add_argument("--reference", type=shlex.split, metavar="SCRIPT", help=text)
    for flag, read, default, text in (
        ("--steps", whole(MIN_UPDATES), 100, "end each run after this many optimizer steps (default: 100)"),
        ("--groups", whole(1), 2, "number of replicas (default: 2)"),
        ("--nproc-per-group", whole(1), None, "ranks per replica, as for `ftkit launch`"),
        ("--devices-per-group", whole(0), 0, "GPUs per replica (default: one per rank, over gloo)"),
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
    need_gpus(child_environment(), args.groups, args.devices_per_group)
    print(
        f"The script runs several times, for at most {args.steps} steps. Your etcd, job and checkpoint_dir "
        "stay untouched,\nand the script's files are put back after each run. Ctrl-C stops the check.",
        file=sys.stderr if args.json else sys.stdout,
        flush=True,
    )
    if share_one_gpu(child_environment(), args.groups * (args.nproc_per_group or 1)):
        print(SHARING, file=sys.stderr)
    findings: list[Finding] = []
    chosen = [name for name in _SETTINGS if getattr(args, name) is not None or is_set(name)]
    num_runs = 0
    warned: set[str] = set()
    refusals: list[str] = []
    folder = Path(tempfile.mkdtemp(prefix="ftkit-check-port-"))
    with contextlib.ExitStack() as stack:
        for number in (signal.SIGTERM, signal.SIGHUP):  # These must put the script's files back too.
            stack.callback(signal.signal, number, signal.signal(number, signal.default_int_handler))
        stack.callback(shutil.rmtree, folder / "etcd", ignore_errors=True)
        check = PortCheck(
            script=script,
            reference=reference,
            folder=folder,
            etcd=stack.enter_context(EtcdServer(data_dir=folder / "etcd", before_exec=die_with_parent())).url,
            groups=args.groups,
            nproc=args.nproc_per_group,
            devices=args.devices_per_group,
            patience_s=args.patience,
            settings={name: given(name, vars(args)) for name in chosen}
            # A larger job may choose to rehearse, so the check does unless the user forbids it.
            | {"rehearse": given("rehearse", vars(args)) or True},
            on_progress=_Progress().show,
        )
        stack.callback(check.close)
        for result, found in check.results(args.steps):
            warnings = [text for kind, text in result.warnings.items() if kind not in warned]
            warned.update(result.warnings)
            refusals += [text for text in warnings if text.startswith(REFUSED)]
            _report(check, result, found, warnings, as_json=args.json)
            findings += found
            num_runs += 1
    if refusals and all(finding.verdict is not Gravity.FAILED for finding in findings):
        findings.append(Finding(Gravity.FAILED, refusals[0]))
    word, code = _outcome(findings)
    if not args.json:
        _summarize(findings, word, num_runs)
    if not code:
        shutil.rmtree(folder, ignore_errors=True)
    return code


def _script(argv: Sequence[str]) -> Sequence[str]:
    """Return a command line without its interpreter, or raise ConfigError if it is no Python script."""
    if argv[0] in (sys.executable, "python", "python3") and argv[1:] and argv[1].endswith((".py", "-m")):
        return command_line(argv[1:])[1:]
    raise ConfigError(f"the check starts the processes itself; name the .py file or -m module, not {argv[0]}")


class _Progress:
    """Shows how far the present run has come: in place on a terminal, and otherwise in occasional lines."""

    def __init__(self) -> None:
        self._began = self._shown = time.monotonic()

    def show(self, run: PortRun) -> None:
        now = time.monotonic()
        text = f"  running {run.plan.name}: {run.length} steps, {now - self._began:.0f} s since the start"
        if sys.stderr.isatty():
            print(f"\r\x1b[K{text}", end="", file=sys.stderr, flush=True)
        elif now - self._shown > _PROGRESS_S:
            self._shown = now
            print(text, file=sys.stderr, flush=True)


def _outcome(findings: list[Finding]) -> tuple[str, int]:
    """Return the verdict of some findings, as a word and as an exit code."""
    return _OUTCOMES.get(min((one.verdict for one in findings), default=Gravity.COMPARED), ("ok", 0))


def _texts(findings: list[Finding], *verdicts: Gravity) -> list[str]:
    return [*dict.fromkeys(plain(one.text) for one in findings if one.verdict in verdicts)]


def _report(
    check: PortCheck, run: PortRun, findings: list[Finding], warnings: list[str], *, as_json: bool
) -> None:
    """Print the new warnings of a run, and then its line."""
    if sys.stderr.isatty():
        print("\r\x1b[K", end="", file=sys.stderr, flush=True)
    name = run.plan.name
    (word, code) = _outcome(findings)
    text = f"{run.length} steps" + (
        f", fault in step {run.plan.fault_step}" if run.plan.fault_step > 0 else ""
    )
    if code:
        grave = [one for one in findings if one.verdict in _OUTCOMES]
        text = "\n    also: ".join(
            plain(one.text) + f"\n    usual fix: {one.fix}" * bool(one.fix) for one in grave
        )
        text += f"\n    log: {check.folder_of(run.plan) / LOG}"
    result = {
        "run": name,
        "ok": not code,
        "verdict": word,
        "steps": run.length,
        "warnings": warnings,
        "findings": [
            {"text": one.text, "fix": one.fix} for one in findings if one.verdict < Gravity.COMPARED
        ],
        "compared": _texts(findings, Gravity.COMPARED),
    }
    lines = [*(f"warning: {one}" for one in warnings), f"{name:<16} {word:<7} {text}"]
    print(json.dumps(result) if as_json else "\n".join(lines), flush=True)


def _summarize(findings: list[Finding], word: str, num_runs: int) -> None:
    """Print what the verdict rests on."""
    skipped = _texts(findings, Gravity.INCONCLUSIVE, Gravity.NOT_COMPARED)
    skipped += ["the other runs, because the script cannot run"] * (num_runs == 1)
    for title, texts in (("compared", _texts(findings, Gravity.COMPARED)), ("not compared", skipped)):
        print(f"{title}:", *texts or ["nothing"], sep="\n    " if texts else " ")
    print(f"verdict: {word}", flush=True)
