"""Find NaN and infinite values in a checkpoint, and decide whether they mean that training has failed.

Some states hold such values on purpose, for example in an attention mask or as the best loss so far. Each
checkpoint therefore records the values that it tolerates, and the next checkpoint is compared with them.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Any, Final

import numpy as np

from ftkit.checkpoint.manifest import ChunkIndex, Finiteness
from transport.state.tree import children, join_path

FINITE = 0
INFINITE = 1
NAN = 2
"""The worst kind of value in a tensor."""

_FLOAT32: Final = (4, 0x7F80 << 16)
_FLOAT64: Final = (8, 0x7FF0 << 48)
_INFINITY: Final = {
    "float16": (2, 0x7C00),
    "bfloat16": (2, 0x7F80),
    "float32": _FLOAT32,
    "float64": _FLOAT64,
    "complex64": _FLOAT32,
    "complex128": _FLOAT64,
}
"""Maps a dtype to the size of one real number in bytes, and to the bits of positive infinity."""

_SMALL_BYTES: Final = 2048
_SUSPECT: Final = re.compile(rb"[\x7c-\x7f\xfc-\xff]")

_STATISTICS: Final = re.compile(
    r"running_(mean|var)|(max_)?exp_avg(_sq(_row|_col)?)?|momentum_buffer|square_avg|(row|col)_var|variance"
)
"""The names of the moving averages of BatchNorm and of optimizers, which never recover from an infinity."""


def worst_value(data: memoryview, dtype: str) -> int:
    """Return `NAN`, `INFINITE` or `FINITE` for the bytes of a tensor."""
    if dtype not in _INFINITY:
        return FINITE
    size, infinity = _INFINITY[dtype]
    # An infinity or a NaN shows in its highest byte. For a small tensor, that test is faster than numpy.
    if len(data) <= _SMALL_BYTES and not _SUSPECT.search(data.tobytes()[size - 1 :: size]):
        return FINITE
    # As integers, floats of one sign sort by magnitude, and NaN comes after infinity. Unlike torch, numpy
    # finds the maxima on this thread alone, and it allocates nothing.
    positive = int(np.frombuffer(data, f"i{size}").max())
    negative = int(np.frombuffer(data, f"u{size}").max()) - (1 << 8 * size - 1)
    largest = max(positive, negative)
    return NAN if largest > infinity else INFINITE if largest == infinity else FINITE


def judge(indexes: Sequence[ChunkIndex], previous: Finiteness | None) -> Finiteness:
    """Decide whether the state in `indexes` is finite. `previous` is the record of the last checkpoint.

    In trainable parameters and optimizer state, NaN is always a failure, and so is an infinity that is new.
    In the rest of a model, only a new NaN is a failure. Known moving averages must always be finite. The
    script's other objects may hold any value.
    """
    found: dict[str, int] = {}
    for index in indexes:
        for name, worst in index.non_finite.items():
            found[name] = max(worst, found.get(name, FINITE))
    if not found:
        return Finiteness()
    learned = {name for index in indexes for name in index.learned}
    watched = tuple(path for index in indexes for path in _models_and_optimizers(index.state.tree, ""))

    def has_failed(name: str, worst: int) -> bool:
        if name.startswith(watched) and _STATISTICS.fullmatch(re.split("[./]", name)[-1]):
            return True
        is_new = previous is not None and worst > previous.tolerated.get(name, FINITE)
        if name in learned:
            return worst == NAN or is_new
        return worst == NAN and is_new and name.startswith(watched)

    failed = {name for name, worst in found.items() if has_failed(name, worst)}
    harmless = {name: worst for name, worst in found.items() if name not in failed}
    return Finiteness(tuple(sorted(failed)), previous.tolerated if failed and previous else harmless)


def _models_and_optimizers(node: Any, path: str) -> Iterator[str]:
    """Yield the path of each state dict of a model or an optimizer, with a slash at its end."""
    items = children(node)
    if any(key in ("param_groups", "weight") or str(key).endswith(".weight") for key in items):
        yield path and f"{path}/"
    else:
        for key, item in items.items():
            yield from _models_and_optimizers(item, join_path(path, key))


def describe(names: Sequence[str]) -> str:
    """Return a phrase that names the first of the tensors with NaN or infinite values."""
    more = f" and {len(names) - 1} more tensors" if len(names) > 1 else ""
    return f"NaN or infinite values in {names[0]}{more}"
