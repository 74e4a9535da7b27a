"""Save and restore the RNG states with which a data loader shuffles its samples.

A replica that joins must shuffle in the same way as its peers. The states are encoded as text, so that they
fit into a checkpoint's JSON. Text is also received whole from one peer, whereas a tensor may come in pieces
from several peers.
"""

from __future__ import annotations

import base64
import json
import random
import zlib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from ftkit.runtime.state.generators import RandomGenerator
from ftkit.runtime.state.hidden import attributes_of, report

GLOBAL = ("torch", "python", "numpy", "cuda")
"""The names of the process-wide generators. The last one counts only if the default device is a GPU."""

States = dict[str, Any]


def default_generator() -> torch.Generator:
    """Return the global generator of the default device, on which a DataLoader draws its workers' seed."""
    device = torch.get_default_device()
    return torch.cuda.default_generators[device.index] if device.type == "cuda" else torch.default_generator


def seeded_generator(seed: int) -> torch.Generator:
    """Return a new generator that a DataLoader accepts, whatever the default device."""
    return torch.Generator(default_generator().device).manual_seed(seed)


def generator_from(state: torch.Tensor) -> torch.Generator:
    """Return such a generator with this state. The state of another device's generator serves as a seed."""
    generator = seeded_generator(zlib.crc32(state.numpy().tobytes()))
    if state.shape == generator.get_state().shape:
        generator.set_state(state)
    return generator


class Randomness:
    """Saves and restores everything random that can affect the order of samples.

    This covers the global generators of torch, Python and NumPy. It also covers the generators and seeds that
    are attributes of `owners`, such as samplers.
    """

    def __init__(self, owners: Iterable[object], *, with_epoch: bool = False) -> None:
        """With `with_epoch`, the value that an owner has got through `set_epoch` counts as a seed."""
        seeds = ("seed", "initial_seed", *["epoch"] * with_epoch)
        self._sources: dict[str, Any] = {
            "torch": torch.default_generator,
            "python": getattr(random.getstate, "__self__", random),
            "numpy": getattr(np.random.get_state, "__self__", np.random),
        }
        if (default := default_generator()) is not torch.default_generator:
            self._sources["cuda"] = default
        self._seeds: dict[str, tuple[object, str]] = {}
        for number, owner in enumerate(owners):
            for name, value in attributes_of(owner).items():
                if isinstance(value, torch.Generator) and value is not torch.default_generator:
                    self._sources[f"{number}.{name}"] = value
                elif name in seeds and isinstance(value, int):
                    self._seeds[f"{number}.{name}"] = owner, name
                else:
                    continue
                if not type(owner).__module__.startswith("torch."):  # torch's attributes are no guess.
                    report("restores the data's order with", [f"{type(owner).__name__}.{name}"])

    def get(self) -> States:
        """Return a dict with the current state of each random generator and the value of each seed."""
        states: States = {name: getattr(*seed) for name, seed in self._seeds.items()}
        states |= {name: RandomGenerator(source).get() for name, source in self._sources.items()}
        return states | {"numpy": _stored(states["numpy"])}

    def set(self, states: Mapping[str, Any]) -> None:
        """Restore the random generators and seeds that `states` names, and leave the others unchanged."""
        for name, state in states.items():
            if name in self._seeds:
                setattr(*self._seeds[name], state)
            elif name in self._sources:
                RandomGenerator(self._sources[name]).set(tuple(state) if isinstance(state, list) else state)

    @contextmanager
    def using(self, states: States) -> Iterator[None]:
        """Use `states` as the random states inside the context, and then restore the previous states.

        On exit, `states` is updated in place to reflect the numbers that were drawn.
        """
        outside = self.get()
        self.set(states)
        try:
            yield
        finally:
            inside = self.get()
            states.update({name: inside[name] for name in states if name in inside})
            self.set(outside)


def _stored(state: dict[str, Any]) -> Any:
    """Return the state of NumPy's global generator in the form that checkpoints hold."""
    if (kind := state["bit_generator"]) != "MT19937":
        return json.loads(json.dumps(state, default=np.ndarray.tolist))
    return kind, state["state"]["key"].tolist(), state["state"]["pos"], state["has_gauss"], state["gauss"]


def changed(before: States, after: States) -> set[str]:
    """Return the names of the generators and seeds that differ between two readings."""

    def differs(one: Any, other: Any) -> bool:
        return not torch.equal(one, other) if isinstance(one, torch.Tensor) else bool(one != other)

    return {name for name in before if differs(before[name], after[name])}


def fill_seeds(states: States, current: States) -> None:
    """Add the seeds of `current` that `states` lacks."""
    states |= {name: seed for name, seed in current.items() if isinstance(seed, int) and name not in states}


def encode(states: States) -> str:
    """Serialize RNG states as JSON."""
    return json.dumps(states, default=lambda state: base64.b64encode(bytes(state.tolist())).decode())


def decode(text: str) -> States:
    """Deserialize RNG states from the JSON that `encode` returns."""
    return {
        name: torch.tensor([*base64.b64decode(state)], dtype=torch.uint8, device="cpu")
        if isinstance(state, str)
        else state
        for name, state in json.loads(text).items()
    }
