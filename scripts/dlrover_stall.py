"""Measure for how long DLRover's FSDP engine stalls the workload of `bench goodput --groups 1`.

python scripts/dlrover_stall.py    # after `pip install dlrover`

Two ranks on one host save 512 MiB to shared memory. Unlike a snapshot, that has no checksums and no copy on
another host.
"""

import argparse
import importlib
import json
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from ftkit.lab.job import find_script
from scripts.bench.comparison.accounting import read_commits
from scripts.bench.comparison.one_group import saving
from scripts.bench.goodput import BATCH_SIZE, MODEL

EVERY, SAVES = 10, 5


def train() -> None:
    """Run one rank."""
    from scripts.bench.trainers.base import read_flags
    from scripts.bench.trainers.with_dcp import WithDcp

    trainer = WithDcp(read_flags())
    folder = str(trainer.flags.journal.parent)
    engines = importlib.import_module("dlrover.trainer.torch.flash_checkpoint.fsdp_engine")
    disk = importlib.import_module("dlrover.python.common.storage").PosixDiskStorage()
    engine, paths = engines.FsdpCheckpointEngine(folder, disk), {"model_states": folder}
    for step in range(1, EVERY * SAVES + 6):
        trainer.step()
        if step % EVERY == 2 and not engine.save_to_memory(step, trainer.state(), paths):
            sys.exit("DLRover has skipped a save")
    engine._shm_handler.unlink()


def main() -> None:
    """Start the ranks, and print the figures. The first save, which allocates the memory, does not count."""
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter).parse_args()
    with tempfile.TemporaryDirectory() as folder:
        journal = Path(folder, "journal")
        flags = {"model": MODEL, "batch_size": BATCH_SIZE, "period_ms": 1000, "state_mib": 512, "spares": 0}
        flags |= {"workload": "padded:Padded", "storage_mib_s": 0, "journal": str(journal)}
        torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
        words = ["--nproc-per-node=2", __file__, json.dumps({**flags, "scripts": str(find_script().parent)})]
        subprocess.run([sys.executable, *torchrun, *words], stdout=sys.stderr, check=True)
        print(json.dumps(saving([commit for commit in read_commits(journal) if commit.step >= 5], EVERY)))


if __name__ == "__main__":
    train() if sys.argv[-1].startswith("{") else main()
