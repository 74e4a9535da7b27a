"""Search the objects that a script's loader holds, nearest first."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from types import MethodType, ModuleType
from typing import Any

Members = Callable[[Any], Iterable[tuple[object, Any]]]
"""A function that returns the names and values of those members of an object that a search follows."""

_ITEMS = 32
"""How many items of a container are searched. A longer one holds samples."""
_OBJECTS = 4096
"""How many objects are searched. The order check notices state that is missed."""


def members(holder: Any) -> Iterator[tuple[object, Any]]:
    """Yield the items of a container, the parts of a callable, or the attributes of any other object."""
    if type(holder) in (list, tuple):  # A subclass may load its items on demand.
        yield from enumerate(holder[:_ITEMS])
    elif type(holder) in (dict, OrderedDict):
        yield from [*islice(holder.items(), _ITEMS)]
    elif isinstance(holder, partial):
        yield from enumerate((holder.func, holder.args, holder.keywords))
    elif isinstance(holder, MethodType):
        yield "self", holder.__self__
    elif not type(holder).__module__.startswith("ftkit."):
        yield from [*getattr(holder, "__dict__", {}).items()]


def walk(roots: Mapping[str, Any], follow: Members = members) -> list[tuple[str, Any]]:
    """Return the roots and the objects that they reach, each once and with its path."""
    found = [*roots.items()]
    seen = {id(root) for root in roots.values()}
    for path, holder in islice(found, _OBJECTS):
        with suppress(Exception):  # A proxy may raise anything when it is inspected.
            for name, value in follow(holder):
                is_skipped = isinstance(value, int | float | str | bytes | type | ModuleType)
                if not is_skipped and id(value) not in seen:
                    seen.add(id(value))
                    found.append((f"{path}/{name}", value))
    return found
