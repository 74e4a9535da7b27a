"""Run a training script so that it can be told to fail in a chosen phase of a step.

    python -m ftkit.lab.faults.inside --orders DIR train.py --lr 0.1
    ftkit launch --groups 3 -- -m ftkit.lab.faults.inside --orders DIR train.py --lr 0.1

The script is run as it is. torch's own global hooks tell where forward, backward and the optimizer are, the
timeline and the marks that the trainer writes for its keeper tell the rest. Without an order (see `orders`)
nothing happens.
"""

from __future__ import annotations

import argparse
import ctypes
import logging
import os
import runpy
import signal
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from ftkit.config import Settings
from ftkit.keeper.progress import StepPhase
from ftkit.lab.faults.orders import PHASES, Order, Orders
from ftkit.lab.journal import write
from ftkit.local.handover import Handover
from ftkit.runtime.progress import ProgressReporter
from ftkit.runtime.telemetry import Timeline

logger = logging.getLogger(__name__)

MARKS = {StepPhase.COMPUTE: "round", StepPhase.VOTING: "vote", StepPhase.HEALING: "heal"}
EVENTS = {"want": "want", "epoch": "meeting", "closing": "closing"}
SIGNALS = {"kill": signal.SIGKILL, "stop": signal.SIGSTOP}


class Injected(RuntimeError):
    """The exception that an order asks for; no code should catch it by name."""


class Saboteur:
    """Carries out the orders for one trainer."""

    def __init__(self, orders: Orders, replica: str, journal: Path | None) -> None:
        """Each fault is noted in `journal`, for the oracle."""
        self._orders = orders
        self._replica = replica
        self._journal = journal
        self._hooked: set[int] = set()
        orders.done(replica)  # one that a predecessor had taken, when something else killed it

    def install(self) -> None:
        """Hook into torch and into the trainer's marks, for the rest of the process's life."""
        torch.nn.modules.module.register_module_forward_pre_hook(self._forward)
        torch.nn.modules.module.register_module_forward_hook(self._hook_parameters)
        register_optimizer_step_pre_hook(self._update)
        register_optimizer_step_post_hook(self._updated)
        self._after(ProgressReporter, "mark", lambda phase, *_: MARKS.get(phase, ""))
        self._after(Timeline, "record", lambda event, *_: EVENTS.get(event, ""))
        self._after(Handover, "offer", lambda *_: "snapshot")
        self._after(Handover, "taken", lambda *_: "merge")

    def _after(self, owner: type, name: str, phase_of: Callable[..., str]) -> None:
        """Enter a phase after each call of a method; its arguments tell which, if any."""
        method: Callable[..., None] = getattr(owner, name)

        def told(this: object, *args: object, **kwargs: object) -> None:
            method(this, *args, **kwargs)
            self.enter(phase_of(*args))

        setattr(owner, name, told)

    # -- where the training thread is ----------------------------------------------------------------

    def _forward(self, *_: object) -> None:
        if torch.is_grad_enabled():
            self.enter("forward")

    def _hook_parameters(self, module: torch.nn.Module, *_: object) -> None:
        """After a forward: before it a unit of FSDP2 holds shards, which autograd never sees."""
        for parameter in module.parameters(recurse=False):
            if id(parameter) not in self._hooked and parameter.requires_grad:
                self._hooked.add(id(parameter))
                parameter.register_hook(self._backward)  # type: ignore[no-untyped-call]

    def _backward(self, gradient: torch.Tensor) -> torch.Tensor | None:
        """Before the gradient is accumulated, and so before it is averaged."""
        order = self.enter("backward")
        if order is None or order.act not in ("nan", "flip-bit"):
            return None
        spoilt = gradient.clone(memory_format=torch.contiguous_format)
        if order.act == "nan":
            spoilt.view(-1)[0] = float("nan")
        else:
            flip(spoilt, order.chance)
        return spoilt

    def _update(self, *_: object) -> None:
        self.enter("update")

    def _updated(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        order = self.enter("updated")
        if order is not None and order.act == "corrupt":
            flip(optimizer.param_groups[0]["params"][0], order.chance)

    # -- what is done there --------------------------------------------------------------------------

    def enter(self, phase: str) -> Order | None:
        """Carry out the order for this phase, if there is one; return it, or raise Injected if it says so."""
        order = self._orders.take(self._replica, phase)
        if order is not None and order.act == "kill" and order.chance:
            threading.Timer(order.chance * PHASES[phase], self._carry_out, [order]).start()
        elif order is not None:
            self._carry_out(order)
        return order

    def _carry_out(self, order: Order) -> None:
        """Do it, and write it down before: who dies of it cannot be found without its cause."""
        kind = "SIGKILL" if order.act == "kill" else order.act
        logger.warning("told to fail: %s in %s", kind, order.phase)
        write(self._journal, "fault", kind=kind, phase=order.phase, replica=self._replica, pid=os.getpid())
        self._orders.done(self._replica)
        if order.act == "raise":
            raise Injected(f"told to fail in {order.phase}")
        if order.act == "hang":
            time.sleep(order.lasting)
        elif order.act == "hold-gil":
            ctypes.PyDLL(None).usleep(int(order.lasting * 1e6))  # PyDLL keeps the GIL
        elif order.act in SIGNALS:
            os.kill(os.getpid(), SIGNALS[order.act])


def flip(tensor: torch.Tensor, chance: float) -> None:
    """Flip a bit of a tensor's first element, in place; of a float32's fraction, so that training goes on."""
    bit = int(chance * 22)
    with torch.no_grad():
        data = tensor.detach().reshape(-1)[:1].view(torch.uint8)
        data[bit // 8 % data.numel()] ^= 1 << bit % 8


def main(argv: list[str]) -> dict[str, Any]:
    """Install the saboteur and run the script in this process; returns the script's globals."""
    parser = argparse.ArgumentParser(
        prog="python -m ftkit.lab.faults.inside",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument("--orders", type=Path, required=True, metavar="DIR", help="where orders come from")
    parser.add_argument("--journal", type=Path, metavar="FILE", help="append a line per fault to it")
    parser.add_argument("script", help="the training script")
    parser.add_argument("rest", nargs=argparse.REMAINDER, metavar="...", help="its own arguments")
    args = parser.parse_args(argv)
    Saboteur(Orders(args.orders), Settings.resolve().replica_id, args.journal).install()
    sys.argv = [args.script, *args.rest]
    sys.path[0] = str(Path(args.script).resolve().parent)
    return runpy.run_path(args.script, run_name="__main__")


if __name__ == "__main__":
    main(sys.argv[1:])
