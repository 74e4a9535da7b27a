"""One rank of `ftkit bench steady`, which trains a model with ftkit or with torch's own DDP or HSDP.

The ftkit job and the plain torch job take turns running a block of steps, so that background load affects
both jobs equally.
"""

from __future__ import annotations

import os
import statistics
import time
from pathlib import Path

import torch
import torch.distributed as dist

import ftkit
from ftkit.keeper.stats import FOLLOW_UP_S
from ftkit.lab.bench.figures import etcd_requests, read_flags, write_result
from ftkit.lab.bench.trainer import Net, stepper, wrap

LOOK_S = 0.05
"""How many seconds a worker sleeps between checks of whether it may run its next block of steps.

The ftkit job and the plain torch job take turns. Frequent checks by the waiting job would disturb the timing
of the running job.
"""


def main() -> None:
    """Train in blocks of steps, and write the measurements to a JSON file.

    The file holds the median step time of each block, and etcd's request counts after each block.
    """
    args = read_flags()
    out = Path(args.out)
    torch.set_num_threads(1)
    if args.kind == "torch" or args.shards > 1:  # With plain torch, all ranks form one job.
        dist.init_process_group("gloo")
    manager = ftkit.Manager() if args.kind == "ftkit" else None
    number = dist.get_rank() if manager is None else manager.settings.group_rank
    model = Net(args.width, args.model_mib, torch.device("cpu"))
    net = wrap(model, args.groups, args.shards, manager)
    optimizer: torch.optim.Optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    if manager is not None:
        number += args.ranks * int(manager.replica_id.rpartition("-")[2])
        optimizer = ftkit.Optimizer(manager, optimizer)
    step = stepper(net, model.input, optimizer)

    def wait_turn(turn: int) -> None:
        while turn >= 0 and len([*out.glob(f"{turn}.*.turn")]) < args.groups * args.ranks:
            time.sleep(LOOK_S)

    medians_ms, requests = [], []
    for pair in range(args.pairs + 1):  # The first pair is a warm-up.
        turn = 2 * pair + (manager is not None)
        wait_turn(turn - 1)
        medians_ms.append(statistics.median(step() * 1e3 for _ in range(args.steps)))
        if manager is not None and number == 0:
            # Wait until the keepers have published their first statistics.
            time.sleep(0 if pair else 2 * FOLLOW_UP_S)
            requests.append(etcd_requests(manager.settings.etcd[0]))
        (out / f"{turn}.{number}.turn").touch()
    result = {"medians_ms": medians_ms[1:], "requests": requests}
    write_result(args, f"{args.kind}.{number:04d}", result)
    wait_turn(2 * args.pairs + 1)
    if dist.is_initialized():
        dist.barrier()
    if manager is not None:
        manager.shutdown()
    os._exit(0)  # Nothing needs flushing, and tearing down the process group could wait for its peers.


if __name__ == "__main__":
    main()
