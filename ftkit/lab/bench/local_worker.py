"""One replica of `ftkit bench local`, which measures DDP's traffic and ftkit's overhead per inner step."""

from __future__ import annotations

import os
import statistics

import torch
import torch.distributed as dist

import ftkit
from ftkit.lab.bench.figures import bytes_sent, read_flags, write_result
from ftkit.lab.bench.trainer import Net, stepper

PAIRS, STEPS = 20, 100
DDP_STEPS = 3


def ddp_bytes() -> float:
    """Return the number of bytes that this replica sends per step of plain DDP."""
    model = Net(1024, 16, torch.device("cpu"))
    net = torch.nn.parallel.DistributedDataParallel(model)
    step = stepper(net, model.input, torch.optim.SGD(model.parameters(), lr=1e-3))
    for _ in range(3):  # Warm up, because the first steps also exchange the bucket layout.
        step()
    before = bytes_sent()
    for _ in range(DDP_STEPS):
        step()
    return (bytes_sent() - before) / DDP_STEPS


def main() -> None:
    """Run the measurements and write the results to a file."""
    args = read_flags()
    torch.set_num_threads(1)
    manager = ftkit.Manager()
    rank, meets = int(manager.replica_id.rpartition("-")[2]), f"tcp://127.0.0.1:{args.port}"
    dist.init_process_group("gloo", init_method=meets, rank=rank, world_size=args.groups)
    sent = ddp_bytes()

    models = [Net(8, 0, torch.device("cpu")) for _ in range(2)]
    optimizers = [torch.optim.SGD(model.parameters(), lr=1e-3) for model in models]
    steppers = [stepper(net, net.input, optimizer) for net, optimizer in zip(models, optimizers, strict=True)]
    # `sync_every` is so large that no round takes place.
    with manager, ftkit.DiLoCo(manager, models[1], optimizers[1], sync_every=10**9):
        pairs_us = []
        for _ in range(PAIRS):
            blocks = [[step() * 1e6 for _ in range(STEPS)] for step in steppers]
            pairs_us.append([statistics.median(block) for block in blocks])
        write_result(args, rank, {"pairs_us": pairs_us, "ddp_bytes": sent})
        dist.barrier()
    os._exit(0)  # Nothing needs flushing, and tearing down the default group could wait for its peers.


if __name__ == "__main__":
    main()
