"""A small test trainer, controlled by its arguments, that prints one JSON line per step and event."""

from __future__ import annotations

import argparse
import ctypes
import hashlib
import json
import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path

import torch
import torch.distributed as dist

import ftkit
from ftkit.core.role import Role
from ftkit.manager import adapter_interface, wrapper_interface
from transport import wire


def say(**row: object) -> None:
    os.write(1, json.dumps(row).encode() + b"\n")


def digest(*tensors: torch.Tensor) -> str:
    h = hashlib.sha256()
    for t in tensors:
        h.update(t.detach().reshape(-1).contiguous().view(torch.uint8).numpy().tobytes())
    return h.hexdigest()[:16]


def flip(tensor: torch.Tensor) -> None:
    """Flip a bit of a tensor's first element, but not the lowest bit, which rounding could erase."""
    tensor.detach().view(-1).view(torch.uint8)[0] ^= 64


def hold(until: str, step: int) -> None:
    """Pause while `Cluster.hold_at` names this step or an earlier one."""
    file = Path(until).parent / "hold"
    while until and file.exists() and step >= int(file.read_text()):
        time.sleep(0.01)


class PeerGroup(ftkit.ProcessGroupGloo):
    """A process group that logs state transfers. `fate` is the fault to inject while it sends."""

    fate = ""

    def send(self, tensors: list[torch.Tensor], dst: int, tag: int = 0) -> dist.Work:
        if self.fate == "die":
            say(killed_at=time.monotonic())
            os.kill(os.getpid(), signal.SIGKILL)
        if self.fate == "flip":
            self.fate, tensors = "", [tensors[0].clone()]
            flip(tensors[0])
        return super().send(tensors, dst, tag)

    def recv(self, tensors: list[torch.Tensor], src: int, tag: int = 0) -> dist.Work:
        say(receives=tensors[0].nbytes)
        return super().recv(tensors, src, tag)


def run(train: Callable[[], None]) -> None:
    """Train, and print why training ended."""
    try:
        train()
    except ftkit.FtkitError as error:
        say(error=type(error).__name__, message=str(error))
        sys.exit(3)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=10**9)
    parser.add_argument("--period-ms", type=float, default=10)
    parser.add_argument("--width", type=int, default=80)  # large enough for gradients to use gloo's ring
    parser.add_argument("--start-again", action="store_true", help="end with 75 if asked to leave")
    parser.add_argument("--until", default="", help="end when this file exists")
    parser.add_argument("--fail-at", type=int, default=-1, help="raise in the update of this step, once")
    parser.add_argument("--report-at", type=int, default=-1, help="report an error in this step, once")
    parser.add_argument("--report-always", action="store_true")
    parser.add_argument("--hold-gil-at", type=int, default=-1)
    parser.add_argument("--hold-gil-s", type=float, default=0)
    parser.add_argument("--seed", type=int, default=-1)
    parser.add_argument("--plain", action="store_true", help="no DDP: average with allreduce")
    parser.add_argument("--forget", action="store_true", help="with --plain: average nothing")
    parser.add_argument("--more-groups", action="store_true", help="another optimizer than without this")
    parser.add_argument("--pass-by", action="store_true", help="call the module, not the DDP around it")
    parser.add_argument("--quantize", default=False, help="how gradients are sent")
    parser.add_argument("--batch-norm", action="store_true", help="with buffers that differ by replica")
    parser.add_argument("--shared-state", action="store_true", help="callbacks use a collective of the group")
    parser.add_argument("--lag-ms", type=float, default=0, help="of rank 0, in whose steps all ranks meet")
    parser.add_argument("--peers", choices=["say", "die", "flip"], help="as live state is sent")
    parser.add_argument("--flip-weight-at", type=int, default=-1, help="flip a bit of a weight in this step")
    parser.add_argument("--flip-moment-at", type=int, default=-1, help="the same in the optimizer's state")
    parser.add_argument("--nan-at", type=int, default=-1, help="write NaN into a weight in this step")
    parser.add_argument("--flip-always", action="store_true", help="a bit of a weight, in each step")
    parser.add_argument(
        "--decay-at", type=int, default=-1, help="change weight_decay once, from this step on"
    )
    parser.add_argument("--own-rate", action="store_true", help="set by the process id in each step")
    parser.add_argument("--early-rate", action="store_true", help="set by a step read before zero_grad()")
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(
        os.getpid() if args.seed < 0 else args.seed
    )  # init_sync must make all start from the same state
    middle = [torch.nn.BatchNorm1d(args.width)] if args.batch_norm else []
    model = torch.nn.Sequential(torch.nn.Linear(8, args.width), *middle, torch.nn.Linear(args.width, 4))
    inner = torch.optim.AdamW(model.parameters(), lr=1e-3)
    if args.more_groups:
        inner.add_param_group({"params": [torch.nn.Parameter(torch.zeros(1))]})
    doomed: list[int] = []
    signal.signal(signal.SIGUSR2, lambda *_: doomed.append(1))
    signal.signal(signal.SIGUSR1, lambda *_: time.sleep(1e6))

    def die(grad: torch.Tensor) -> None:
        if doomed:
            say(killed_at=time.monotonic())
            os.kill(os.getpid(), signal.SIGKILL)

    model[0].bias.register_hook(die)

    def meet() -> None:
        """Run a barrier over all ranks of the group."""
        if args.shared_state:
            ranks = torch.ones(1)
            dist.all_reduce(ranks)
            assert ranks.item() == dist.get_world_size()

    def save() -> dict:
        meet()
        return {"model": model.state_dict(), "optimizer": inner.state_dict()}

    def load(state: dict) -> None:
        meet()
        model.load_state_dict(state["model"])
        inner.load_state_dict(state["optimizer"])

    pg = PeerGroup() if args.peers else None
    if pg is not None:
        pg.fate = args.peers
        wire.is_local = lambda sock: False  # otherwise the joiner would read the source's memory
    manager = ftkit.Manager(pg, load_state_dict=load, state_dict=save)
    if args.shared_state or args.lag_ms:
        dist.init_process_group("gloo")
    manager.on_event(lambda e: say(event=e.kind, at=e.monotonic, epoch=e.epoch, step=e.step, detail=e.detail))
    net = (
        model
        if args.plain
        else ftkit.DistributedDataParallel(
            manager, model, should_quantize=args.quantize, broadcast_buffers=False
        )
    )
    if args.plain:
        wrapper_interface(manager).declare_model(model)
    optimizer = ftkit.Optimizer(manager, inner)
    once = {"fail": args.fail_at, "report": args.report_at, "gil": args.hold_gil_at}
    once |= {"weight": args.flip_weight_at, "moment": args.flip_moment_at, "decay": args.decay_at}
    once["nan"] = args.nan_at
    while manager.current_step() < args.steps and not (args.until and os.path.exists(args.until)):
        before = manager.current_step()
        hold(args.until, before)
        if args.lag_ms and dist.get_rank() == 0:
            time.sleep(args.lag_ms / 1e3)
        optimizer.zero_grad()
        step, buffers = manager.current_step(), digest(*model.buffers())
        if args.early_rate:
            inner.param_groups[0]["lr"] = 1e-3 / (1 + before)
        if args.own_rate:
            inner.param_groups[0]["lr"] = 1 / os.getpid()
        if 0 <= once["decay"] <= step:
            once["decay"], inner.param_groups[0]["weight_decay"] = -1, 0.25
        if 0 <= once["nan"] <= step:
            once["nan"] = -1
            model[0].weight.data[0, 0] = torch.nan
        if args.flip_always or 0 <= once["weight"] <= step:
            once["weight"] = -1
            flip(model[0].weight)
        if 0 <= once["moment"] <= step:
            once["moment"] = -1
            flip(inner.state[model[0].weight]["exp_avg_sq"])
        x = torch.rand(
            4, 8, generator=torch.Generator().manual_seed(step * 100 + manager.participating_rank())
        )
        if 0 <= once["gil"] <= step:
            once["gil"] = -1
            ctypes.PyDLL(None).usleep(int(args.hold_gil_s * 1e6))  # PyDLL keeps the GIL
        time.sleep(args.period_ms / 1e3)
        loss = (model if args.pass_by else net)(x).square().mean()
        loss.backward()
        if args.lag_ms:
            dist.all_reduce(torch.ones(1))
        if args.plain and not args.forget:
            for p in model.parameters():
                manager.allreduce(p.grad).wait()
        if args.report_always or 0 <= once["report"] <= step:
            once["report"] = -1
            manager.report_error(RuntimeError("the user's own error"))
        if 0 <= once["fail"] <= step:
            once["fail"] = -1
            real, inner.step = inner.step, lambda *a, **k: 1 / 0
            try:
                optimizer.step()
            except Exception as error:
                say(update_failed=type(error).__name__)
            inner.step = real
        else:
            optimizer.step()
        if adapter_interface(manager).role is Role.REHEARSING:
            continue
        state = [v for s in inner.state.values() for v in s.values() if torch.is_tensor(v)]
        say(
            t=time.monotonic(),
            ok=manager.current_step() > before,
            step=manager.current_step(),
            epoch=manager.quorum_id,
            version=str(manager.version),
            n=manager.num_participants(),
            hash=digest(*model.parameters(), *state),
            buffers=buffers,
        )
    say(
        done=True,
        step=manager.current_step(),
        hash=digest(*model.parameters()),
        batches=manager.batches_committed(),
    )
    manager.shutdown()
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    try:
        run(main)
    except ftkit.Left:
        sys.exit(75 if "--start-again" in sys.argv else 0)  # as described in docs/launching.md
