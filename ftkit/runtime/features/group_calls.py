"""Find the collectives of `torch.distributed` in a script, with their files and lines.

torch has no hook for them, and a script may have imported the functions by name. This module therefore wraps
two undocumented helpers that all of them use (invariant H7). A replica with one rank usually skips its
collectives under a condition such as `dist.is_initialized()`, so they are looked up in the code that asks,
and in the helpers that this code names.
"""

from __future__ import annotations

import dis
import functools
import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import pairwise
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from ftkit.runtime.process_changes import Patch, undo_later

REPLACEMENTS = {
    name: replacement
    for names, replacement in {
        "all_gather all_gather_into_tensor all_gather_single all_gather_coalesced gather": (
            "ftkit.all_gather(manager, rows), or a framework's own all_gather or gather"
        ),
        "all_reduce all_reduce_coalesced reduce": (
            "manager.average_metrics or manager.allreduce, or a framework's own reduction"
        ),
        "all_gather_object gather_object": "manager.average_metrics for numbers, or a framework's own gather",
        "all_to_all all_to_all_single reduce_scatter reduce_scatter_tensor reduce_scatter_single": (
            "ftkit.all_gather or manager.allreduce, and take this rank's part"
        ),
        "broadcast broadcast_object_list scatter scatter_object_list": (
            "manager.broadcast, or a framework's own broadcast"
        ),
        "barrier monitored_barrier": "manager.barrier(), or a framework's own barrier",
    }.items()
    for name in names.split()
}
"""What covers all replicas, for each collective."""

_ON_THE_WAY = (c10d.__name__, "torch.distributed.c10d_logger", "torch.distributed.nn.functional")
_WRAPPERS = ("torch.autograd.function", "typing_extensions", "warnings", "_py_warnings", "ftkit.lab.port")
"""The modules whose frames lie between a script's call and torch's helper."""
_KNOWN = [
    "ftkit",
    "transport",
    "torch",
    "torchmetrics",
    "lightning",
    "lightning_fabric",
    "lightning_utilities",
    "pytorch_lightning",
    "accelerate",
    "transformers",
    "trl",
    "ignite",
    "ray",
    "datasets",
    "litdata",
    "streaming",
    "torchdata",
    "webdataset",
]
"""The packages whose own collectives shard a group, or are covered by an adapter or by another check."""
_NUM_CALLERS = 3
"""How many functions are searched. Many scripts ask through helpers such as their own `get_world_size`."""
_NUM_HELPERS = 2
"""How deeply helpers are searched. A library's `gather` often applies an autograd function that gathers."""


class Call(NamedTuple):
    """A collective in the script."""

    name: str
    file: str
    line: int


Listener = Callable[[Call, object, bool], None]
"""It receives a call, its argument `group`, and whether the script runs it or only asks for the ranks."""
_listeners: list[Listener] = []
_found: dict[CodeType, list[Call]] = {}


def watch(listener: Listener, opened: ExitStack) -> None:
    """Pass this process's collectives to `listener` until `opened` is closed."""
    _listeners.append(listener)
    undo_later(opened, functools.partial(_listeners.remove, listener))
    for patch in _PATCHES:
        patch.hold(opened)


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _is_of_script(scope: dict[str, Any]) -> bool:
    return str(scope.get("__name__")).partition(".")[0] not in _KNOWN


def _note(group: object, frame: FrameType | None) -> None:
    """Find out who has called the function of torch that runs in `frame`."""
    name = ""
    while frame is not None and _module(frame).startswith((*_ON_THE_WAY, *_WRAPPERS)):
        if _module(frame) in _ON_THE_WAY and frame.f_code.co_name != "wrapper":
            name = frame.f_code.co_name
        frame = frame.f_back
    if frame is None or not _is_of_script(frame.f_globals):
        return
    runs = name in REPLACEMENTS
    calls = [Call(name, frame.f_code.co_filename, frame.f_lineno)] if runs else []
    if name == "is_initialized" or (name == "get_world_size" and dist.get_world_size() == 1):
        calls = _skipped(frame)
    for call in calls:
        for listener in _listeners:
            listener(call, group, runs)


def _skipped(frame: FrameType | None) -> list[Call]:
    """Return the collectives in the nearest function that has any."""
    for _ in range(_NUM_CALLERS):
        if frame is None or not _is_of_script(frame.f_globals):
            break
        if frame.f_code not in _found:
            depth = 0 if _may_be_the_loop(frame) else _NUM_HELPERS
            _found[frame.f_code] = [*_collectives_in(frame.f_code, frame.f_globals, depth)]
        if calls := _found[frame.f_code]:
            return calls
        frame = frame.f_back
    return []


def _may_be_the_loop(frame: FrameType) -> bool:
    """Return whether a function may hold the training loop, whose helpers also evaluate and save."""
    jumps = (one for one in dis.get_instructions(frame.f_code) if "JUMP" in one.opname)
    has_loop = any(one.argval < one.offset for one in jumps)
    return has_loop and not isinstance(frame.f_locals.get("self"), torch.nn.Module)


def _collectives_in(code: CodeType, scope: dict[str, Any], depth: int) -> Iterator[Call]:
    """Yield the places that read a collective, in this code and in `depth` levels of its helpers."""
    loads = (one for one in dis.get_instructions(code) if one.opname != "EXTENDED_ARG")
    for before, one in pairwise(loads):
        name = ""
        if one.opname == "LOAD_GLOBAL" and type(function := scope.get(one.argval)) is FunctionType:
            name = function.__name__ if function.__module__ in _ON_THE_WAY else ""
        elif one.opname in ("LOAD_ATTR", "LOAD_METHOD") and isinstance(before.argval, str):
            is_module = before.argval in ("dist", "distributed") or scope.get(before.argval) is dist
            name = one.argval if is_module else ""
        if name in REPLACEMENTS:
            line = next(line for start, end, line in code.co_lines() if start <= one.offset < end)
            yield Call(name, code.co_filename, line or 0)
    for helper in _helpers_of(code, scope) if depth else ():
        yield from _collectives_in(helper.__code__, helper.__globals__, depth - 1)


def _helpers_of(code: CodeType, scope: dict[str, Any]) -> Iterator[FunctionType]:
    """Yield the script's functions that the code names, and the `forward` of each autograd function."""
    value: object = None
    for one in dis.get_instructions(code):
        if one.opname == "LOAD_GLOBAL":
            value = scope.get(one.argval)
        elif one.opname in ("LOAD_ATTR", "LOAD_METHOD") and type(value) is ModuleType:
            value = vars(value).get(one.argval)
        elif one.opname != "EXTENDED_ARG":
            value = None
        is_autograd = type(value) is type(torch.autograd.Function)
        helper: Any = vars(value).get("forward") if is_autograd else value
        if type(helper) in (FunctionType, staticmethod):
            helper = inspect.unwrap(helper)  # Such helpers often have the decorator `torch.no_grad()`.
        if type(helper) is FunctionType and _is_of_script(helper.__globals__):
            yield helper


def _checking(is_outside: Callable[[object], bool]) -> Callable[[object], bool]:
    def checking(group: object) -> bool:
        if not torch.compiler.is_compiling():
            _note(group, sys._getframe(1))
        return is_outside(group)

    return checking


def _asking(world: property) -> property:
    def asking(owner: type) -> object:
        group = world.__get__(owner)
        if group is None and not torch.compiler.is_compiling():
            _note(None, sys._getframe(1))
        return group

    return world.getter(asking)


_PATCHES = (Patch(c10d, "_rank_not_in_group", _checking), Patch(c10d._WorldMeta, "WORLD", _asking))
