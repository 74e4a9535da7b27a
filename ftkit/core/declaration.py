"""Compare what two scripts have declared as their experiments, with `Manager(config=...)`."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

CLASS = "__class__"
"""The key for the name of a dataclass. A mapping with the same keys lacks it, and is still equal."""
_CURE = (
    " (if what differs does not decide what is trained, declare the experiment with Manager(config=...), as "
    "docs/checkpoints.md shows)"
)


class Declaration(msgspec.Struct, frozen=True):
    """What a script has said about its experiment. It is stored in etcd and in checkpoints."""

    hashes: dict[str, str]
    """A hash of each key's value. The name of a nested key has dots, as in `optimizer.lr`."""
    excluded: tuple[str, ...] = ()
    attributes: tuple[str, ...] | None = None
    """The keys that a dataclass keeps outside its fields. It is None if ftkit 0.9 has left those out."""


def is_excluded(key: str, excluded: Sequence[str]) -> bool:
    """Return whether a key is one of `excluded`, or lies below one."""
    return any(f"{key}.".startswith(f"{name}.") for name in excluded)


def other_keys(ours: Declaration | None, theirs: Declaration | None) -> list[str]:
    """Name what differs. A key that either leaves out is not compared, so a script may exclude it later."""
    if ours is None or theirs is None:
        return ["that only one of them has a config, so that they cannot be compared"]
    keys = [key for key in ours.hashes | theirs.hashes if ours.hashes.get(key) != theirs.hashes.get(key)]
    keys = [key for key in keys if not key.endswith(CLASS) or (key in ours.hashes and key in theirs.hashes)]
    excluded = ours.excluded + theirs.excluded
    if ours.attributes is None or theirs.attributes is None:
        excluded += ours.attributes or theirs.attributes or ()
    return [f"the key {key}" for key in keys if not is_excluded(key, excluded)]


def cure(declared: Declaration | None) -> str:
    """Return the end of each refusal about a script that declares nothing."""
    return _CURE if declared is None else ""
