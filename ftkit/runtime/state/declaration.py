"""Turn the `config` that a script declares as its experiment into one hash for each key.

Nested keys are joined with dots, as in `optimizer.lr` or `callbacks.0.patience`. Two values get the same hash
if they say the same: the order of a mapping, the kind of a sequence and the class of a path do not count.
"""

from __future__ import annotations

import argparse
import dataclasses
import datetime
import enum
import inspect
import math
import numbers
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from decimal import Decimal
from types import SimpleNamespace
from uuid import UUID

import numpy as np
import torch

from ftkit.config.secrecy import is_credential, stored_hash, without_renewable
from ftkit.core.declaration import CLASS, Declaration, is_excluded
from ftkit.core.experiment import SPECIAL, short_hash
from ftkit.errors import ConfigError

_MOST_KEYS = 2000
"""The limit for the number of keys, which keeps a replica's entry below the size that etcd accepts."""
_LONGEST = 1 << 22
"""The limit for the characters or items of one value, each of which is searched for secrets."""
_SHORT = 5
"""The length up to which no hash could protect a value, so that `key_dim=64` need not wait for a slow one."""
_SPECIAL_TOKEN = re.compile(r"<\|[\w .-]{1,40}\|>|</?[a-z_]{1,24}\d{0,4}>|\[[A-Z_]{2,12}\]")
"""The usual forms of a tokenizer's special tokens. A config may have dozens, too many for the slow hash."""
_PRINTED = (bytes, range, Decimal, UUID, torch.dtype, torch.device, np.dtype, numbers.Complex)
_TIMES = (datetime.date, datetime.time, datetime.timedelta)
"""These kinds, and those in `_PRINTED`, have a text that says everything about their value."""
_LEAVE_OUT = "Name it in config_exclude_keys if it does not decide what is trained"


def declare(config: object, exclude_keys: Iterable[str]) -> Declaration | None:
    """Return the declaration for the arguments of `Manager`, or None if the script makes none.

    Raises:
        ConfigError: `config` or one of its values is of a kind that two processes cannot compare.
    """
    excluded = (exclude_keys,) if isinstance(exclude_keys, str) else tuple(exclude_keys)
    if not all(isinstance(key, str) and key for key in excluded):
        raise ConfigError('config_exclude_keys must be names, such as ["run_name", "logging.dir"]')
    if config is None and excluded:
        raise ConfigError("config_exclude_keys has no effect without config")
    if config is None:
        return None
    if (entries := _as_mapping(config)) is None:
        raise ConfigError(
            "config must be a mapping, a dataclass, an argparse.Namespace or Hydra's configuration, not "
            f"{type(config).__name__}; convert it to a dict"
        )
    found: dict[str, list[object]] = {}  # A key with a dot can have the same name as a nested one.
    attributes: list[str] = []
    for key, value in _leaves(entries, "", excluded, attributes):
        found.setdefault(key, []).append(value)
    if len(found) > _MOST_KEYS:
        raise ConfigError(
            f"config has {len(found)} keys, but the limit is {_MOST_KEYS}; name its largest parts in "
            "config_exclude_keys, or replace them with a hash"
        )
    hashes = {key: _hash(key, values) for key, values in sorted(found.items())}
    return Declaration(hashes, excluded, tuple(sorted(attributes)))


class _Attribute(str):
    """The name of a public attribute of a dataclass that is none of its fields."""


def _as_mapping(value: object) -> Mapping[object, object] | None:
    if isinstance(value, Mapping):
        return value
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        fields = {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
        own = getattr(value, "__dict__", {})
        others = [(_Attribute(key), own[key]) for key in own if key not in fields and key[0] != "_"]
        # Two options may differ only in their class.
        return dict([*fields.items(), *others, (CLASS, type(value).__name__)])
    return dict(vars(value).items()) if isinstance(value, argparse.Namespace | SimpleNamespace) else None


def _leaves(
    entries: Mapping[object, object], prefix: str, excluded: Sequence[str], attributes: list[str]
) -> Iterator[tuple[str, object]]:
    """Yield the name and the plain value of each key. An excluded key is not read, so it is not resolved.

    The names of the attributes that are no fields are added to `attributes`.
    """
    for key in entries:
        name = prefix + without_renewable(str(key))
        if is_excluded(name, excluded) or is_credential(name):
            continue
        attributes += [name] * isinstance(key, _Attribute)
        try:
            value = entries.get(key, "???")  # Hydra gives the default for a key that still lacks its value.
            _check_length(value)
            inner = dict[object, object](enumerate(_items(value))) if _has_keys(value) else _as_mapping(value)
            if inner:
                yield from _leaves(inner, f"{name}.", excluded, attributes)
            else:  # An empty mapping may select an option by its name alone.
                yield name, _plain(value) if inner is None else {}
        except Exception as error:  # The message of another library's error may quote a secret.
            if isinstance(key, _Attribute):  # It holds an object that the class has built, such as a logger.
                continue
            if isinstance(error, ConfigError):
                raise
            why = error if isinstance(error, _Incomparable) else f"reading it raises {type(error).__name__}"
            raise ConfigError(f"the key {name} of config cannot be compared: {why}. {_LEAVE_OUT}") from None


def _check_length(value: object) -> None:
    length = len(value) if isinstance(value, Sequence | Set) and not isinstance(value, range) else 0
    if max(length, math.prod(value.shape) if isinstance(value, np.ndarray | torch.Tensor) else 0) > _LONGEST:
        raise _Incomparable(f"it has more than {_LONGEST:,} characters or items")


def _items(value: object) -> list[object]:
    """Return the items of a list or a tuple, and none for any other value."""
    return [*value] if isinstance(value, Sequence) and not isinstance(value, str | bytes | range) else []


def _has_keys(value: object) -> bool:
    """Return whether a value is a list that contains a mapping, at any depth."""
    return any(_as_mapping(item) is not None or _has_keys(item) for item in _items(value))


def _plain(value: object) -> object:
    """Return a value whose `repr` is complete, and is the same in each process."""
    _check_length(value)
    if isinstance(value, enum.Enum):
        return _plain(value.value) if isinstance(value, str | int) else value.name
    if isinstance(value, np.ndarray | np.generic | torch.Tensor):
        return _plain(value.tolist())
    if isinstance(value, str | os.PathLike):
        return without_renewable(str.__str__(os.fsdecode(value)))
    if isinstance(value, float):
        return int(value) if value.is_integer() else float(value)
    if value is None or isinstance(value, int):
        return value
    if isinstance(value, _PRINTED + _TIMES):
        return str(value)
    if isinstance(value, Set):
        return sorted(map(_plain, value), key=repr)
    if isinstance(value, Sequence):
        return [*map(_plain, value)]
    is_named = inspect.isclass(value) or inspect.isfunction(value) or inspect.isbuiltin(value)
    if is_named and "<" not in (name := getattr(value, "__qualname__", "<")):  # A lambda's name says nothing.
        return f"{value.__module__}.{name}"
    raise _Incomparable(f"it holds a {type(value).__name__}, and not a plain value")


class _Incomparable(Exception):
    """A value has no form that is the same in each process."""


def _hash(key: str, values: list[object]) -> str:
    value = values[0] if len(values) == 1 else sorted(values, key=repr)
    if len(repr(value)) <= _SHORT:
        return short_hash(value)
    if key.endswith("_token") and isinstance(value, str) and _SPECIAL_TOKEN.fullmatch(value):
        return SPECIAL + value
    return stored_hash(key, value)
