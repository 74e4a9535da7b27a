"""Notice a variable of the script that adds up over the parts, or that carries a tensor into a later loop.

The source of the loop shows which variables it reads before it assigns them. Most loops have none. The values
of those few variables then decide. A loop whose source is not available is not checked.
"""

from __future__ import annotations

import ast
import linecache
import re
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Set
from functools import cache
from inspect import CO_OPTIMIZED, currentframe
from numbers import Number
from types import FrameType
from typing import NamedTuple, TypeVar, cast

import torch

from ftkit.checkpoint.torch_inside import version_of
from ftkit.data.drawn import LoadedPart
from ftkit.runtime.checks.group_calls import parse_source
from ftkit.runtime.state.digest import sums_of
from ftkit.runtime.state.stacks import Stacks
from ftkit.runtime.step.planned import PlannedBatch

T = TypeVar("T")
_Mark = tuple[object, object]
"""A tensor's identity and checksum, or a number's text and None."""

_ADDS_UP = (
    "with planned_batch, a rank runs more parts while a replica is absent, but the variable `%s` adds up "
    "over them (%s:%d). Move that line after the loop over `ftkit.parts`, or use ftkit.PlannedSum. If it "
    "should cover this rank's parts, as a timer does, put it under `if manager.iteration_counts():` "
    "(docs/planned-batch.md)"
)
_CARRIES = (
    "with planned_batch, a rank may run several batches, but the variable `%s` holds what an earlier loop "
    "over `ftkit.parts` has computed for only the last of them (%s:%d). Compute that tensor again within the "
    "later loop, or keep one for each batch (docs/planned-batch.md)"
)
_GUARD = "iteration_counts"
_METADATA = re.compile(r"shape|size|n?dim|numel|dtype|device|len|new_\w+|\w+_like")
_BRANCHES = ast.If | ast.IfExp | ast.BoolOp | ast.Match
_SCOPES = ast.FunctionDef | ast.Lambda | ast.ClassDef | ast.ExceptHandler


class _Loop(NamedTuple):
    """What the source says about one loop over the parts."""

    assigned: Set[str]
    sums: dict[str, int]
    """The variables that each part computes from their own earlier values, with the lines."""
    inputs: dict[str, int]
    """The variables that each part reads and never assigns, with the lines."""
    is_guarded: bool
    """Whether the body collects nothing, except after it has asked whether its part counts."""


def _name_of(node: ast.AST) -> str:
    """Return the last name in an expression such as `a`, `a.b` or `a.b(c)`."""
    named = node.func if isinstance(node, ast.Call) else node
    return getattr(named, "id", getattr(named, "attr", ""))


def _names(node: ast.AST) -> set[str]:
    return {*map(_name_of, ast.walk(node))}


def _always_run(nodes: Iterable[ast.AST], varying: Set[str]) -> Iterator[ast.AST]:
    """Yield these nodes and their descendants, except those under a condition that has a `varying` name."""
    for node in nodes:
        if isinstance(node, ast.If | ast.IfExp) and varying & _names(node.test):
            if _GUARD in _names(node.test) and any(isinstance(one, ast.Continue) for one in ast.walk(node)):
                return
        elif not isinstance(node, _SCOPES):
            yield node
            yield from _always_run(ast.iter_child_nodes(node), varying)


def _values_read(node: ast.AST) -> Iterator[ast.Name]:
    """Yield the variables whose values, and not just shapes, this code reads without any condition."""
    if isinstance(node, ast.Name):
        yield node
    elif not (_METADATA.fullmatch(_name_of(node)) or isinstance(node, _SCOPES | _BRANCHES)):
        for child in ast.iter_child_nodes(node):
            yield from _values_read(child)


def _summed(node: ast.AST) -> ast.Name | None:
    """Return the variable of a statement such as `a += b`, `a = 0.9 * a + b` or `a.add_(b)`."""
    match node:
        case ast.AugAssign(ast.Name() as target, ast.Add() | ast.Sub()):
            return target
        case ast.AugAssign(ast.Name() as target, ast.Mult(), ast.Constant() | ast.Name() | ast.Attribute()):
            return target
        case ast.Assign([ast.Name() as target], ast.BinOp(op=ast.Add() | ast.Sub()) as value):
            return target if any(one.id == target.id for one in _values_read(value)) else None
        case ast.Expr(ast.Call(ast.Attribute(ast.Name() as target, "add_" | "sub_" | "lerp_"))):
            return target
    return None


def _read_loop(loop: ast.For) -> _Loop:
    nodes = [*ast.walk(loop)]
    stores = {one for one in nodes if isinstance(one, ast.Name) and isinstance(one.ctx, ast.Store)}
    assigned = {one.id for one in stores}
    fresh = {one.id for one in stores.difference(map(_summed, nodes))}
    # A counter of the parts may choose what an earlier loop has kept for each of them.
    indices = {name for one in nodes if isinstance(one, ast.Subscript) for name in _names(one.slice)}
    # A rare event, such as a skipped batch, must not stop a job whenever it happens in a watched step.
    sums = (_summed(one) for one in _always_run(loop.body, assigned | {_GUARD}))
    return _Loop(
        assigned,
        {one.id: one.lineno for one in sums if one and one.id not in fresh | indices},
        {one.id: one.lineno for line in loop.body for one in _values_read(line) if one.id not in assigned},
        not any(
            isinstance(one, ast.AugAssign) or _summed(one) or _name_of(one) in ("append", "extend", "update")
            for one in _always_run(loop.body, {_GUARD})
        ),
    )


@cache
def _loops_in(source: str) -> dict[int, _Loop]:
    """Return the loops over the parts in a file, by each line of their heads."""
    nodes = ast.walk(parse_source(source))
    loops = (one for one in nodes if isinstance(one, ast.For) and "parts" in _names(one.iter))
    return {line: _read_loop(one) for one in loops for line in range(one.lineno, one.iter.lineno + 1)}


def _read(frame: FrameType, names: Set[str]) -> dict[str, object]:
    """Return the values of those variables that exist."""
    if not names:
        return {}
    own = frame.f_locals
    found = {name: scope[name] for scope in (frame.f_globals, own) for name in names if name in scope}
    # Before Python 3.13, a function keeps this copy of its variables, and so would keep a part's tensors.
    if type(own) is dict and frame.f_code.co_flags & CO_OPTIMIZED and sys.getrefcount(own) == 3:
        own.clear()  # The script has not kept it as a result of `locals()`.
    return found


def _marks(frame: FrameType, names: Set[str]) -> dict[str, _Mark]:
    """Mark each variable that holds a tensor or a number. A write through `.data` changes no version."""
    return {
        name: (id(value), sums_of(Stacks([value]))[id(value)])
        if isinstance(value, torch.Tensor)
        else (repr(value), None)
        for name, value in _read(frame, names).items()
        if isinstance(value, torch.Tensor | Number)
    }


def _writes(frame: FrameType, names: Set[str]) -> dict[str, int]:
    """Count the writes to each tensor, which show a write of equal values too."""
    found = _read(frame, names).items()
    return {name: version_of(value) for name, value in found if isinstance(value, torch.Tensor)}


class Variables:
    """Watches the script's variables in its loops over one draw's parts, and keeps no reference to them."""

    def __init__(self, planned: PlannedBatch) -> None:
        self._planned = planned
        self._left: dict[str, _Mark] = {}
        """Each tensor that a loop has left in a variable, if its parts had different ones there."""

    def watch(self, parts: Iterable[tuple[LoadedPart, T]]) -> Iterator[T]:
        """Yield the batches to the script's loop, which is the caller, and check what each part has done."""
        frame = cast(FrameType, currentframe())
        while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in ("ftkit", "torch"):
            frame = frame.f_back
        path = frame.f_code.co_filename
        loops = _loops_in("".join(linecache.getlines(path)))
        loop = loops.get(frame.f_lineno, _Loop(set(), {}, {}, is_guarded=False))
        outputs = loop.assigned & {name for one in loops.values() for name in one.inputs}
        carried = self._left.keys() & loop.inputs.keys()
        contents: defaultdict[str, set[object]] = defaultdict(set)
        after: dict[str, _Mark] = {}
        for part, batch in parts:
            earlier, writes = after, _writes(frame, carried)
            before = _marks(frame, loop.sums.keys())
            yield batch
            if part.is_trial:
                self._planned.end_trial(is_guarded=loop.is_guarded)
            after = _marks(frame, loop.sums.keys())
            for name in sorted(before.keys() & after.keys()):
                # ftkit may undo a write to a tensor, as in `state`. The start of the next part shows that.
                is_kept = after[name][0] != before[name][0] or earlier.get(name) == before[name]
                if is_kept and after[name] != before[name]:
                    self._planned.note_own_sum(_ADDS_UP % (name, path, loop.sums[name]))
            for name, found in _marks(frame, outputs | carried).items():
                if name in outputs:
                    contents[name].add(found[1])
                elif found == self._left[name] and writes.get(name) == _writes(frame, {name}).get(name):
                    self._planned.object_to(_CARRIES % (name, path, loop.inputs[name]))
        # A tensor that is equal for all parts, such as a GAN's labels, serves them all.
        self._left |= _marks(frame, {name for name, sums in contents.items() if len(sums) > 1})
