"""Search the script's objects for hidden state, which affects training although no `state_dict` carries it.

All such searches use this module, and each decides only what it looks for:

* `data/positions.py`: the streams and samplers of a loader;
* `data/counters.py` and `data/randomness.py`: what determines their order;
* `data/discovery/undo.py`: what a trial reading of the data may change, so that it can be undone;
* `preparation/attributes.py` and the adapters that use it: the attributes that hooks change.

A search is a guess, so `report` logs its findings, and a script can end it by declaring an object's state in
`Manager(state=...)`. A `state_dict` method alone declares nothing, because scripts often save only a part of
an object with it. The searches for a loader's order cannot be ended: a joiner needs the values with which the
epoch has begun, whereas a `state_dict` returns the current ones.

Checkpoints store the paths and the order of the findings, so neither may change.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from typing import Any

from torch import nn

logger = logging.getLogger(__name__)

Members = Callable[[str, Any], Iterable[tuple[str, Any]]]
"""A function from an object and its path to the objects in it that a search follows, with their paths."""

_NAMES_IN_LOG = 20
_reported: set[tuple[str, str]] = set()


def attributes_of(owner: object, *, with_class: bool = False) -> dict[str, Any]:
    """Return an object's attributes without running its properties. `with_class` adds those of its class."""
    scopes = (*reversed(type(owner).__mro__), owner) if with_class else (owner,)
    return {name: value for scope in scopes for name, value in [*getattr(scope, "__dict__", {}).items()]}


def walk(
    roots: Mapping[str, Any],
    members: Members = lambda path, holder: (),
    *,
    declared: Iterable[object] = (),
    limit: int | None = None,
) -> dict[str, Any]:
    """Return the roots and the objects that `members` leads to, by their first paths, nearest first.

    The objects in `declared` are neither returned nor searched. Modules are an exception, because their
    `state_dict` holds only tensors. At most `limit` objects are searched.
    """
    seen = {id(one) for one in declared if not isinstance(one, nn.Module)}
    found = [(path, root) for path, root in roots.items() if id(root) not in seen]
    seen.update(map(id, roots.values()))
    paths = set(roots)
    for holder in islice(found, limit):
        for path, value in members(*holder):
            if id(value) not in seen:
                seen.add(id(value))
                # Two keys of a dict, such as 1 and "1", can have the same text.
                unique = f"{path}#{len(found)}" if path in paths else path
                paths.add(unique)
                found.append((unique, value))
    if limit is not None and len(found) > limit:
        report(
            f"searched only the nearest {limit} objects of", (type(one).__name__ for one in roots.values())
        )
    return dict(found)


def report(what: str, paths: Iterable[str]) -> None:
    """Log the findings that this process has not logged before. `what` says what ftkit does with them."""
    if new := sorted(path for path in paths if (what, path) not in _reported):
        _reported.update((what, path) for path in new)
        more = f" and {len(new) - _NAMES_IN_LOG} more" if len(new) > _NAMES_IN_LOG else ""
        logger.info("undeclared state: ftkit %s %s%s", what, ", ".join(new[:_NAMES_IN_LOG]), more)
