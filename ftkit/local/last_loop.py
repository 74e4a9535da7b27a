"""Tell from a script's source whether it has left the last loop of its `with` block of local training.

A script that reads the global parameters there wants the final model, which needs one more round. The answer
is no if the source is not available, or if a loop or a call follows that may train.
"""

from __future__ import annotations

import ast
import builtins
import re
from types import CodeType, FrameType
from typing import NamedTuple

from ftkit.process.exit_code import stack
from ftkit.runtime.checks.group_calls import syntax_of

_LOOPS = ast.For | ast.While | ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp
_MAY_TRAIN = re.compile(r"sync|step|fit|train|run|loop|epoch")


class Block(NamedTuple):
    """The place of the script's `with` statement."""

    code: CodeType
    line: int

    @classmethod
    def of_caller(cls) -> Block:
        """Return the statement that is entering its context now."""
        frame = _callers()[0]
        return cls(frame.f_code, frame.f_lineno)

    def has_left_last_loop(self) -> bool:
        """Return whether the caller is in this block, and can make no further step in it."""
        for frame in _callers():
            tree = syntax_of(frame.f_code.co_filename)
            is_outermost = frame.f_code is self.code
            scope = _with_at(tree, self.line) if is_outermost else _function_of(tree, frame)
            if scope is None or _may_train_on(scope, frame.f_lineno):
                return False
            if is_outermost:
                return True
        return False


def _callers() -> list[FrameType]:
    packages = ((frame, frame.f_globals.get("__name__", "").partition(".")[0]) for frame in stack())
    return [frame for frame, package in packages if package not in ("ftkit", "contextlib")]


def _with_at(tree: ast.AST, line: int) -> ast.With | None:
    """Return the `with` statement whose head has this line."""
    found = (one for one in ast.walk(tree) if isinstance(one, ast.With))
    return next((one for one in found if one.lineno <= line < one.body[0].lineno), None)


def _function_of(tree: ast.AST, frame: FrameType) -> ast.FunctionDef | None:
    named = (one for one in ast.walk(tree) if isinstance(one, ast.FunctionDef))
    found = (one for one in named if one.name == frame.f_code.co_name)
    return next((one for one in found if one.lineno <= frame.f_lineno <= (one.end_lineno or 0)), None)


def _may_train_on(scope: ast.AST, line: int) -> bool:
    """Return whether a loop encloses this line, or whether the later code could make a step."""
    reading = _with_at(scope, line)
    end = (reading and reading.end_lineno) or line
    for node in ast.walk(scope):
        if isinstance(node, _LOOPS) and (node.lineno > end or node.lineno <= line <= (node.end_lineno or 0)):
            return True
        if isinstance(node, ast.Call) and node.lineno > end and not _is_harmless(node.func):
            return True
    return False


def _is_harmless(function: ast.expr) -> bool:
    if isinstance(function, ast.Attribute):
        return not _MAY_TRAIN.search(function.attr)
    return isinstance(function, ast.Name) and hasattr(builtins, function.id)
