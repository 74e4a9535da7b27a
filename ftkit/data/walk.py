"""Tell the search for hidden state how to reach all objects that a script's loader holds."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from types import MethodType, ModuleType
from typing import Any

from ftkit.runtime.state import hidden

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
        yield from hidden.attributes_of(holder).items()


def walk(roots: Mapping[str, Any], follow: Members = members) -> list[tuple[str, Any]]:
    """Return the roots and the objects that they reach, each once and with its path."""

    def held(path: str, holder: Any) -> Iterator[tuple[str, Any]]:
        with suppress(Exception):  # A proxy may raise anything when it is inspected.
            for name, value in follow(holder):
                if not isinstance(value, int | float | str | bytes | type | ModuleType):
                    yield f"{path}/{name}", value

    return [*hidden.walk(roots, held, limit=_OBJECTS).items()]
