"""Compare the time of a small step in this clone with that in an earlier commit.

python scripts/step_time.py e9cf8c2

Each version runs two replicas of one tiny layer, with its own launcher and keepers.
The jobs take turns running blocks of steps, so that background load affects all of them equally. Even equal
jobs differ by a few percent, so each version gets several jobs. The machine should otherwise be idle.
"""

from __future__ import annotations

import argparse
import json
import socket
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import TextIO

ROOT = Path(__file__).resolve().parent.parent
GROUPS, STEPS = 2, 100
WORKER = "--worker"


def work(address: str) -> None:
    """Answer each line from the socket with the median time of a block of steps, in milliseconds.

    This function runs with the earlier commit's ftkit too, so it uses only names that all releases have.
    """
    import torch

    import ftkit

    torch.set_num_threads(1)
    manager = ftkit.Manager()
    model, batch = torch.nn.Sequential(torch.nn.Linear(8, 8)), torch.rand(8, 8)
    wrapped = ftkit.DistributedDataParallel(manager, model)
    optimizer = ftkit.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=1e-3))
    manager.register_state_dict_fn("model", model.load_state_dict, model.state_dict)

    def step() -> float:
        begun = time.perf_counter()
        optimizer.zero_grad()
        wrapped(batch).sum().backward()
        optimizer.step()
        return 1e3 * (time.perf_counter() - begun)

    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(address)
        for _ in connection.makefile():
            answer = [ftkit.__file__, statistics.median(step() for _ in range(STEPS))]
            connection.sendall(f"{json.dumps(answer)}\n".encode())
    manager.shutdown()


class Job:
    """Two replicas that run the code in the folder `tree`. Closing `opened` ends them."""

    def __init__(self, tree: Path, address: Path, opened: ExitStack) -> None:
        from ftkit.errors import FtkitError
        from ftkit.lab.job import END_S, PATIENCE_S, Launch

        self._tree = tree
        server = opened.enter_context(socket.socket(socket.AF_UNIX))
        server.settimeout(PATIENCE_S)
        server.bind(str(address))
        server.listen()
        options = ("--groups", GROUPS, "--min-replicas", GROUPS, "--max-restarts", 0)
        launch = Launch(
            [*options, "--", Path(__file__).resolve(), WORKER, address],
            log=address.with_suffix(".log"),
            settings={},
            wrap=("env", f"--chdir={tree}", f"PYTHONPATH={tree}"),
        )
        opened.enter_context(launch)
        self._replicas: list[TextIO] = []
        try:
            for _ in range(GROUPS):
                with server.accept()[0] as connection:
                    self._replicas.append(connection.makefile("rw"))
        except TimeoutError:
            raise FtkitError(f"the job in {tree} did not start: {launch.last_words()}") from None
        opened.callback(launch.wait, END_S)
        for replica in self._replicas:
            opened.enter_context(replica)

    def block_ms(self) -> float:
        """Run one block of steps, and return the mean of the replicas' medians."""
        for replica in self._replicas:
            print(file=replica, flush=True)
        files, times = zip(*(json.loads(replica.readline()) for replica in self._replicas), strict=True)
        assert all(Path(file).is_relative_to(self._tree) for file in files), "another ftkit was imported"
        return statistics.mean(times)


def main() -> None:
    """Print both step times and their ratio."""
    sys.path.insert(0, str(ROOT))
    from scripts.bench.figures import as_text, compare
    from scripts.bench.harness import scratch

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("commit", help="the commit to compare with")
    parser.add_argument("--jobs", type=int, default=3, help="jobs per version (default: 3)")
    parser.add_argument(
        "--blocks", type=int, default=40, help=f"blocks of {STEPS} steps per job (default: 40)"
    )
    args = parser.parse_args()
    if min(args.jobs, args.blocks) < 1:
        parser.error("--jobs and --blocks must be at least 1")
    archive = subprocess.run(
        ["git", "archive", "--end-of-options", args.commit], cwd=ROOT, capture_output=True
    )
    if archive.returncode:
        parser.error(f"git cannot read the commit {args.commit}: {archive.stderr.decode().strip()}")
    with scratch() as folder, ExitStack() as opened:
        (earlier := folder / "earlier").mkdir()
        subprocess.run(["tar", "-x"], input=archive.stdout, cwd=earlier, check=True)
        print(f"starting {2 * args.jobs} jobs", file=sys.stderr)
        jobs = [Job(tree, folder / str(n), opened) for n, tree in enumerate([earlier, ROOT] * args.jobs)]
        for job in jobs:  # The first block includes the first quorum.
            job.block_ms()
        print(f"running {args.blocks} blocks in each", file=sys.stderr)
        times = [job.block_ms() for _ in range(args.blocks) for job in jobs]
    print(as_text(compare("earlier", [*zip(times[::2], times[1::2], strict=True)])))


if __name__ == "__main__":
    if sys.argv[1:2] == [WORKER]:
        work(sys.argv[2])
    else:
        main()
