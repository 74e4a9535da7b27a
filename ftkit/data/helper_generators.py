"""Find the random generators in the helpers of a stream, such as its transforms and its `collate_fn`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ftkit.data.walk import walk
from ftkit.runtime.state.generators import RandomGenerator, find_generators, is_generator
from ftkit.runtime.state.hidden import attributes_of


def generators_of_helpers(parts: Mapping[str, Any]) -> dict[str, RandomGenerator]:
    """Return the generators by their paths, except the global ones and the parts' own attributes."""
    known = [one.generator for one in find_generators({}, lambda: None).values()]
    known += [one for part in parts.values() for one in attributes_of(part).values() if is_generator(one)]
    return {path: RandomGenerator(one) for path, one in walk(parts) if is_generator(one) and one not in known}
