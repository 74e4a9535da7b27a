"""Undo what a script does to its models and optimizers in code whose effect the state already contains.

A replica that receives its state in the middle of an epoch still runs the head of that epoch, which may add
a parameter group, prune a layer or reset an optimizer. The state is kept in host memory meanwhile.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import accumulate
from typing import Any

import torch

from ftkit.loop.savepoint import Savepoint
from ftkit.runtime.state.digest import plain_tensors, sketch
from ftkit.runtime.state.optimizer_state import parameters_of
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.state.tree import tensors_in

MOST_BYTES = 2**31
"""How many bytes of tensors are copied, smallest first. All ranks of a host copy at the same time."""


@contextmanager
def without_new_groups(state: StateRegistry, *, only_known: bool = False) -> Iterator[None]:
    """Ignore `add_param_group` within the block, because the received optimizers have these groups.

    With `only_known`, a group is added unless the optimizer has all of its parameters.
    """

    def add(optimizer: torch.optim.Optimizer, param_group: dict[str, Any]) -> None:
        given = param_group["params"]
        param_group["params"] = [given] if torch.is_tensor(given) else [*given]
        new = set(tensors_in(param_group["params"]))
        if only_known and not (new and new <= set(parameters_of(optimizer))):
            type(optimizer).add_param_group(optimizer, param_group)

    before = {optimizer: vars(optimizer).get("add_param_group") for optimizer in state.optimizers()}
    for optimizer in before:
        vars(optimizer)["add_param_group"] = partial(add, optimizer)
    try:
        yield
    finally:
        for optimizer, outer in before.items():
            del optimizer.add_param_group
            if outer is not None:
                vars(optimizer)["add_param_group"] = outer


@contextmanager
def undone(state: StateRegistry, load_again: Callable[[], None]) -> Iterator[None]:
    """Restore the script's objects after the block, or call `load_again` if a change is too large for that.

    Moments that are still arriving are copied only if the script reaches for them, which waits for them.
    """
    save: Callable[[], object] = state.script_parts
    load: Callable[[Any], None] = state.load_parts
    with ExitStack() as stack:
        if (moments := state.objects.moments) is not None:
            save = state.objects.without(moments)(save)
            load = state.objects.without(moments)(load)
            protect = partial(stack.enter_context, _undone(lambda: moments.tensors, None, load_again))
            stack.enter_context(moments.when_revealed(protect))
        stack.enter_context(_undone(save, load, load_again))
        yield


@contextmanager
def _undone(
    save: Callable[[], object], load: Callable[[Any], None] | None, load_again: Callable[[], None]
) -> Iterator[None]:
    parts = save()
    tensors = [*plain_tensors(tensors_in(parts))]
    sizes = sorted(tensor.nbytes for tensor in tensors)
    totals = zip(sizes, accumulate(sizes), strict=True)
    limit = next((size for size, total in totals if total > MOST_BYTES), math.inf)
    large = [tensor for tensor in tensors if tensor.nbytes >= limit]
    before = Savepoint(on_host=True).add(parts, load, below=limit)
    sketches = [*map(sketch, large)]
    yield
    if not before.equals(save()):
        before.restore()
    if not all(map(torch.equal, map(sketch, large), sketches)):
        load_again()
