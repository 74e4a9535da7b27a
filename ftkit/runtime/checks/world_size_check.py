"""Refuse a script that computes its learning rate or its batch from the size of one replica.

`WORLD_SIZE` and `dist.get_world_size()` count only this replica's ranks, and most uses of them are right. The
check reads the script's source, because the script usually computes these values before it has a manager. It
follows the size through assignments and arithmetic within one file, and recognizes the rest by names.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Callable, Iterator, Sequence

from ftkit.process.exit_code import is_own_file, script_line
from ftkit.runtime.checks.group_calls import syntax_of
from ftkit.runtime.feature import Feature
from ftkit.runtime.step.refusals import Refusals

_ONE_REPLICA = (
    "the line at %s:%d computes a learning rate or a batch from WORLD_SIZE or get_world_size(), which count "
    "only the ranks of one replica. Use manager.planned_world_size, or the framework's own world size. If "
    "one replica is meant, use manager.settings.group_world_size (docs/reference.md#refusals)"
)
_RATE = re.compile(r"(?i)(^|_)(lr|learning_rate)(_|$)|^(rate|SGD|Adam\w*|RMSprop|Muon)$")
_BATCH = re.compile(r"(?i)batch|accum|(^|_)bs$|^DataLoader$")
_NO_TRAINING_BATCH = re.compile(r"(?i)(^|_)(val|eval|test)|loss|time")
_COUNTS_REPLICAS = re.compile(r"planned_replicas|num_participants|data_parallel_size|NUM_REPLICA_GROUPS")
"""The names with which a script extends the size to the whole job."""
_KEEP_A_NUMBER = ("int", "float", "max", "min", "round", "ceil", "floor", "sqrt")
_FUNCTIONS = ("get_world_size", *_KEEP_A_NUMBER)


class WorldSizeCheck(Feature):
    """Reads the script once, before the first vote of a job with several replicas."""

    in_local_training = False  # An inner step is meant to cover one replica.

    def __init__(self, refusals: Refusals, callers: Callable[[], Sequence[str]]) -> None:
        """`callers` returns the files that have created the manager."""
        self._refusals = refusals
        self._callers = callers
        self._is_settled = False

    def note_request(self) -> None:
        """Record a read of `manager.planned_world_size`. A script that uses it may keep a branch for DDP."""
        self._is_settled = self._is_settled or bool(script_line(within=3))

    def on_vote(self) -> None:
        """Check the script, and the files that have created the manager."""
        if self._is_settled or self._refusals.follows_torchft or not self._refusals.has_several_replicas:
            return
        self._is_settled = True
        script = getattr(sys.modules["__main__"], "__file__", None) or ""
        for file in sorted({script, *self._callers()}):
            if is_own_file(file) and (line := misuse_in(syntax_of(file))):
                self._refusals.add(_ONE_REPLICA % (file, line))


def misuse_in(module: ast.Module) -> int:
    """Return the first line that sizes a rate or a batch by one replica, or 0 if there is none."""
    if any(_COUNTS_REPLICAS.search(_name(node)) for node in ast.walk(module)):
        return 0
    uses = [*_uses(module)]
    sizes: set[str] = set()
    while new := {name for name, value, keeps in uses if keeps and _has_size(value, sizes)} - sizes - {""}:
        sizes |= new
    return min((value.lineno for name, value, _ in uses if _is_misuse(name, value, sizes)), default=0)


def _uses(module: ast.Module) -> Iterator[tuple[str, ast.expr, bool]]:
    """Yield each assigned or passed value, with the name that receives it and whether that name keeps it."""
    for node in ast.walk(module):
        match node:
            case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
                yield from ((_name(one), value, True) for one, value in zip(targets, values, strict=False))
            case ast.Assign(targets=[target, *_], value=value) | ast.AnnAssign(target=target, value=value):
                if value is not None:
                    yield _name(target), value, True
            case ast.AugAssign(target=target, op=operator, value=value):
                yield _name(target), ast.copy_location(ast.BinOp(target, operator, value), node), True
            case ast.Call(func=function, args=arguments, keywords=keywords):
                yield from ((_name(function), value, False) for value in arguments[1:2])
                yield from ((keyword.arg or "", keyword.value, False) for keyword in keywords)


def _is_misuse(name: str, value: ast.expr, sizes: set[str]) -> bool:
    """A product with a batch's name does not count, because scripts often compute it only to print it."""
    if _RATE.search(name):
        return _has_size(value, sizes)
    divisors = (
        node.right
        for node in ast.walk(value)
        if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Div | ast.FloorDiv)
    )
    is_batch = _BATCH.search(name) and not _NO_TRAINING_BATCH.search(name)
    return bool(is_batch) and _has_size(value, sizes) and any(_has_size(one, sizes) for one in divisors)


def _has_size(value: ast.expr, sizes: set[str]) -> bool:
    """Return whether a number is computed from the replica's size, or from one of the variables `sizes`."""
    match value:
        case (
            ast.Subscript(slice=ast.Constant("WORLD_SIZE")) | ast.Call(args=[ast.Constant("WORLD_SIZE"), *_])
        ):
            return True
        case ast.Call(func=function, args=[], keywords=[]):
            return _name(function) == "get_world_size"
        case ast.Call(func=function, args=parts) if _name(function) in _KEEP_A_NUMBER:
            return any(_has_size(part, sizes) for part in parts)
        case ast.BinOp(left=first, right=second) | ast.IfExp(body=first, orelse=second):
            return _has_size(first, sizes) or _has_size(second, sizes)
        case ast.BoolOp(values=parts):
            return any(_has_size(part, sizes) for part in parts)
        case ast.Name() | ast.Attribute():
            return _name(value) in sizes
    return False


def _name(node: ast.AST) -> str:
    """Return the name of a variable or a key, or "". `args.lr` keeps its owner, as in `args_lr`."""
    match node:
        case ast.Name(id=name) | ast.Constant(value=str(name)) | ast.Subscript(slice=ast.Constant(str(name))):
            return name
        case ast.Attribute(value=owner, attr=name):
            return name if name[0].isupper() or name in _FUNCTIONS else f"{_name(owner)}_{name}"
    return ""
