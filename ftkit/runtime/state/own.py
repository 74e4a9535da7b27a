"""Copy the state of one rank to the others of its group, except for what belongs to each rank.

Ranks copy a state if they have initialized their models differently, or if one has diverged. In a job of one
group, the rest of the script's state belongs to each rank, as under torchrun.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import Any

import torch

from ftkit.runtime.state.digest import plain_tensors
from ftkit.runtime.state.registry import SCHEDULER_KEYS, StateRegistry
from ftkit.runtime.state.tree import memory_of, tensors_in, walk

Place = tuple[str, str]
"""The name of a part of the state, and a key in that part."""

_OF_SCRIPT = ("user", "objects")
_OF_OPTIMIZERS = {"param_groups", *SCHEDULER_KEYS}


def copy_between_ranks(
    registry: StateRegistry, all_gather: Callable[[bytes], list[bytes]], exchange: Callable[[object], Any]
) -> None:
    """Load the state that `exchange` returns for this rank's. All ranks must call this function."""
    state: dict[str, Any] = registry.save()
    offers = all_gather(json.dumps(_copied_entries(registry, state)).encode())
    copied = set.intersection(*({*map(tuple, json.loads(offer))} for offer in offers))
    kept = {place: value for place, value in _entries_of(state).items() if place not in copied}
    for part, key in kept:
        state[part] = {name: value for name, value in state[part].items() if name != key}
        if not state[part]:  # Another rank may not have this part at all.
            del state[part]
    received = exchange(state)
    for (part, key), value in kept.items():
        received.setdefault(part, {})[key] = value
    registry.load(received)  # The source loads too, because the callbacks may use collectives (H5).


def _entries_of(state: Mapping[str, Any]) -> dict[Place, Any]:
    """Return the states of the script's objects, and the entries that its `state_dict` function returns."""
    parts = (part for part in _OF_SCRIPT if type(state.get(part)) is dict)
    return {(part, key): one for part in parts for key, one in state[part].items() if isinstance(key, str)}


def _copied_entries(registry: StateRegistry, state: Mapping[str, Any]) -> list[Place]:
    """Return the entries that this rank would take from another one.

    In one group, these are the models, optimizers and schedulers, and copies of the weights such as an EMA.
    A model is left out if each rank trains its own.
    """
    entries = {at: one for at, one in _entries_of(state).items() if at[1] not in registry.objects.own}
    if not (registry.wrapped_models and registry.is_only_group()):
        return [*entries]
    free = registry.unshared_parameters()
    trained_apart = _memories([tensors for tensors in registry.with_optimizer_state() if tensors[0] in free])
    common = [*registry.trained(), *registry.optimized()]
    common += [buffer for model in registry.wrapped_models for buffer in model.buffers()]
    memories = _memories(common)
    patterns = _patterns(registry.declared_parameters())

    def is_copied(value: object) -> bool:
        if _memories(value) & trained_apart:
            return False
        steps = any(isinstance(one, Mapping) and _OF_OPTIMIZERS & one.keys() for one in walk(value))
        return steps or bool(_memories(value) & memories or _patterns(value) & patterns)

    return [place for place, value in entries.items() if is_copied(value)]


def _memories(state: object) -> set[object]:
    return set(map(memory_of, plain_tensors(tensors_in(state))))


def _patterns(state: object) -> set[object]:
    """Return the shape and the first signs of each matrix but zeros, which a copy has in any precision."""
    matrices = (one for one in plain_tensors(tensors_in(state)) if one.ndim > 1 and one.is_floating_point())
    signs = ((one.shape, one.flatten()[:64].to("cpu", torch.float32).sign().tolist()) for one in matrices)
    return {(shape, *some) for shape, some in signs if any(some)}
