"""Split a model into parts (fragments) that are averaged separately, and decide when each is averaged.

The result depends only on the model and the settings, not on the manager. The round number therefore
identifies the same fragment on every replica (invariant L5), including a replica that joins late.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import torch
from torch import nn

from ftkit.errors import ConfigError

Named = list[tuple[str, torch.Tensor]]

_LARGEST = 1e30
"""The largest magnitude that can safely be summed over the replicas in float32."""


@dataclass(frozen=True, slots=True)
class FragmentSchedule:
    """Decides when each part of the model (a fragment) is averaged across the replicas.

    Each fragment is averaged once in `sync_every` optimizer steps. For example, with `sync_every=100` and 4
    fragments, one fragment is averaged every 25 steps.

    `delay` is the number of steps that training continues while a fragment is being averaged (tau in
    Streaming DiLoCo, arXiv 2501.18512). None means as many steps as the averaging takes.
    """

    sync_every: int
    num_fragments: int = 1
    delay: int | None = 0

    def __post_init__(self) -> None:
        if self.num_fragments < 1:
            raise ConfigError(f"a model must have at least one fragment, not {self.num_fragments}")
        if self.sync_every < self.num_fragments:
            raise ConfigError(
                f"sync_every={self.sync_every} must be at least the number of fragments, {self.num_fragments}"
            )
        shortest = min(self.interval(p) for p in range(self.num_fragments))
        if self.delay is not None and not 0 <= self.delay < shortest:
            raise ConfigError(
                f"fragment_sync_delay={self.delay} must be at least 0 and less than {shortest}, the number "
                "of inner steps between two synchronizations"
            )

    def fragment(self, number: int) -> int:
        """Return which part of the model is averaged in synchronization `number`, counted from 0.

        The parts take turns.
        """
        return number % self.num_fragments

    def interval(self, number: int) -> int:
        """Return the number of inner steps between the previous round and round `number`."""
        p = self.fragment(number)
        return (p + 1) * self.sync_every // self.num_fragments - p * self.sync_every // self.num_fragments


@dataclass(frozen=True, slots=True)
class Fragment:
    """A part of the model: the tensors that are averaged together in one synchronization round.

    The `buffers` are averaged but not trained.
    """

    names: tuple[str, ...]
    parameters: tuple[torch.Tensor, ...]
    buffers: tuple[torch.Tensor, ...]
    slots: tuple[tuple[nn.Module, str, torch.Size], ...]
    """Where each buffer lives: its module, its attribute name and its initial shape.

    A module may assign a new tensor to a buffer during training. Buffers are therefore looked up again by
    name.
    """

    @property
    def tensors(self) -> tuple[torch.Tensor, ...]:
        """All tensors of the fragment: first the parameters, then the buffers."""
        return self.parameters + tuple(map(_current, self.slots, self.buffers))


def _current(slot: tuple[nn.Module, str, torch.Size], first: torch.Tensor) -> torch.Tensor:
    """Return the tensor to average for a buffer, which is normally the module's current buffer.

    A buffer whose shape has changed cannot be averaged, so the original tensor `first` is returned instead.
    If `first` was resized too, the result is a tensor of zeros.
    """
    module, name, shape = slot
    for buffer in (getattr(module, name, None), first):
        if isinstance(buffer, torch.Tensor) and buffer.shape == shape:
            return buffer
    return first.new_zeros(shape)


def partition(sizes: Sequence[int], num: int) -> list[list[int]]:
    """Partition tensors with the given sizes into `num` parts of similar size, and return their indices.

    Tensors are assigned from largest to smallest, each to the emptiest part. The largest part is then at most
    4/3 as large as in an optimal partition.
    """
    parts: list[list[int]] = [[] for _ in range(num)]
    filled = [0] * num
    for i in sorted(range(len(sizes)), key=lambda i: (-sizes[i], i)):
        emptiest = filled.index(min(filled))
        parts[emptiest].append(i)
        filled[emptiest] += sizes[i]
    return [sorted(part) for part in parts]


def fragments_of(
    model: nn.Module | Sequence[nn.Module], trained: Iterable[torch.Tensor], num_fragments: int = 1
) -> list[Fragment]:
    """Split a model into the parts (fragments) that are averaged separately.

    If `model` is a list, each module becomes one fragment. Otherwise the model is split into `num_fragments`
    parts of similar size.

    `trained` lists the parameters of the inner optimizers. No other parameters are averaged. Floating-point
    buffers go into the first fragment. Buffers that cannot be averaged, such as attention masks, are left
    out.
    """
    modules = [model] if isinstance(model, nn.Module) else list(model)
    if len(modules) > 1 and num_fragments > 1:
        raise ConfigError("pass either a list of fragments or `num_fragments`, not both")
    wanted = dict.fromkeys(trained)
    homes: dict[torch.Tensor, str] = {}
    found: list[Named] = []
    for i, module in enumerate(modules):
        prefix = "" if len(modules) == 1 else f"{i}."
        members: Named = [(prefix + name, p) for name, p in module.named_parameters() if p in wanted]
        for name, p in members:
            if p in homes:
                raise ConfigError(
                    f"{homes[p]} and {name} are the same parameter in two fragments; put the modules that "
                    "share it into one fragment"
                )
            homes[p] = name
        found.append(members)
    _refuse_unequal(modules, list(wanted), homes)
    if len(modules) == 1:
        members = found[0]
        parts = partition([p.numel() for _, p in members], num_fragments)
        found = [[members[i] for i in part] for part in parts]
    slots: dict[torch.Tensor, tuple[nn.Module, str, torch.Size]] = {}
    for owner in nn.ModuleList(modules).modules():
        for name, buffer in owner.named_buffers(recurse=False):
            if buffer.is_floating_point() and buffer.layout is torch.strided and _has_mean(buffer):
                slots.setdefault(buffer, (owner, name, buffer.shape))
    fragments = []
    for i, members in enumerate(found):
        if not members:
            raise ConfigError(
                f"fragment {i} of {len(found)} has no trained parameter; split the model into fewer fragments"
            )
        names, parameters = zip(*members, strict=True)
        own = {} if i else slots
        fragments.append(Fragment(names, parameters, tuple(own), tuple(own.values())))
    return fragments


def _refuse_unequal(
    modules: Sequence[nn.Module], trained: list[torch.Tensor], homes: dict[torch.Tensor, str]
) -> None:
    """Raise a `ConfigError` if some parameter would never be averaged across the replicas.

    Such a parameter would become different on each replica. It is either in an optimizer but outside the
    given modules, or requires a gradient but is in no optimizer.
    """
    unassigned = [i for i, parameter in enumerate(trained) if parameter not in homes]
    if unassigned:
        shape = list(trained[unassigned[0]].shape)
        raise ConfigError(
            f"parameter {unassigned[0]} of the inner optimizer, of shape {shape}, is in no fragment, so the "
            f"replicas would diverge (affected parameters: {len(unassigned)}); add it to a fragment"
        )
    named = [pair for module in modules for pair in module.named_parameters()]
    untrained = [name for name, p in named if p.requires_grad and p not in homes]
    if untrained:
        raise ConfigError(
            f"{untrained[0]} requires a gradient, but is in no inner optimizer, so it would not be averaged "
            f"and the replicas would diverge (affected parameters: {len(untrained)}). Pass a list of "
            "all optimizers that train the model, and freeze the rest with `requires_grad_(False)`"
        )


def _has_mean(buffer: torch.Tensor) -> bool:
    """Return True if a buffer's values are small enough to be summed over the replicas.

    An attention mask that holds -inf, for example, cannot be averaged.
    """
    return bool((buffer.detach().float().abs() < _LARGEST).all())
