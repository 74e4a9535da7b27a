"""A trainer that stops at a chosen place when a file in its folder tells it to."""

from __future__ import annotations

import argparse
import ctypes
import hashlib
import json
import time
from contextlib import nullcontext
from pathlib import Path

import torch

import ftkit
from ftkit.manager import wrapper_interface
from ftkit.runtime.feature import Feature, Numbers


def say(**row: object) -> None:
    print(json.dumps(row), flush=True)


def digest(model: torch.nn.Module) -> str:
    return hashlib.sha256(b"".join(p.detach().numpy().tobytes() for p in model.parameters())).hexdigest()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--until", type=Path)
    until = parser.parse_args().until
    model = torch.nn.Sequential(torch.nn.Linear(8, 80), torch.nn.Linear(80, 4))
    inner = torch.optim.SGD(model.parameters(), lr=0.01)
    manager = ftkit.Manager(state={"model": model, "optimizer": inner})
    file = until.with_name(f"stop-{manager.replica_id}-{manager.settings.group_rank}")

    def stop_here(place: str) -> None:
        order = json.loads(file.read_text()) if file.exists() else {}
        if order.get("place") != place or manager.current_step() < order.get("step", 0):
            return
        file.unlink()
        with manager.section(*order["section"]) if "section" in order else nullcontext():
            if order.get("gil"):
                ctypes.PyDLL(None).sleep(order["seconds"])
            else:
                time.sleep(order["seconds"])

    class AfterTheVote(Feature):
        def ballot(self) -> Numbers:
            return Numbers()

        def read_ballot(self, reduced: Numbers) -> None:
            stop_here("committed")

    wrapper_interface(manager).add_feature(AfterTheVote())
    model[0].register_forward_hook(lambda *_: stop_here("forward"))
    model[0].weight.register_hook(lambda _: stop_here("backward"))
    inner.register_step_pre_hook(lambda *_: stop_here("update"))
    net = ftkit.DistributedDataParallel(manager, model, bucket_cap_mb=0.0001)
    optimizer = ftkit.Optimizer(manager, inner)
    while not until.exists():
        stop_here("loader")
        optimizer.zero_grad()
        stop_here("after zero_grad")
        loss = net(torch.rand(4, 8)).square().mean()
        time.sleep(0.06)
        loss.backward()
        optimizer.step()
        row = {
            "step": manager.current_step(),
            "version": str(manager.version),
            "n": manager.num_participants(),
        }
        say(t=time.monotonic(), ok=optimizer.committed, hash=digest(model), **row)
    manager.shutdown()


if __name__ == "__main__":
    main()
