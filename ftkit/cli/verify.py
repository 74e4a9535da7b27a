"""Check from the logs of all trainers that nothing was lost.

The command reads the JSON lines that `examples/train_lm.py --log-jsonl DIR` writes (one file per rank). It
checks that each version has exactly one state, that committed steps increase by one, that quorum ids only
increase, that no replica committed in a superseded quorum, that each sample was used once per epoch, that no
survivor exited with an error, and that no pause was too long. A check whose data (hashes, samples) is missing
from the logs is reported as not checked. A member whose log is missing is a failure.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import msgspec

from ftkit.cli.flags import add_duration, add_json
from ftkit.errors import ConfigError
from ftkit.lab.collected import read
from ftkit.lab.oracle.judge import as_text, judge

EXAMPLES = """\
examples:
  train with full logging, then check the logs:
    ftkit launch --groups 3 -- examples/train_lm.py --planned-world-size 3 --steps 500 \\
        --log-jsonl logs --log-samples --hash-every 1
    ftkit verify logs
  fail if a pause exceeded 5 s or if any check was skipped:
    ftkit verify logs --max-pause 5 --strict

exit code: 0 if all checks passed, 1 if a check failed or no step was committed.
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags of `ftkit verify`."""
    text = "the trainers' logs: files, or folders that are searched with their subfolders"
    parser.add_argument("paths", type=Path, nargs="+", metavar="PATH", help=text)
    add_duration(parser, "--max-pause", "longest time between two commits (default: any)")
    parser.add_argument(
        "--min-replicas", type=int, default=1, metavar="N", help="minimum members per commit (default: 1)"
    )
    parser.add_argument("--strict", action="store_true", help="fail if the logs lack the data for a check")
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    """Check the logs and print the verdict."""
    for path in args.paths:
        if not path.exists():
            raise ConfigError(f"{path} does not exist; give the files or folders with the trainers' logs")
    verdict = judge(
        read(*args.paths), max_pause_s=args.max_pause, min_replicas=args.min_replicas, strict=args.strict
    )
    print(msgspec.json.encode(verdict).decode() if args.json else as_text(verdict))
    return 0 if verdict.ok else 1
