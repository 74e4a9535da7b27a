"""One rank of a group on three hosts, which hangs at a given place and in a given way."""

import ctypes
import os
import queue
import socket
import subprocess
import sys
import threading
import time

import torch
import torch.distributed as dist

import ftkit
from ftkit.keeper import stacks
from ftkit.runtime import bootstrap

PLACES = ("dataset", "forward", "loss", "backward", "before the update", "after the update", "metric")
WAYS = {
    "sleep": lambda: time.sleep(999),
    "event": lambda: threading.Event().wait(),
    "queue": lambda: queue.Queue().get(),
    "program": lambda: subprocess.Popen(["cat"], stdin=subprocess.PIPE).wait(),
    "GIL": lambda: [ctypes.PyDLL(None).sleep(999) for _ in range(9)],
    "storage": lambda: torch.save(torch.ones(10**6), os.fdopen(os.pipe()[1], "wb")),
    "collective": lambda: dist.recv(torch.ones(1), tag=7),
}


def main(layout, culprits, place, way):
    rank = os.environ["RANK"]
    socket.gethostname = lambda: f"host-{rank}"
    if rank != "0":  # The keeper then sees neither this process nor its progress.
        bootstrap.pid_space = stacks.pid_space = lambda: f"host-{rank}"

    def reach(here):
        if here == place and rank in culprits and manager.current_step() >= 3:
            WAYS[way]()

    class Data:
        def __len__(self):
            return 300

        def __getitem__(self, index):
            reach("dataset")
            return torch.full([6], float(index))

    dist.init_process_group("gloo")
    model = torch.nn.Sequential(torch.nn.Linear(6, 6), torch.nn.Tanh(), torch.nn.Linear(6, 6))
    model[1].register_forward_hook(lambda *_: reach("forward"))
    model[1].register_full_backward_hook(lambda *_: reach("backward"))
    with ftkit.Manager() as manager:
        if layout == "sharded":
            mesh = dist.device_mesh.init_device_mesh("cpu", (3,))
            for part in (model[0], model[2], model):
                dist.fsdp.fully_shard(part, mesh=mesh)
            ftkit.replicate(manager, model)
        loader = torch.utils.data.DataLoader(Data())
        model, optimizer, loader = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters()), loader)
        for batch in loader:
            optimizer.zero_grad()
            loss = model(batch).sum()
            reach("loss")
            loss.backward()
            reach("before the update")
            optimizer.step()
            reach("after the update")
            dist.barrier()
            reach("metric")
            dist.all_reduce(loss.detach(), async_op=True).wait()


if __name__ == "__main__":
    main(*sys.argv[3:])
