"""Find the random generators in the helpers of a stream, such as its transforms and its `collate_fn`."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from types import MethodType, ModuleType
from typing import Any

from ftkit.runtime.state.generators import RandomGenerator, find_generators, is_generator
from ftkit.runtime.state.hidden import attributes_of, walk

_ITEMS = 32
"""How many items of a container are searched. A longer one holds samples."""
_OBJECTS = 4096
"""How many objects are searched, nearest first. The order check notices a generator that is missed."""


def generators_of_helpers(parts: Mapping[str, Any]) -> dict[str, RandomGenerator]:
    """Return the generators by their paths, except the global ones and the parts' own attributes."""
    known = [one.generator for one in find_generators({}, lambda: None).values()]
    known += [one for part in parts.values() for one in attributes_of(part).values() if is_generator(one)]
    found = walk(parts, _helpers_in, declared=known, limit=_OBJECTS)
    return {path: RandomGenerator(value) for path, value in found.items() if is_generator(value)}


def _helpers_in(path: str, holder: Any) -> Iterator[tuple[str, object]]:
    with suppress(Exception):  # A proxy may raise anything when it is inspected.
        for name, value in _members(holder):
            if not isinstance(value, int | float | str | bytes | type | ModuleType):
                yield f"{path}/{name}", value


def _members(holder: Any) -> Iterator[tuple[object, object]]:
    if type(holder) in (list, tuple):  # A subclass may load its items on demand.
        yield from enumerate(holder[:_ITEMS])
    elif type(holder) in (dict, OrderedDict):
        yield from [*islice(holder.items(), _ITEMS)]
    elif isinstance(holder, partial):
        yield from enumerate((holder.func, holder.args, holder.keywords))
    elif isinstance(holder, MethodType):
        yield "self", holder.__self__
    elif not type(holder).__module__.startswith("ftkit."):
        yield from attributes_of(holder).items()
