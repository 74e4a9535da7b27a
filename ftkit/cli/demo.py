"""Watch training survive failures on this machine.

The demo starts an etcd and three replicas that train a small language model on real text. During training,
one replica is killed and restarted, and one is suspended (as if its machine had frozen) and later resumed. At
the end, all replicas are killed and etcd is emptied, and the job resumes from a checkpoint.

The job uses the planned batch, so those faults must not change the model. To prove that, the demo trains the
same steps again on one process without faults, and compares the weights. Both runs compute in float64, so
that rounding cannot hide an error. On a machine with one GPU, the replicas share that GPU. Otherwise, and
with --shard or --local, they train on the CPU.

The final report also shows how long each fault delayed training, whether all replicas have bit-identical
states, and whether each sample was used exactly once. A chart shows steps per second and the loss, with the
faults marked.

With --local, the replicas train independently, as they would over a slow network, and average their updates
every ten steps (DiLoCo). One replica is killed while they are averaging. The report shows that the other
replicas lose no step, and compares the held-out loss with that of plain data parallel training on as many
samples.
"""

from __future__ import annotations

import argparse
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

import msgspec

from ftkit.cli.flags import add_duration
from ftkit.config import child_environment
from ftkit.errors import ConfigError
from ftkit.lab.demo.beside import compare_weights, train_in_step
from ftkit.lab.demo.display import open_display
from ftkit.lab.demo.report import as_text, make_report
from ftkit.lab.demo.show import ShownJob, stage
from ftkit.lab.job import Setup, find_script
from ftkit.lab.picture import num_steps
from ftkit.launcher.gpus import SHARING, share_one_gpu

EXAMPLES = """\
examples:
  the full demo, about a minute:         ftkit demo
  with a model that is sharded:          ftkit demo --shard
  over a slow network:                   ftkit demo --local
  other fault times and targets:         ftkit demo --seed 7
  keep chart, logs and journals:         ftkit demo --out demo
  print the results as JSON:             ftkit demo --json

exit code: 0 if all checks passed, 1 otherwise.
"""

_BATCH = 8
_SMALLER = ("--width", 48, "--layers", 2, "--context", 32, "--batch-size", 4)
"""The sizes for the planned batch. They let one process repeat all steps of the demo in a few seconds."""
_CHECKPOINTS = "demo-checkpoints"
_STEP_S = 0.08
"""The duration of one training step in the demo, in seconds.

At this pace, three replica groups on two cores leave enough CPU time to restart a group.
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags of `ftkit demo`."""
    add = parser.add_argument
    add("--groups", type=int, metavar="N", help="replicas (default: 3; with --shard 2)")
    add("--shard", action="store_true", help="split the model over two ranks in each replica (FSDP2)")
    add_duration(
        parser,
        "--seconds",
        "train at least this long (default: 30 s; startup and restarts take extra time)",
        default=30.0,
    )
    add("--seed", type=int, default=0, help="seed for the fault times, targets and the model (default: 0)")
    add("--no-kill", action="store_true", help="skip the SIGKILL to one replica, and the one to all replicas")
    add("--no-freeze", action="store_true", help="skip the SIGSTOP")
    add("--out", type=Path, metavar="DIR", help="folder for the chart and logs (default: a temporary folder)")
    add("--script", type=Path, metavar="FILE", help="the train_lm.py to run (default: the bundled script)")
    add("--json", action="store_true", help="print the outcome as one JSON object; progress goes to stderr")
    add("--local", action="store_true", help="train independently and average every ten steps (DiLoCo)")


def run(args: argparse.Namespace) -> int:
    """Run the demo and return 0 if all of its checks passed."""
    if args.groups is None:
        args.groups = 2 if args.shard else 3
    if args.groups < 2:
        raise ConfigError(f"--groups must be at least 2, got {args.groups}: one replica has to survive")
    if args.seconds <= 0:
        raise ConfigError(f"--seconds must be above 0, got {args.seconds:g}")
    # Treat SIGTERM like Ctrl-C, which also stops the launch gracefully.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    folder = args.out or Path(tempfile.mkdtemp(prefix="ftkit-demo-"))
    begun = time.monotonic()
    folder = folder.resolve()
    # Remove the files of an earlier demo.
    for old in (*folder.glob("journal/*.jsonl"), *folder.glob("logs/*.log")):
        old.unlink()
    for name in (_CHECKPOINTS, "etcd/m0"):  # With its old data, etcd would ask for the old checkpoints.
        shutil.rmtree(folder / name, ignore_errors=True)
    is_on_gpu = not (args.local or args.shard) and _can_share_gpu(args.groups)
    setup = _setup(args, folder, is_on_gpu=is_on_gpu)
    # With --json, standard output is reserved for the JSON object.
    display = open_display(sys.stderr if args.json else sys.stdout, begun)
    display.note(f"starting etcd and {args.groups} replicas; logs are in {folder}", begun)
    if is_on_gpu:
        display.note(SHARING, begun)
    job = ShownJob(setup, display)
    faults = stage(
        args.seed,
        seconds=args.seconds,
        groups=args.groups,
        lease_ttl=setup.lease_ttl,
        kill=not args.no_kill,
        freeze=not args.no_freeze,
        local=args.local,
    )
    try:
        job.play(faults, args.seconds, kills_all=not args.no_kill)
        beside: list[tuple[int, float]] = []
        if args.local and not job.trouble:
            text = "for comparison, running as many steps of plain data parallel training without faults"
            display.note(text, time.monotonic())
            steps = max(map(num_steps, job.history.lineage()), default=0)
            beside = train_in_step(job, steps, _model(args), args.groups * _BATCH)
        weights = None
        if not args.local and not job.trouble:
            display.note(
                "for comparison, training the same steps on one process without faults", time.monotonic()
            )
            display.update(job.history, job.names, time.monotonic())
            weights = compare_weights(job)
    finally:
        display.close()
    report = make_report(
        job, seed=args.seed, seconds=time.monotonic() - begun, beside=beside, weights=weights
    )
    encoded = msgspec.json.encode(report)
    (folder / "report.json").write_bytes(msgspec.json.format(encoded))
    print(encoded.decode() if args.json else f"\n{as_text(report)}")
    return 0 if report.ok else 1


def _can_share_gpu(groups: int) -> bool:
    """Return whether this machine has one GPU, on which torch can run ftkit's NCCL groups."""
    if not share_one_gpu(child_environment(), groups):
        return False
    import torch  # The import takes seconds.

    from ftkit.groups.torch_nccl import OLDEST

    return torch.cuda.is_available() and torch.__version__ >= OLDEST


def _setup(args: argparse.Namespace, folder: Path, *, is_on_gpu: bool) -> Setup:
    """Return the configuration of the demo's training job.

    The model is large enough for the loss to fall during the demo.
    """
    ranks = 2 if args.shard else 1
    plan = ("--planned-world-size", args.groups * ranks, "--float64", *_SMALLER)
    return Setup(
        folder=folder,
        groups=args.groups,
        ranks=ranks,
        min_replicas=max(1, args.groups - 1),
        max_restarts=3,
        takes_orders=args.local,
        shares_gpu=is_on_gpu,
        settings={"checkpoint_dir": str(folder / _CHECKPOINTS), "checkpoint_interval": 2},
        script=(
            args.script or find_script(),
            *("--steps", 1_000_000, "--batch-size", _BATCH, *_model(args)),
            *("--step-time", _STEP_S, "--hash-every", 10, "--log-samples", "--log-jsonl", folder / "journal"),
            *(("--shard",) if args.shard else ()),
            *(("--device", "cuda") if is_on_gpu else ()),
            *(("--sync-every", 10) if args.local else plan),
        ),
    )


def _model(args: argparse.Namespace) -> tuple[object, ...]:
    """Return the training script's arguments for the model and its hyperparameters."""
    expected = max(40, round(args.seconds / _STEP_S))
    return (
        *("--decay-steps", expected, "--seed", args.seed, "--eval-every", 50),
        *("--width", 96, "--layers", 3, "--context", 64, "--lr", 0.003),
    )
