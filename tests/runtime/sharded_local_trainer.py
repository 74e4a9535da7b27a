"""DiLoCo with a sharded model that has a frozen layer. All ranks train on the same batches."""

import argparse
import logging

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from trainer import run, say

import ftkit


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int)
    parser.add_argument("--outer", choices=["default", "given"])
    parser.add_argument("--fragments", action="store_true")
    args, _ = parser.parse_known_args()
    logging.basicConfig(level="INFO")
    torch.set_num_threads(1)
    torch.manual_seed(0)
    dist.init_process_group("gloo")
    model, data = torch.nn.Sequential(*(torch.nn.Linear(7, 7) for _ in range(3))), torch.randn(100, 4, 7)
    model[0].requires_grad_(False)
    fully_shard(model, mesh=dist.device_mesh.init_device_mesh("cpu", (dist.get_world_size(),)))
    trained = [p for p in model.parameters() if p.requires_grad]
    inner = torch.optim.AdamW(trained, lr=1e-2)
    outer = torch.optim.SGD(trained, lr=0.7, momentum=0.9) if args.outer == "given" else None
    with ftkit.Manager(state={"model": model, "optimizer": inner}) as manager:
        manager.on_event(lambda event: say(event=event.kind, step=event.step, detail=event.detail))
        fragments = [model[:2], model[2:]] if args.fragments else model
        with ftkit.DiLoCo(manager, fragments, inner, outer, sync_every=2) as training:
            while training.local_step < args.steps:
                batch = data[training.local_step]
                inner.zero_grad()
                (model(batch) - batch).square().mean().backward()
                inner.step()
        weights = {key: value.full_tensor().tolist() for key, value in model.state_dict().items()}
        say(done=True, step=manager.current_step(), weights=weights)


if __name__ == "__main__":
    run(main)
