"""The short `--help` of the two launchers, whose complete help has hundreds of lines."""

from __future__ import annotations

import argparse
import sys
from typing import Any

SHORT_HELP = {
    "run": """\
usage: ftkit run [options] [--] train.py [arguments]

Start a script's processes on this node, in place of torchrun. The command
takes torchrun's flags, such as --standalone and --rdzv-endpoint. Run it once
on each node, by hand or under Slurm, Kubernetes or systemd.

common options:
  --nproc-per-node M    processes on this node: a number, gpu, cpu or auto
  --nnodes N            nodes that form one replica (default: 1)
  --max-restarts N      restart failed processes, up to N times without
                        progress (default: leave restarts to the scheduler)
  --checkpoint-dir DIR  save checkpoints in this directory or URL, and resume
                        from the newest one

options for a job of several replicas:
  --etcd URLS           the etcd through which the replicas find each other
  --job NAME            the job's name, which its replicas share
  --expected-replicas N
                        the number of replicas that the job is planned for
  --planned-world-size N
                        batches in each step, however many processes are alive
                        (default: one for each process that the job starts with)

help:
  -h, --help            show this text
  --help-all            show all options, more examples and the exit codes

examples:
  in place of torchrun, on one machine:
    ftkit run --nproc-per-node 8 --max-restarts 10 --checkpoint-dir saved train.py
  on each of four machines, which train on while one of them is down:
    ftkit run --nproc-per-node 8 --max-restarts 10 --checkpoint-dir /mnt/saved \\
      --etcd http://10.0.0.1:2379 --job llm-7 --expected-replicas 4 train.py
""",
    "launch": """\
usage: ftkit launch --groups N [options] -- train.py [arguments]

Start several replicas of a script on this machine, and restart those that
fail. A replica is one full copy of the model. While one is down, the others
take over its batches, or wait if the script's loop does not allow that. Ctrl-C
stops all replicas after their current step.

common options:
  --groups N            the number of replicas
  --nproc-per-group M   processes per replica, which receive torchrun's
                        variables (default: one process without them)
  --devices-per-group K
                        give each replica K GPUs of its own
  --planned-world-size N
                        batches in each step, however many processes are alive
                        (default: one for each process that the job starts with)
  --checkpoint-dir DIR  save checkpoints in this directory or URL, and resume
                        from the newest one
  --max-restarts N      restarts per replica without progress (default: 10)

options for a job on several machines:
  --etcd URLS           the etcd through which the replicas find each other
                        (default: the command starts its own)
  --job NAME            the job's name, which its replicas share
  --expected-replicas N
                        the number of replicas on all machines together
  --first-index I       the number of this machine's first replica (default: 0)

help:
  -h, --help            show this text
  --help-all            show all options, more examples and the exit codes

examples:
  two replicas of one process:
    ftkit launch --groups 2 -- train.py --lr 0.1
  four replicas with two GPUs each:
    ftkit launch --groups 4 --nproc-per-group 2 --devices-per-group 2 -- train.py
""",
}
"""The texts, by command. `tests/cli/test_short_help.py` checks their flags and their length."""


class _ShortHelp(argparse.Action):
    """Prints the text in `const`, and ends the command."""

    def __call__(self, parser: argparse.ArgumentParser, *unused: Any, **options: Any) -> None:
        sys.stdout.write(self.const)
        parser.exit()


def add_help(parser: argparse.ArgumentParser, command: str) -> None:
    """Add `--help` and `--help-all` to the parser of a launcher."""
    text = "show the common options"
    parser.add_argument("-h", "--help", action=_ShortHelp, nargs=0, const=SHORT_HELP[command], help=text)
    parser.add_argument("--help-all", action="help", help="show this text")
