"""Match the tensors of an incoming state with those of the local state `into`, which receives them.

This module decides which tensors are filled in place and which are allocated. It reports the first mismatch,
and writes nothing. The rules are:

* A tensor that exists on both sides must have the same shape and dtype.
* A tensor that only the source has is allocated. If it is a subclass, the class must be registered with
  `torch.serialization.add_safe_globals`, as for `torch.load`.
* A tensor that only `into` has is normally left out of the result. An example is optimizer state that the
  source has not created yet.
* Such an extra tensor is an error if its dict has string keys and the source's dict is not empty. That
  pattern suggests two different models.
* Values other than tensors are taken from the source.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, cast

import msgspec
import numpy as np
import torch
from torch.distributed.tensor import DTensor
from torch.nn.parameter import is_lazy

from transport.errors import MalformedState, StateMismatch
from transport.state import composite
from transport.state.boxes import Box
from transport.state.dtypes import DTYPES, NAMES
from transport.state.index import Index, tensors_by_path
from transport.state.manifest import Manifest, TensorEntry, shard_box
from transport.state.subclasses import Recipe, is_wrapper, recipe_of
from transport.state.tensors import DistSpec, dist_spec, is_ordinary, local_tensor, sharding_of
from transport.state.tree import (
    DICTS,
    LEAF_TAGS,
    LISTS,
    MAX_DEPTH,
    children,
    join_path,
    numpy_dtype,
    unflatten,
)


class Target(msgspec.Struct):
    """Where one incoming tensor goes.

    If the local state already has the tensor, the data is written into it. Otherwise a new tensor is
    allocated.
    """

    memory: torch.Tensor | None = None
    """The memory of the local tensor that receives the data, or None if a new tensor must be allocated."""
    result: object = None
    """The object to put at this tensor's position in the state that is returned to the caller."""
    finish: Callable[[torch.Tensor], object] = msgspec.field(default=lambda tensor: tensor)
    """A function that turns a newly allocated and filled tensor into its final form.

    For example, a numpy array is sent as a tensor of bytes. This function then converts the bytes back to an
    array.
    """
    box: Box | None = None
    """The slice of the global tensor that `memory` holds. It is set only when resharding."""
    dist: DistSpec | None = None
    """The shape and placements of the DTensor to create, if the DTensor does not exist locally."""
    view: memoryview | None = None
    """The bytes of `memory`, if an `Index` has prepared them."""

    def value(self, filled: torch.Tensor) -> object:
        """Return the object for the caller's state, once the data has been written into `filled`."""
        return self.finish(filled) if self.memory is None else self.result


@dataclass(frozen=True)
class Examples:
    """A destination that allocates new tensors, and may create any tensor subclass that is imported."""

    tensors: Sequence[torch.Tensor]
    """The tensors that supply the meshes of new DTensors."""
    state: object = None
    """The local state. Only its subclass instances that cannot be created are filled in place."""


def _array(dtype: np.dtype[Any], shape: tuple[int, ...], tensor: torch.Tensor) -> object:
    return np.frombuffer(tensor.numpy(), dtype).reshape(shape) if tensor.numel() else np.empty(shape, dtype)


def _bytes(kind: type, tensor: torch.Tensor) -> object:
    return kind(tensor.numpy().tobytes())


def _distributed(dist: DistSpec, like: DTensor, tensor: torch.Tensor) -> object:
    where = (like.device_mesh, like.placements)
    shape = torch.Size(dist.shape)
    made = DTensor.from_local(tensor, *where, run_check=False, shape=shape, stride=dist.stride)
    if like.device_mesh.get_coordinate() is None:  # torch drops the data of a rank outside the mesh.
        with torch.no_grad():
            made.to_local().set_(tensor)  # type: ignore[call-overload]
    return made


_MISSING: Final = object()


def match(
    manifest: Manifest, into: object, *, boxes: bool = False, index: Index | None = None
) -> list[Target]:
    """Decide where to receive each tensor of the manifest; raise `StateMismatch` if `into` does not fit.

    If `boxes` is true, the local tensors may be sharded differently from the tensors in the manifest.
    Otherwise an `index` of `into` saves time.
    """
    matcher = _Matcher(manifest, boxes=boxes)
    if isinstance(into, Examples):
        matcher.instances = dict(tensors_by_path(into.state, ""))
        for tensor in (*matcher.instances.values(), *into.tensors):
            matcher.learn(tensor)
        matcher.creates_any = True
        into = None
    elif index is not None:
        matcher.look_up(index)
    try:
        matcher.walk(manifest.tree, into, "", 0)
    except (TypeError, ValueError, KeyError, IndexError, OverflowError) as error:
        raise MalformedState(f"the encoded structure of the state is malformed: {error}") from error
    matcher.make_missing()
    return matcher.targets


class _Matcher:
    def __init__(self, manifest: Manifest, *, boxes: bool) -> None:
        self._manifest = manifest
        self._boxes = boxes
        self.targets = [Target() for _ in manifest.tensors]
        self.instances: dict[str, torch.Tensor] = {}
        """The tensors of `Examples.state`, by their paths."""
        self.creates_any = False
        self._paths: set[str] | None = None
        """The paths that `walk` enters, or None for all."""
        self._dtensors: dict[tuple[object, ...], DTensor] = {}
        """Examples of the local state's DTensors, keyed by mesh shape and placements.

        If an incoming DTensor does not exist locally, it is created on the device mesh of the matching
        example.
        """
        self._counterparts: dict[tuple[object, ...], torch.Tensor] = {}
        """The local tensors that receive DTensors, keyed by the DTensor's shape and sharding at the source.

        If an incoming DTensor does not exist locally, it gets the sharding of the local tensor with its key.
        """

    def look_up(self, index: Index) -> None:
        """Take the targets that the index has, and leave the others to `walk`."""
        found, self._paths = index.look_up(self._manifest.tensors)
        for number, tensor in found.items():
            self.targets[number] = Target(tensor.memory, tensor.value, view=tensor.view)
            if (dist := tensor.kind[2]) is not None:
                self._dtensors[dist.mesh_shape, dist.placements] = cast(DTensor, tensor.value)

    def learn(self, value: torch.Tensor) -> DTensor | None:
        """Keep the DTensor that `value` is or wraps as an example, and return it."""
        if (like := sharding_of(value)) is not None:
            dist = dist_spec(like)
            self._dtensors[dist.mesh_shape, dist.placements] = like
        return like

    def walk(self, node: Any, value: object, path: str, depth: int) -> None:
        if depth > 2 * MAX_DEPTH:
            raise MalformedState("the encoded structure of the state is nested too deeply")
        if self._paths is not None and path not in self._paths:
            return
        tag = node[0] if isinstance(node, list) else None
        if tag == "T":
            self._tensor(node[1], value, path)
        elif tag == composite.TAG:
            self._composite(node, value, path, depth)
        elif tag in LEAF_TAGS:
            self._memory(node, value, path)
        elif isinstance(node, dict) or tag in DICTS:
            there = children(node)
            if not isinstance(value, Mapping):
                self._no_tensor("a dict", value, path)
                value = {}
            if not {*map(type, there), *map(type, value)} <= {str, int}:
                self._paths = None  # Other keys may be equal although they print differently.
            here = {key: item for key, item in value.items() if key in there or isinstance(key, str)}
            self._items(there, here, path, depth)
        elif tag in LISTS:
            if not isinstance(value, (list, tuple, deque)):
                self._no_tensor("a list", value, path)
                value = ()
            self._items(children(node), dict(enumerate(value)), path, depth)
        else:
            self._no_tensor(node, value, path)

    def _composite(self, node: list[Any], value: object, path: str, depth: int) -> None:
        """Plan to receive a tensor subclass into the local instance, or to create a new instance.

        Sparse and quantized tensors need no matching, because they are always newly allocated.
        """
        _, kind, details, nodes = node
        if kind != composite.SUBCLASS:
            return
        _, index, *recipes = composite.first_leaf(node)  # That tensor stands for all in the result.
        recipes = [one and Recipe(*cast(Any, unflatten(one, ()))) for one in recipes]
        if not isinstance(value, torch.Tensor) and recipes and all(map(self._may_create, recipes)):
            self._items(nodes, {}, path, depth)
            self.targets[index].finish = partial(composite.Unwrapped, recipes)
            return
        value = self.instances.get(path, value)
        own, parts = composite.take_apart(value, kind, path) if is_wrapper(value) else ({}, {})
        if (sharding := dict(details).get("sharding")) != own.get("sharding"):
            raise StateMismatch(
                path,
                "a tensor subclass cannot be resharded, so the destination needs an instance with the "
                f"source's sharding ({sharding or 'none'}), but has {own.get('sharding', 'none')}",
            )
        if not isinstance(value, torch.Tensor) or not parts:
            raise StateMismatch(
                path,
                f"the source has a {details['type']}, but the destination does not; "
                "create one in the destination before fetching",
            )
        if own != details or parts.keys() != nodes.keys():
            raise StateMismatch(path, f"the source has {details}, but the destination has {own}")
        recipe = recipe_of(value)
        contexts = [repr(one.context) for one in recipes if one]
        if recipe and contexts and repr(recipe.context) not in contexts:
            raise StateMismatch(path, f"the source has the attributes {contexts[-1]}, not {recipe.context}")
        self._items(nodes, dict(parts), path, depth)
        self.targets[index].result = composite.InPlace(value)

    def _may_create(self, recipe: Recipe | None) -> bool:
        kind = None if recipe is None else recipe.find_class()
        return kind is not None and (self.creates_any or kind in torch.serialization.get_safe_globals())

    def _items(self, there: dict[Any, Any], here: dict[Any, object], path: str, depth: int) -> None:
        for key, item in there.items():
            self.walk(item, here.get(key, _MISSING), join_path(path, key), depth + 1)
        for key, mine in here.items():
            if there and key not in there:
                for extra, _ in tensors_by_path(mine, join_path(path, key)):
                    raise StateMismatch(
                        extra,
                        "this tensor exists in the destination, but not at the source; "
                        "check that both processes use the same model",
                    )

    def _no_tensor(self, node: object, value: object, path: str) -> None:
        if node is None or value is _MISSING:
            return
        for extra, _ in tensors_by_path(value, path):
            raise StateMismatch(extra, f"the destination has a tensor, but the source has {_kind(node)}")

    def _tensor(self, index: int, value: object, path: str) -> None:
        entry = self._manifest.tensors[index]
        target = self.targets[index] = Target()  # The walk overrules the index.
        if (
            isinstance(value, torch.Tensor)
            and is_ordinary(value)
            and not self._boxes
            and (entry.dtype, entry.shape, entry.dist) == (NAMES.get(value.dtype), value.shape, None)
        ):
            target.memory = value.detach()
            target.result = value
            return
        if isinstance(value, torch.Tensor) and composite.kind_of(value) not in (None, composite.SUBCLASS):
            value = None  # a sparse or quantized tensor has no memory to receive a dense one into
        if isinstance(value, torch.Tensor) and not value.is_meta and not is_lazy(value):
            memory, dist = local_tensor(value, path)
            dtype = NAMES.get(memory.dtype, str(memory.dtype))
            theirs, ours = (entry.dtype, entry.shape, entry.dist), (dtype, tuple(memory.shape), dist)
            if self._boxes:
                same = (entry.dtype, _whole(*theirs[1:])) == (dtype, _whole(*ours[1:]))
                target.box = shard_box(path, *ours[1:])
            else:
                same = theirs == ours
            if not same:
                raise StateMismatch(
                    path, f"the source has {_text(*theirs)}, but the destination has {_text(*ours)}"
                )
            if memory.data_ptr() != value.data_ptr() and (value.is_neg() or value.is_conj()):
                target.finish = value.copy_  # a conjugate or negative view cannot be received in place
                return
            target.memory = memory
            target.result = value
            like = self.learn(value)
            if entry.dist is not None:
                self._counterparts[_sharding(entry.dist)] = value if like is None else like
        elif isinstance(value, (dict, list, tuple, np.ndarray)):
            raise StateMismatch(path, f"the source has a tensor, but the destination has {_kind(value)}")
        else:
            target.dist = entry.dist

    def _memory(self, node: list[Any], value: object, path: str) -> None:
        entry = self._manifest.tensors[node[1]]
        target = self.targets[node[1]]
        if isinstance(value, torch.Tensor):
            raise StateMismatch(path, "the destination has a tensor, but the source has an array or bytes")
        if entry.dtype != "uint8" or len(entry.shape) != 1 or entry.dist is not None or entry.device != "cpu":
            raise MalformedState(
                f"the manifest must describe the array or bytes object {entry.name!r} "
                "as a flat uint8 CPU tensor"
            )
        if node[0] != "n":
            target.finish = partial(_bytes, bytes if node[0] == "B" else bytearray)
            return
        dtype = numpy_dtype(node[2])
        shape = tuple(node[3])
        if any(type(n) is not int or n < 0 for n in shape):
            raise MalformedState(f"array {entry.name!r} has an impossible shape")
        count = math.prod(shape)
        if count * dtype.itemsize != entry.shape[0]:
            raise MalformedState(
                f"array {entry.name!r} has {entry.shape[0]} bytes, which does not match "
                f"its {count} elements of dtype {dtype}"
            )
        target.finish = partial(_array, dtype, shape)

    def make_missing(self) -> None:
        """Plan how to create the incoming DTensors that the local state lacks.

        Creating a DTensor requires a device mesh. The mesh is taken from a local DTensor with the same mesh
        shape and placements. Raise `StateMismatch` if there is no such DTensor.
        """
        for entry, target in zip(self._manifest.tensors, self.targets, strict=True):
            if target.dist is not None and self._boxes:
                self._make_resharded(entry, target, target.dist)
            elif target.dist is not None:
                like = self._dtensors.get((target.dist.mesh_shape, target.dist.placements))
                if like is None:
                    raise StateMismatch(
                        entry.name,
                        f"the source has a DTensor with placements {target.dist.placements} on a mesh of "
                        f"shape {target.dist.mesh_shape}. It cannot be created here, because no local "
                        "DTensor has that sharding; add it to the destination before fetching",
                    )
                target.finish = partial(_distributed, target.dist, like)

    def _make_resharded(self, entry: TensorEntry, target: Target, theirs: DistSpec) -> None:
        """Allocate an incoming DTensor that does not exist locally, when the two sides shard differently.

        If two tensors have the same shape and sharding at the source, they get the same sharding locally. For
        example, an optimizer's state gets the sharding of its parameter.
        """
        like = self._counterparts.get(_sharding(theirs))
        if like is None:
            raise StateMismatch(
                entry.name,
                "the source has a DTensor that this process lacks, and its local sharding "
                "cannot be inferred; create it here before fetching",
            )
        shard, ours = local_tensor(like, entry.name)
        target.memory = torch.empty(shard.shape, dtype=DTYPES[entry.dtype], device=shard.device)
        target.box, target.result = shard_box(entry.name, tuple(shard.shape), ours), target.memory
        if ours is not None and isinstance(like, DTensor):
            target.result = _distributed(ours, like, target.memory)


def _sharding(dist: DistSpec) -> tuple[object, ...]:
    return dist.shape, dist.mesh_shape, dist.placements


def _kind(node: object) -> str:
    if isinstance(node, str) and node in ("a dict", "a list"):
        return node
    if isinstance(node, list):
        return "a value that is not a tensor"
    return f"a value of type {type(node).__name__}"


def _whole(shape: tuple[int, ...], dist: DistSpec | None) -> tuple[int, ...]:
    return shape if dist is None else dist.shape


def _text(dtype: str, shape: tuple[int, ...], dist: DistSpec | None) -> str:
    text = f"{dtype}[{', '.join(map(str, shape))}]"
    if dist is not None:
        text += f" of a DTensor [{', '.join(map(str, dist.shape))}] {dist.placements} on {dist.mesh_shape}"
        text += f" at offset {dist.offset}"
    return text
