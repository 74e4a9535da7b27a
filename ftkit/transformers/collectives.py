"""Route the collectives that a trainer calls to the replicas, for the duration of `train()`."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from accelerate import utils

from ftkit.accelerate.processes import Processes
from ftkit.data.proxy import patched

_METHODS = ("gather", "reduce", "pad_across_processes", "wait_for_everyone")


@contextmanager
def routed(trainer: Any, processes: Processes) -> Iterator[None]:
    """Within the context, make the trainer's Accelerate collectives run over the replicas.

    This patches the methods of `trainer.accelerator`. It also patches the functions that the trainer's
    modules have imported from `accelerate.utils`, because TRL calls `gather` and `gather_object` that way.
    """
    functions = {
        "gather": processes.gather,
        "gather_object": partial(_gather_logs, processes),
        "pad_across_processes": processes.pad_across_processes,
        "reduce": lambda tensor, reduction="mean", scale=1.0: processes.reduce(tensor, reduction),
    }
    accelerator = trainer.accelerator
    prepare = trainer.accelerator.prepare_model
    methods = {name: getattr(processes, name) for name in _METHODS}
    # The evaluation mode only keeps Accelerate from wrapping the model in DDP.
    methods["prepare_model"] = lambda model, device_placement=None, **_: prepare(
        model, device_placement, True
    )
    methods["gather_for_metrics"] = partial(processes.gather_for_metrics, accelerator.gather_for_metrics)
    if trainer.is_fsdp_enabled:
        methods["clip_grad_norm_"] = partial(processes.clip, accelerator.clip_grad_norm_)
    with ExitStack() as undo:
        for module in {sys.modules.get(kind.__module__) for kind in type(trainer).__mro__}:
            for name, function in functions.items():
                if getattr(module, name, None) is getattr(utils, name):
                    setattr(module, name, function)
                    undo.callback(setattr, module, name, getattr(utils, name))
        undo.enter_context(patched(accelerator, **methods))
        undo.callback(processes.distribute, False)
        yield


def _gather_logs(processes: Processes, objects: Any) -> Any:
    """Gather a list from all replicas, for logging.

    The list is sent as JSON. An item that JSON cannot represent, such as an image, is replaced by None.
    """
    if processes.is_alone:
        return objects
    return processes.gather_object(json.loads(json.dumps(list(objects), default=lambda _: None)))
