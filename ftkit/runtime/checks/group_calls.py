"""Find the collectives of `torch.distributed` in a script, with their files and lines.

torch has no hook for them, and a script may have imported the functions by name. This module therefore wraps
two undocumented helpers that all of them use (invariant H7). A replica with one rank usually skips its
collectives under a condition such as `dist.is_initialized()`, so such a question counts if its function
also names a collective.
"""

from __future__ import annotations

import ast
import functools
import linecache
import re
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import ExitStack
from types import FrameType
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from ftkit.process.changes import Patch, undo_later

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
_WRAPPERS = ("torch.autograd.function", "typing_extensions", "warnings", "_py_warnings", "ftkit.portcheck")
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
_GATHERS = re.compile(r"(?i)all_?gather|gather_?(layer|distributed|features|from|with|across|tensor)")
"""The usual names of the helpers and options with which a loss gathers its rows."""


class Call(NamedTuple):
    """A collective in the script."""

    name: str
    file: str
    line: int


Listener = Callable[[Call, object, bool, object], None]
"""It receives a call, its `group`, whether the script runs it or only asks for ranks, and its `tensor`."""
_listeners: list[Listener] = []


def watch(listener: Listener, opened: ExitStack) -> None:
    """Pass this process's collectives to `listener` until `opened` is closed."""
    _listeners.append(listener)
    undo_later(opened, functools.partial(_listeners.remove, listener))
    for patch in _PATCHES:
        patch.hold(opened)


def is_in_optimizer() -> bool:
    """Return whether the calling thread is within the `step` of an optimizer."""
    return any(_module(frame) == "torch.optim.optimizer" for frame, _ in traceback.walk_stack(None))


_parsing = threading.Lock()
"""Python 3.11 raises SystemError if two threads build syntax trees at once."""


@functools.lru_cache
def syntax_of(file: str) -> ast.Module:
    """Return the syntax tree of a source file, which is empty if the file cannot be read."""
    return parse_source("".join(linecache.getlines(file)))


def parse_source(source: str) -> ast.Module:
    """Return the syntax tree of a source text, which is empty if the text is not valid Python."""
    try:
        with _parsing:
            return ast.parse(source)
    except (SyntaxError, ValueError):  # The file has been edited since, or is a notebook's cell.
        return ast.Module([], [])


@functools.lru_cache
def is_certain(call: Call) -> bool:
    """Return whether the question at this line has made the script skip the collective.

    A function that trains may ask for its rank, and have the collective for its evaluation. The collective
    must then be within the statement that asks.
    """
    around = [
        node
        for node in ast.walk(syntax_of(call.file))
        if isinstance(node, ast.stmt) and node.lineno <= call.line <= (node.end_lineno or 0)
    ]
    if not around:
        return False
    function = next((node for node in around[::-1] if isinstance(node, ast.FunctionDef)), None)
    is_helper = function is not None and "backward" not in _names_in(function)
    return is_helper or call.name in _names_in(around[-1])


def _names_in(statement: ast.stmt) -> set[str]:
    return {getattr(node, "attr", "") or getattr(node, "id", "") for node in ast.walk(statement)}


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _is_of_script(scope: dict[str, Any]) -> bool:
    return str(scope.get("__name__")).partition(".")[0] not in _KNOWN


def _note(group: object, frame: FrameType | None) -> None:
    """Find out who has called the function of torch that runs in `frame`."""
    name = ""
    tensor = None
    while frame is not None and _module(frame).startswith((*_ON_THE_WAY, *_WRAPPERS)):
        if _module(frame) in _ON_THE_WAY and frame.f_code.co_name != "wrapper":
            name = frame.f_code.co_name
            tensor = frame.f_locals.get("tensor") if name == "all_reduce" else None
        frame = frame.f_back
    if frame is None or not _is_of_script(frame.f_globals):
        return
    runs = name in REPLACEMENTS
    calls = [Call(name, frame.f_code.co_filename, frame.f_lineno)] if runs else []
    if name == "is_initialized" or (name == "get_world_size" and dist.get_world_size() == 1):
        calls = _skipped(frame)
    for call in calls:
        for listener in _listeners:
            listener(call, group, runs, tensor)


def _skipped(frame: FrameType | None) -> list[Call]:
    """Return the running line of the nearest function that names a collective, or a helper that gathers."""
    for _ in range(_NUM_CALLERS):
        if frame is None or not _is_of_script(frame.f_globals):
            break
        if name := _named_collective(frame.f_code.co_names):
            return [Call(name, frame.f_code.co_filename, frame.f_lineno)]
        frame = frame.f_back
    return []


@functools.lru_cache
def _named_collective(names: tuple[str, ...]) -> str:
    """Return the collective among the names that a function uses, or "" if there is none."""
    if found := next((name for name in names if name in REPLACEMENTS and "_" in name), ""):
        return found  # Tensors, the manager and the frameworks have methods with the shorter names.
    is_loop = "backward" in names or "step" in names  # Its helpers also evaluate and save.
    return "all_gather" if not is_loop and any(map(_GATHERS.search, names)) else ""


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
