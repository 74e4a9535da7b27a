"""Convert a state to a JSON skeleton plus a list of tensors, and back, without pickle.

The skeleton is the state's nested structure, with placeholders for the tensors. This module defines which
types a state may contain and how each type is encoded. It knows nothing about memory layout or sockets.

None, booleans, strings, finite floats and 64-bit integers are encoded as the corresponding JSON values. A
dict with string keys becomes a JSON object. Every other value becomes a JSON array `[tag, ...]`, in which the
tag names the type. The order of a dict is preserved, but the order of a set is not.
"""

from __future__ import annotations

import base64
import math
import struct
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

import msgspec
import numpy as np
import torch

from transport.errors import MalformedState, UnsupportedState
from transport.state import composite
from transport.state.dtypes import DTYPES, NAMES
from transport.state.subclasses import recipe_of
from transport.state.tensors import DistSpec, is_ordinary, local_tensor

MAX_DEPTH: Final = 128
"""The maximum nesting depth of containers. The limit also catches a container that contains itself."""

INLINE_BYTES: Final = 1024
"""The maximum size of a bytes object that is embedded in the JSON. Larger ones are sent as tensors."""

DICTS: Final = {"d": 1, "od": 2, "dd": 2, "c": 1}
"""Maps the type tag of each kind of dict to the list index of its first key.

These dicts are encoded as JSON lists, such as `["d", key, value, ...]`. Some kinds have an extra field
between the tag and the first key.
"""
LISTS: Final = {"l": 1, "t": 1, "q": 2}

_FACTORIES: Final[dict[str, Callable[[], object]]] = {
    f.__name__: f for f in (int, float, str, bool, list, dict, set, tuple, bytes)
}
_NUMPY_KINDS: Final = "biufcSUmM"


class Leaf(msgspec.Struct, frozen=True, gc=False):
    """One tensor that was found in a nested state.

    `path` says where it was found, such as `model/weight`. For a DTensor, `tensor` is the local shard and
    `dist` describes the sharding.
    """

    path: str
    tensor: torch.Tensor
    dist: DistSpec | None = None


def flatten(state: object) -> tuple[Any, list[Leaf]]:
    """Split a state into its JSON-compatible nested structure (the skeleton) and a list of its tensors.

    In the skeleton, `["T", i]` stands for tensor `i` of the list. If a value cannot be encoded, raise
    `UnsupportedState` (a TypeError) with the value's path.
    """
    encoder = _Encoder()
    return encoder.encode(state, "", 0), encoder.leaves


def unflatten(tree: object, leaves: Sequence[object]) -> object:
    """Rebuild a state from the two results of `flatten`.

    `tree` is the nested structure, with placeholders for the tensors. Each placeholder `["T", i]` is replaced
    with `leaves[i]`.
    """
    try:
        return _Decoder(leaves).decode(tree, 0)
    except MalformedState:
        raise
    except (TypeError, ValueError, KeyError, IndexError, OverflowError, RuntimeError, struct.error) as error:
        raise MalformedState(f"the encoded structure of the state is malformed: {error}") from error


def children(node: Any) -> dict[Any, Any]:
    """Return the items of a JSON-encoded dict or list, as a dict keyed by key or index.

    The items stay encoded. The result is empty for any other value.
    """
    if isinstance(node, dict):
        return node
    tag = node[0] if isinstance(node, list) else None
    if tag in DICTS:
        pairs = node[DICTS[tag] :]
        keys = (key if isinstance(key, (str, int)) else unflatten(key, ()) for key in pairs[::2])
        return dict(zip(keys, pairs[1::2], strict=True))
    return dict(enumerate(node[LISTS[tag] :])) if tag in LISTS else {}


def numpy_dtype(name: object) -> np.dtype[Any]:
    """Return the numpy dtype with this name; raise `MalformedState` if it cannot be sent as raw bytes."""
    if not isinstance(name, str) or len(name) > 64:
        raise MalformedState("a numpy value in the encoded state has an invalid dtype name")
    dtype = np.dtype(name)
    if dtype.kind not in _NUMPY_KINDS or dtype.hasobject or dtype.subdtype is not None:
        raise MalformedState(f"numpy dtype {name!r} is not supported")
    return dtype


def bytes_of_array(array: np.ndarray[Any, Any]) -> torch.Tensor:
    """Return an array's memory as a flat uint8 tensor, which shares the memory if possible."""
    flat = np.ascontiguousarray(array).reshape(-1).view(np.uint8) if array.size else np.empty(0, np.uint8)
    if not flat.flags.writeable:
        flat = flat.copy()
    return torch.from_numpy(flat)


def join_path(path: str, key: object) -> str:
    """Append a dict key or list index to a path within the state.

    For example, `"model"` and `"weight"` give `"model/weight"`.
    """
    text = key if isinstance(key, str) else repr(key)
    return f"{path}/{text}" if path else text


class _Encoder:
    def __init__(self) -> None:
        self.leaves: list[Leaf] = []
        self._names: set[str] = {"__metadata__", ""}
        self._inline = 0  # Positive inside a dict key or a set, where tensors are not allowed.

    def encode(self, value: object, path: str, depth: int) -> Any:
        kind = type(value)
        plain = _SCALARS.get(kind)
        if plain is not None:
            return plain(value)
        if depth >= MAX_DEPTH:
            raise UnsupportedState(
                path, f"the value is nested deeper than {MAX_DEPTH} levels, or contains itself"
            )
        container = _CONTAINERS.get(kind)
        if container is not None:
            return container(self, value, path, depth + 1)
        if isinstance(value, torch.Tensor):  # This test is slow for other values.
            return self._tensor(value, path)
        return self._other(value, path)

    # Tensors and other values with memory

    def _add(self, path: str, tensor: torch.Tensor, dist: DistSpec | None = None) -> int:
        if self._inline:
            raise UnsupportedState(path, "a tensor or array cannot be a dict key or the member of a set")
        name = path
        n = 1
        while name in self._names:
            n += 1
            name = f"{path}~{n}"
        self._names.add(name)
        self.leaves.append(Leaf(name, tensor, dist))
        return len(self.leaves) - 1

    def _tensor(self, value: torch.Tensor, path: str) -> list[Any]:
        if is_ordinary(value) and value.dtype in NAMES:
            return ["T", self._add(path, value.detach())]
        kind = composite.kind_of(value)
        if kind is not None:
            details, parts = composite.take_apart(value, kind, path)
            nodes = {name: self._tensor(part, join_path(path, name)) for name, part in parts.items()}
            node = [composite.TAG, kind, details, nodes]
            if kind == composite.SUBCLASS:
                recipe = recipe_of(value)
                composite.first_leaf(node).append(recipe and self.encode(tuple(recipe), path, 0))
            return node
        tensor, dist = local_tensor(value, path)
        if tensor.dtype not in NAMES:
            raise UnsupportedState(path, f"tensors of dtype {tensor.dtype} are not supported")
        return ["T", self._add(path, tensor, dist)]

    def _other(self, value: object, path: str) -> list[Any]:
        if isinstance(value, np.generic) or type(value) is np.ndarray:
            if value.dtype.kind not in _NUMPY_KINDS:
                raise UnsupportedState(path, f"numpy values of dtype {value.dtype} are not supported")
            if isinstance(value, np.generic):
                return ["ns", value.dtype.str, value.tobytes().hex()]
            return ["n", self._add(path, bytes_of_array(value)), value.dtype.str, list(value.shape)]
        if isinstance(value, (bytes, bytearray)) and type(value) in (bytes, bytearray):
            return self._bytes(value, path)
        if isinstance(value, torch.dtype) and value in NAMES:
            return ["dtype", NAMES[value]]
        if isinstance(value, torch.device):
            return ["device", str(value)]
        if isinstance(value, (range, slice)):
            bounds = (value.start, value.stop, value.step)
            return [type(value).__name__, *(self.encode(bound, path, 0) for bound in bounds)]
        what = "functions and other callables" if callable(value) else "values"
        raise UnsupportedState(
            path,
            f"{what} of type {type(value).__module__}.{type(value).__qualname__} cannot be encoded; "
            "use tensors, numbers, strings, lists or dicts instead",
        )

    def _bytes(self, value: bytes | bytearray, path: str) -> list[Any]:
        tag = "b" if type(value) is bytes else "ba"
        if self._inline or len(value) <= INLINE_BYTES:
            return [tag, base64.b64encode(value).decode("ascii")]
        # Copy the bytes: torch refuses read-only memory, and a bytearray must remain resizable.
        memory = torch.from_numpy(np.frombuffer(bytearray(value), np.uint8))
        return [tag.upper(), self._add(path, memory)]

    # Containers

    def dict_(self, value: dict[Any, Any], path: str, depth: int) -> Any:
        if set(map(type, value)) <= {str} and _is_utf8("".join(value)):
            return {key: self.encode(item, join_path(path, key), depth) for key, item in value.items()}
        return ["d", *self.pairs(value, path, depth)]

    def ordered_dict(self, value: OrderedDict[Any, Any], path: str, depth: int) -> Any:
        # Module.state_dict() stores the version of each submodule in an attribute of its result.
        metadata = self.encode(getattr(value, "_metadata", None), join_path(path, "_metadata"), depth)
        return ["od", metadata, *self.pairs(value, path, depth)]

    def default_dict(self, value: defaultdict[Any, Any], path: str, depth: int) -> Any:
        factory = value.default_factory
        name = None if factory is None else getattr(factory, "__name__", "")
        if name is not None and _FACTORIES.get(name) is not factory:
            raise UnsupportedState(
                path, f"a defaultdict with the factory {factory!r} cannot be encoded; use a plain dict"
            )
        return ["dd", name, *self.pairs(value, path, depth)]

    def pairs(self, value: dict[Any, Any], path: str, depth: int) -> list[Any]:
        """Encode a dict as a flat list of alternating keys and values.

        Nested `[key, value]` pairs are avoided because they could be mistaken for `[tag, ...]` arrays.
        """
        found: list[Any] = []
        for key, item in value.items():
            found += self._key(key, path, depth), self.encode(item, join_path(path, key), depth)
        return found

    def _key(self, key: object, path: str, depth: int) -> Any:
        if (plain := _SCALARS.get(type(key))) is not None:
            return plain(key)
        self._inline += 1
        try:
            return self.encode(key, f"{path} (a key of type {type(key).__name__})", depth)
        finally:
            self._inline -= 1

    def items(self, value: Iterable[Any], path: str, depth: int) -> list[Any]:
        return [self.encode(item, join_path(path, i), depth) for i, item in enumerate(value)]

    def members(self, value: Iterable[Any], path: str, depth: int) -> list[Any]:
        self._inline += 1
        try:
            return sorted((self.encode(v, join_path(path, v), depth) for v in value), key=msgspec.json.encode)
        finally:
            self._inline -= 1


_CONTAINERS: Final[dict[type, Callable[[_Encoder, Any, str, int], Any]]] = {
    dict: _Encoder.dict_,
    OrderedDict: _Encoder.ordered_dict,
    defaultdict: _Encoder.default_dict,
    Counter: lambda e, value, path, depth: ["c", *e.pairs(value, path, depth)],
    list: lambda e, value, path, depth: ["l", *e.items(value, path, depth)],
    tuple: lambda e, value, path, depth: ["t", *e.items(value, path, depth)],
    torch.Size: lambda e, value, path, depth: ["size", *map(int, value)],
    deque: lambda e, value, path, depth: ["q", value.maxlen, *e.items(value, path, depth)],
    set: lambda e, value, path, depth: ["s", *e.members(value, path, depth)],
    frozenset: lambda e, value, path, depth: ["fs", *e.members(value, path, depth)],
}


def _is_utf8(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


_SCALARS: Final[dict[type, Callable[[Any], Any]]] = {
    type(None): lambda value: value,
    bool: lambda value: value,
    str: lambda text: text if _is_utf8(text) else ["u", text.encode("utf-8", "surrogatepass").hex()],
    int: lambda number: number if -(2**63) <= number < 2**63 else ["i", hex(number)],
    # The bit pattern of a NaN is preserved too.
    float: lambda number: number if math.isfinite(number) else ["f", struct.pack(">d", number).hex()],
    complex: lambda number: ["x", struct.pack(">dd", number.real, number.imag).hex()],
}


class _Decoder:
    def __init__(self, leaves: Sequence[object]) -> None:
        self._leaves = leaves

    def decode(self, node: Any, depth: int) -> Any:
        if depth > MAX_DEPTH:
            raise MalformedState(f"the encoded state is nested deeper than {MAX_DEPTH} levels")
        if isinstance(node, dict):
            return {key: self.decode(value, depth + 1) for key, value in node.items()}
        if not isinstance(node, list):
            return node
        if not node or not isinstance(node[0], str):
            raise MalformedState("the encoded state contains a JSON array without a type tag")
        tag = node[0]
        args = node[1:]
        if tag in LEAF_TAGS:
            return self._leaves[args[0]]
        plain = _PLAIN.get(tag)
        if plain is not None:
            return plain(*args)
        nested = _NESTED.get(tag)
        if nested is None:
            raise MalformedState(f"the encoded state contains the unknown type tag {tag!r}")
        return nested(self, args, depth + 1)

    def items(self, args: list[Any], depth: int) -> list[Any]:
        return [self.decode(arg, depth) for arg in args]

    def pairs(self, args: list[Any], depth: int) -> list[tuple[Any, Any]]:
        items = self.items(args, depth)
        return list(zip(items[::2], items[1::2], strict=True))

    def ordered_dict(self, args: list[Any], depth: int) -> OrderedDict[Any, Any]:
        result = OrderedDict(self.pairs(args[1:], depth))
        metadata = self.decode(args[0], depth)
        if metadata is not None:
            result._metadata = metadata  # type: ignore[attr-defined]
        return result

    def default_dict(self, args: list[Any], depth: int) -> defaultdict[Any, Any]:
        factory = None if args[0] is None else _FACTORIES[args[0]]
        return defaultdict(factory, self.pairs(args[1:], depth))


def _numpy_scalar(name: object, data: str) -> Any:
    dtype = numpy_dtype(name)
    raw = bytes.fromhex(data)
    if len(raw) != dtype.itemsize:
        raise MalformedState(f"an encoded numpy scalar has {len(raw)} bytes, the wrong size for dtype {name}")
    return np.frombuffer(raw, dtype)[0] if raw else np.zeros((), dtype)[()]


LEAF_TAGS: Final = frozenset(("T", "n", "B", "BA"))
"""The JSON type tags of values whose data is sent separately, as a tensor.

These values are tensors, numpy arrays, and large `bytes` or `bytearray` objects.
"""
_PLAIN: Final[dict[str, Callable[..., Any]]] = {
    "u": lambda data: bytes.fromhex(data).decode("utf-8", "surrogatepass"),
    "i": lambda data: int(data, 16),
    "f": lambda data: struct.unpack(">d", bytes.fromhex(data))[0],
    "x": lambda data: complex(*struct.unpack(">dd", bytes.fromhex(data))),
    "b": lambda data: base64.b64decode(data, validate=True),
    "ba": lambda data: bytearray(base64.b64decode(data, validate=True)),
    "ns": _numpy_scalar,
    "dtype": lambda name: DTYPES[name],
    "device": lambda name: torch.device(name),
    "size": lambda *dims: torch.Size(dims),
}
_NESTED: Final[dict[str, Callable[[_Decoder, list[Any], int], Any]]] = {
    "d": lambda d, args, depth: dict(d.pairs(args, depth)),
    composite.TAG: lambda d, args, depth: composite.put_together(args[0], args[1], d.decode(args[2], depth)),
    "od": _Decoder.ordered_dict,
    "dd": _Decoder.default_dict,
    "c": lambda d, args, depth: Counter(dict(d.pairs(args, depth))),
    "l": _Decoder.items,
    "t": lambda d, args, depth: tuple(d.items(args, depth)),
    "q": lambda d, args, depth: deque(d.items(args[1:], depth), args[0]),
    "s": lambda d, args, depth: set(d.items(args, depth)),
    "fs": lambda d, args, depth: frozenset(d.items(args, depth)),
    "range": lambda d, args, depth: range(*d.items(args, depth)),
    "slice": lambda d, args, depth: slice(*d.items(args, depth)),
}
