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

_ITEMS = 32
"""How many items of a container are searched. A longer one holds samples."""
_OBJECTS = 4096
"""How many objects are searched, nearest first. The order check notices a generator that is missed."""


def generators_of_helpers(parts: Mapping[str, Any]) -> dict[str, RandomGenerator]:
    """Return the generators by their paths, except the global ones and the parts' own attributes."""
    known = [one.generator for one in find_generators({}, lambda: None).values()]
    known += [value for part in parts.values() for value in vars(part).values() if is_generator(value)]
    seen = {id(one) for one in (*known, *parts.values())}
    found = [*parts.items()]
    for path, holder in islice(found, _OBJECTS):
        with suppress(Exception):  # A proxy may raise anything when it is inspected.
            for name, value in _members(holder):
                is_skipped = isinstance(value, int | float | str | bytes | type | ModuleType)
                if not is_skipped and id(value) not in seen:
                    seen.add(id(value))
                    found.append((f"{path}/{name}", value))
    return {path: RandomGenerator(value) for path, value in found if is_generator(value)}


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
        yield from [*getattr(holder, "__dict__", {}).items()]
