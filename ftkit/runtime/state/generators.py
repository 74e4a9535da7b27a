"""Find a rank's random number generators, and read and write their states as text."""

from __future__ import annotations

import base64
import inspect
import json
import random
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any, TypeAlias
from zlib import crc32

import msgspec
import numpy as np
import torch

AnyGenerator: TypeAlias = torch.Generator | random.Random | np.random.RandomState | np.random.Generator

_seed_numpy = np.random.seed
"""The port check replaces `np.random.seed` to follow the script's seeds, and must not see those of ftkit."""
_ENCODER = msgspec.json.Encoder(enc_hook=np.ndarray.tobytes)
_tuple_as_text = lru_cache(maxsize=8)(json.dumps)
"""The state of Python's generator is read several times for each change, and encoding it is slow."""


class RandomGenerator:
    """A generator of torch, Python or NumPy, with one interface for all of them."""

    def __init__(self, generator: Any) -> None:
        self.generator = generator

    def get(self) -> Any:
        """Return the generator's state. For a GPU's generator, this does not wait for the device."""
        generator = self.generator
        if isinstance(generator, torch.Generator):
            return generator.get_state()
        if isinstance(generator, random.Random):
            return generator.getstate()
        is_legacy = isinstance(generator, np.random.RandomState)
        return generator.get_state(legacy=False) if is_legacy else generator.bit_generator.state

    def set(self, state: Any) -> None:
        """Load a result of `get`."""
        generator = self.generator
        if isinstance(generator, random.Random):
            generator.setstate((state[0], tuple(state[1]), state[2]))
        elif isinstance(generator, np.random.Generator):
            generator.bit_generator.state = state
        else:
            generator.set_state(state)

    def hash(self, start: int) -> int:
        """Continue a CRC-32 with the generator's state. This is several times faster than `state_dict`."""
        state = self.get()
        data: Any = state.numpy() if torch.is_tensor(state) else _ENCODER.encode(state)
        return crc32(data, start)

    def state_dict(self) -> str:
        """Return the generator's state as text."""
        if torch.is_tensor(state := self.get()):
            return base64.b64encode(state.numpy().tobytes()).decode()
        if type(self.generator) is random.Random:
            return _tuple_as_text(state)
        return json.dumps(state, default=np.ndarray.tolist)

    def load_state_dict(self, state: str) -> None:
        """Load a result of `state_dict`."""
        if isinstance(self.generator, torch.Generator):
            self.set(torch.frombuffer(bytearray(base64.b64decode(state)), dtype=torch.uint8))
        else:
            self.set(json.loads(state))

    def seed(self, seed: int) -> None:
        """Begin a new stream. `seed` must fit into 32 bits."""
        generator = self.generator
        if isinstance(generator, torch.Generator):
            generator.manual_seed(seed)
        elif isinstance(generator, np.random.Generator):
            generator.bit_generator.state = type(generator.bit_generator)(seed).state
        elif generator is getattr(np.random.get_state, "__self__", None):
            _seed_numpy(seed)  # Unlike the method, this also works after `set_bit_generator`.
        else:
            generator.seed(seed)


def find_generators(
    savers: Mapping[str, Callable[[], object]], gpu: Callable[[], torch.device | None]
) -> dict[str, RandomGenerator]:
    """Return the global generators and those of the script's state, by names that are stable across runs.

    `savers` are the functions that save the parts of the state. `gpu` returns the model's GPU, if known.
    """
    found: dict[str, object] = {"torch": torch.default_generator}
    found["random"] = getattr(random.getstate, "__self__", None)
    found["numpy"] = getattr(np.random.get_state, "__self__", None)
    cuda: dict[str, object] = {}
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        device = gpu()
        cuda["cuda"] = torch.cuda.default_generators[device.index if device else torch.cuda.current_device()]
    for part, save in sorted(savers.items()):
        for name, value in _used_by(save):
            if is_generator(value) and all(value is not other for other in (found | cuda).values()):
                found[f"{part}.{name}"] = value
    # The GPU comes last, so that the others have the same places on a rank that does not use one.
    return {name: RandomGenerator(value) for name, value in (found | cuda).items() if is_generator(value)}


def is_generator(value: object) -> bool:
    """Return whether `value` is a generator whose state ftkit can save."""
    kind = type(value)  # `isinstance` runs Python code of torch, for each attribute of each object.
    return issubclass(kind, AnyGenerator) and not issubclass(kind, random.SystemRandom)


def _used_by(save: Callable[[], object]) -> Iterator[tuple[str, object]]:
    """Yield the object of a method and its attributes, and the outer variables that a function names.

    The variables are a fallback for scripts that save a generator in a `state_dict` function instead of
    passing it in `state`. Without it, a heal would give two replicas the same random numbers.
    """
    owner = getattr(save, "__self__", None)
    yield "self", owner
    yield from getattr(owner, "__dict__", {}).items()
    if owner is not None and str(getattr(save, "__module__", "")).startswith(("ftkit.", "torch.")):
        return  # The methods of these libraries name no variable of the script, and the search is slow.
    with suppress(TypeError, ValueError):  # It is no Python function, or a variable has no value yet.
        variables = inspect.getclosurevars(save)
        yield from sorted({**variables.globals, **variables.nonlocals}.items())
