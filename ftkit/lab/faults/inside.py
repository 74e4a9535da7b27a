"""Run a training script so that a fault can be injected in a chosen phase of a step.

    python -m ftkit.lab.faults.inside train.py --lr 0.1
    ftkit launch --groups 3 -- -m ftkit.lab.faults.inside train.py --lr 0.1

The script runs unmodified. Global torch hooks detect the forward pass, the backward pass and the optimizer
step. The other phases are detected from the timeline and from the progress that the trainer reports to its
keeper. Nothing happens until `ftkit chaos` or a test requests a fault by writing a file (see `orders`).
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
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from ftkit.checkpoint.storage import Storage
from ftkit.config import Settings
from ftkit.keeper.messages import LiveSource
from ftkit.keeper.progress import StepPhase
from ftkit.lab.faults.kinds import SICK
from ftkit.lab.faults.orders import PHASES, Order, Orders, usual_folder
from ftkit.lab.journal import write
from ftkit.local.handover import Handover
from ftkit.local.round_thread import THREAD_NAME
from ftkit.runtime.activity.progress import ProgressReporter
from ftkit.runtime.joining.copy_ahead import CopyAhead
from ftkit.runtime.quorum.healing import Healer
from ftkit.runtime.telemetry import Timeline

logger = logging.getLogger(__name__)

MARKS = {StepPhase.COMPUTE: "round", StepPhase.VOTING: "vote"}
EVENTS = {"want": "want", "epoch": "meeting", "closing": "closing", "healing": "catch-up"}
SIGNALS = {"kill": signal.SIGKILL, "stop": signal.SIGSTOP}
SOURCE_S = 2.0
"""How long a joiner stays in its stage for its source to die. The source may be waiting for the joiner."""


class Injected(RuntimeError):
    """The exception that a trainer raises on request, to simulate a bug in the training script.

    Do not catch this class specifically. The exception must be treated like any real bug.
    """


class Saboteur:
    """Makes a trainer process fail on request, at a chosen point of a training step.

    This object lives in the trainer and watches the step through hooks. For example, it can kill the process
    during the backward pass.
    """

    def __init__(self, orders: Orders, replica: str, journal: Path | None) -> None:
        """Create a fault injector. It logs each fault to `journal`, where `ftkit verify` finds it."""
        self._orders = orders
        self._replica = replica
        self._journal = journal
        self._hooked: set[int] = set()
        self._factor: float | None = None
        """The number by which this process multiplies its gradients, once it is sick."""
        self._source = ""
        """The replica from which this one has last fetched state."""
        # Clear any order that the previous process took before something else killed it.
        orders.done(replica)

    def install(self) -> None:
        """Install hooks in torch and in the trainer's progress reporting. They are never removed."""
        torch.nn.modules.module.register_module_forward_pre_hook(self._forward)
        torch.nn.modules.module.register_module_forward_hook(self._hook_parameters)
        register_optimizer_step_pre_hook(self._update)
        register_optimizer_step_post_hook(self._updated)
        self._after(ProgressReporter, "mark", lambda phase, *_: MARKS.get(phase, ""))
        self._after(ProgressReporter, "committed", lambda *_: "loader")
        self._after(ProgressReporter, "inner_step", lambda *_: "loader")
        self._after(Timeline, "record", lambda event, *_: EVENTS.get(event, ""))
        self._after(CopyAhead, "_ask", self._copy)
        self._after(ProgressReporter, "note_rehearsal", lambda since: "rehearsal" if since else "")
        self._after(Healer, "_use_group", lambda *_: "heal")
        self._after(Handover, "offer", lambda *_: "snapshot")
        self._after(Handover, "taken", lambda *_: "merge")
        # `torch.save` completes its archive only after this function has returned.
        self._after(torch.serialization, "_save", lambda *_: "save")
        self._tear_checkpoints()

    def _tear_checkpoints(self) -> None:
        """Patch ftkit's checkpoint storage so that a fault can occur in the middle of writing a file."""
        store = Storage.write

        def patched(this: Storage, path: str, parts: Sequence[bytes | memoryview], **options: bool) -> None:
            order = self._orders.take(self._replica, "save") if path.endswith(".safetensors") else None
            if order is not None:
                store(this, path, parts[: int(order.chance * len(parts))], **options)
                self._carry_out(order)
            store(this, path, parts, **options)

        Storage.write = patched  # type: ignore[method-assign,assignment]

    def _after(self, owner: object, name: str, phase_of: Callable[..., str]) -> None:
        """Patch the function `name` of a class or module, so that a fault can be injected after each call.

        `phase_of` receives the call's arguments. It returns the name of the phase that the step has reached.
        """
        method: Callable[..., object] = getattr(owner, name)

        def patched(this: object, *args: object, **kwargs: object) -> object:
            result = method(this, *args, **kwargs)
            if isinstance(sources := kwargs.get("sources"), list):  # The event `healing` names them.
                self._source = sources[-1]
            self.enter(phase_of(*args))
            return result

        setattr(owner, name, patched)

    # -- where the training thread is ----------------------------------------------------------------

    def _copy(self, _live: object, source: LiveSource, _question: str) -> str:
        self._source = source.replica_id
        return "copy"

    def _forward(self, module: torch.nn.Module, *_: object) -> None:
        # This hook runs before a module's own hooks, so the outermost module has not begun its pass yet.
        if torch.is_grad_enabled() and next(module.children(), None) is None:
            self.enter("forward")

    def _hook_parameters(self, module: torch.nn.Module, *_: object) -> None:
        """Register a gradient hook on each parameter of a module, to detect the backward pass.

        Call this after the module's forward pass. Until then, an FSDP2 module exposes only its sharded
        parameters, and autograd never calls hooks on those.
        """
        for parameter in module.parameters(recurse=False):
            if id(parameter) not in self._hooked and parameter.requires_grad:
                self._hooked.add(id(parameter))
                parameter.register_hook(self._backward)  # type: ignore[no-untyped-call]

    def _backward(self, gradient: torch.Tensor) -> torch.Tensor | None:
        """Handle a gradient during the backward pass, and inject any fault requested for that phase.

        For a NaN or a bit flip, return a corrupted copy of the gradient. The corruption happens before
        gradients are accumulated and averaged.
        """
        order = self.enter("backward")
        if order is not None:
            self._factor = SICK.get(order.act, self._factor)
        if self._factor is not None:
            return gradient * self._factor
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

    # -- fault injection ---------------------------------------------------------------------------

    def enter(self, phase: str) -> Order | None:
        """Inject the fault, if any, that was requested for the phase that the step has just reached.

        Return the request, or None if there is none. If the requested action is "raise", raise `Injected`.
        """
        if phase in ("loader", "update") and threading.current_thread().name == THREAD_NAME:
            return None  # In local training, these phases belong to the inner step.
        order = self._orders.take(self._replica, phase)
        if order is not None and order.act == "kill-peer":
            self._kill_peer(order)
        elif order is not None and order.act == "kill" and order.chance * PHASES[phase]:
            threading.Timer(order.chance * PHASES[phase], self._carry_out, [order]).start()
        elif order is not None:
            self._carry_out(order)
        return order

    def _kill_peer(self, order: Order) -> None:
        """Ask this joiner's source to kill itself. Only the joiner knows which member that is."""
        self._orders.give(self._source, Order(act="kill", phase="forward", journal=order.journal))
        until = time.monotonic() + SOURCE_S
        while self._source in self._orders.waiting() and time.monotonic() < until:
            time.sleep(0.005)
        self._orders.done(self._replica)

    def _carry_out(self, order: Order) -> None:
        """Log the fault, and then inject it.

        Logging comes first because the fault may kill this process. The journal must show why the process
        died.
        """
        kind = "SIGKILL" if order.act == "kill" else order.act
        logger.warning("injecting fault %s in phase %s", kind, order.phase)
        journal = Path(order.journal) if order.journal else self._journal
        write(journal, "fault", kind=kind, phase=order.phase, replica=self._replica, pid=os.getpid())
        self._orders.done(self._replica)
        if order.act == "raise":
            raise Injected(f"injected failure in {order.phase}")
        if order.act == "hang":
            threading.Event().wait(order.lasting or None)
        elif order.act == "hold-gil":
            ctypes.PyDLL(None).usleep(int(order.lasting * 1e6))  # PyDLL does not release the GIL.
        elif order.act in SIGNALS:
            os.kill(os.getpid(), SIGNALS[order.act])


def flip(tensor: torch.Tensor, chance: float) -> None:
    """Flip one bit of a tensor's first element in place.

    For float32, the bit is in the mantissa, so the value stays finite and training can continue.
    """
    bit = int(chance * 22)
    with torch.no_grad():
        data = tensor.detach().reshape(-1)[:1].view(torch.uint8)
        data[bit // 8 % data.numel()] ^= 1 << bit % 8


def main(argv: list[str]) -> dict[str, Any]:
    """Install the fault injector, run the script in this process, and return the script's globals."""
    parser = argparse.ArgumentParser(
        prog="python -m ftkit.lab.faults.inside",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument(
        "--orders", type=Path, metavar="DIR", help="folder of fault orders (default: a private one)"
    )
    parser.add_argument("--journal", type=Path, metavar="FILE", help="append a line per fault to FILE")
    parser.add_argument("-m", dest="is_module", action="store_true", help="`script` is the name of a module")
    parser.add_argument("script", help="the training script")
    parser.add_argument("rest", nargs=argparse.REMAINDER, metavar="...", help="arguments for the script")
    args = parser.parse_args(argv)
    settings = Settings.resolve()
    orders = Orders(args.orders or usual_folder(settings.job))
    orders.announce()
    if args.orders is None:
        orders.withdraw(settings.replica_id)  # An earlier run of the job may have left an order behind.
    Saboteur(orders, settings.replica_id, args.journal).install()
    sys.argv = [args.script, *args.rest]
    if args.is_module:
        return runpy.run_module(args.script, run_name="__main__", alter_sys=True)
    sys.path[0] = str(Path(args.script).resolve().parent)
    return runpy.run_path(args.script, run_name="__main__")


if __name__ == "__main__":
    main(sys.argv[1:])
