"""List a model's parameters and modules in the same order on all replicas, and reject unsupported models."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from operator import attrgetter, eq

import torch
from torch import nn
from torch.distributed.tensor import DTensor

from ftkit.algorithms.sparse import sparse_parameters
from ftkit.algorithms.torch_inside import (
    ShardGroup,
    identities,
    ignored_names,
    is_compiled,
    member_tables,
    refuse_fsdp1,
    shard_groups,
)
from ftkit.errors import ConfigError
from ftkit.runtime.state.registry import reshard
from ftkit.runtime.state.torch_inside import (
    buffers_of,
    children_of,
    has_torch_ddp,
    parameters_of,
    steps_in_backward,
)

_SHAPE = attrgetter("shape")


class Inventory:
    """A record of which parameters and submodules a model has.

    With pipeline parallelism, the inventory covers the stages on this rank. `is_outdated` tells whether the
    model's structure has changed since.
    """

    def __init__(self, roots: Sequence[nn.Module]) -> None:
        self._roots = roots
        self.names: dict[torch.Tensor, str] = {}
        """The name of each parameter.

        The order of this dict decides how gradients are grouped into buckets.
        """
        self.registered: list[torch.Tensor] = []
        """The parameters in the order of `model.parameters()`. This order does not depend on sharding."""
        self.groups: dict[torch.Tensor, list[ShardGroup]] = {}
        """Maps each parameter to a list of FSDP2 parameter groups.

        The list holds all groups of the parameter's model or pipeline stage, not only the parameter's own
        group. The list is empty without FSDP2.
        """
        self.modules: dict[str, nn.Module] = {}
        self.ignored: set[str] = set()
        """The names in `_ddp_params_and_buffers_to_ignore`."""
        self.shard_groups: list[ShardGroup] = []
        self.num_shards = 1
        for index, root in enumerate(roots):
            refuse_fsdp1(root)
            _refuse_lazy(root)
            reshard(root)  # after an evaluation, `parameters()` returns the gathered weights
            groups = shard_groups(root)
            self.shard_groups += groups
            prefix = f"{index}." if len(roots) > 1 else ""
            self.num_shards = max([self.num_shards, *(group.ranks for group in groups)])
            self.registered += root.parameters()
            self.modules |= {(prefix + name).removesuffix("."): m for name, m in root.named_modules()}
            self.ignored |= {prefix + name for name in ignored_names(root)}
            for name, parameter in in_order(root, groups):
                self.names[parameter] = prefix + name
                self.groups[parameter] = groups
        self.averaged = {p: name for p, name in self.names.items() if name not in self.ignored}
        """The parameters whose gradients are averaged, which are all except the `ignored` ones."""
        sparse = {parameter for root in roots for parameter in sparse_parameters(root)}
        self.sparse = dict.fromkeys(parameter for parameter in self.averaged if parameter in sparse)
        """The parameters whose gradients are expected to be sparse, as an ordered set."""
        self.is_sharded = bool(self.shard_groups)
        self.has_ddp = has_torch_ddp(roots)
        """Whether torch's DDP averages gradients within the group, at the end of the backward pass."""
        self.is_on_meta = any(parameter.is_meta for parameter in self.names)
        self._tables = [table for root in roots for table in member_tables(root)]
        self._members = self._current_members()
        self._shapes = [*map(_SHAPE, self.names)]
        self._details = self._current_details()

    @property
    def device(self) -> torch.device:
        """The device of the first parameter."""
        return next(iter(self.names)).device

    def is_outdated(self) -> bool:
        """Return True if parameters or submodules were added, removed, replaced, reordered or resized."""
        # A list of thousands of new shapes would wake the garbage collector in every step.
        same_shapes = map(eq, map(_SHAPE, self.names), self._shapes)
        if self.is_sharded or (self._current_members() == self._members and all(same_shapes)):
            return False
        # `torch.func.functional_call` puts plain tensors in the place of parameters for one call.
        return all(isinstance(p, nn.Parameter) for root in self._roots for p in root.parameters())

    def is_intact(self) -> bool:
        """Return whether a new inventory would equal this one. This sees more than `is_outdated`.

        Loading a state may also rename members, change a module's class, or swap the contents of parameters.
        """
        return not self.is_outdated() and self._current_details() == self._details

    def _current_details(self) -> list[object]:
        modules = self.modules.values()
        tables = [of(module) for of in (parameters_of, children_of, buffers_of) for module in modules]
        return [
            [*map(type, modules)],
            [*map(id, tables)],
            [*chain.from_iterable(table.keys() for table in tables if table)],
            identities(self.names),
            {parameter.device for parameter in self.names},
            [*map(ignored_names, self._roots)],
            [(m.sparse, m.max_norm) for m in modules if isinstance(m, (nn.Embedding, nn.EmbeddingBag))],
        ]

    def _current_members(self) -> list[int]:
        return [id(member) for table in self._tables if table for member in table.values()]

    def ignored_tensors(self) -> list[torch.Tensor]:
        """Return the parameters and buffers that are listed in `_ddp_params_and_buffers_to_ignore`."""
        return [
            tensor
            for root in self._roots
            if (ignored := ignored_names(root))
            for name, tensor in (*root.named_parameters(), *root.named_buffers())
            if name in ignored
        ]

    def check(self, ranks: int) -> None:
        """Raise `ConfigError` if ftkit cannot average this model's gradients.

        `ranks` is the number of ranks in this replica group.
        """
        if not any(parameter.requires_grad for parameter in self.names):
            raise ConfigError("no parameter requires a gradient, so there is nothing to average")
        if is_compiled():
            raise ConfigError(
                "compiled autograd does not call the gradient hooks that ftkit needs; set "
                "torch._dynamo.config.compiled_autograd = False"
            )
        for parameter, name in self.averaged.items():
            if steps_in_backward(parameter):
                raise ConfigError(
                    f"{name} is updated by _apply_optimizer_in_backward, but parameters may be updated only "
                    "after the replicas agree that the step succeeded; use ftkit.Optimizer"
                )
            if isinstance(parameter, DTensor) and int(parameter.device_mesh.mesh.max()) >= ranks:
                raise ConfigError(
                    f"{name} is spread over the ranks {parameter.device_mesh.mesh.flatten().tolist()}, but "
                    f"the size of this replica is {ranks}; build the device mesh from the ranks of "
                    "one replica, because ftkit itself averages over the replicas"
                )

    def refuse_replaced(self) -> None:
        """Raise `ConfigError` if the model's parameters were replaced after ftkit first listed them.

        The check applies only to sharded models, models on the meta device, and lists of several pipeline
        stages.
        """
        if self.is_sharded or self.is_on_meta or len(self._roots) > 1:
            for root in self._roots:
                reshard(root)
                new = [name for name, p in root.named_parameters() if p.requires_grad and p not in self.names]
                if new:
                    raise ConfigError(
                        f"parameter {new[0]} was replaced after ftkit.replicate(), for example by "
                        "to_empty(); load the weights before you create ftkit's optimizer, or shard with "
                        "torch's fully_shard and call ftkit.replicate() after the load"
                    )


def _refuse_lazy(module: nn.Module) -> None:
    for name, tensor in (*module.named_parameters(), *module.named_buffers()):
        if nn.parameter.is_lazy(tensor):
            raise ConfigError(
                f"{name} of a lazy module is not initialized: run one forward pass before you wrap the "
                "model, as torch's DDP requires"
            )


def in_order(module: nn.Module, groups: list[ShardGroup]) -> list[tuple[str, torch.Tensor]]:
    """Return the module's named parameters in the order that is used to plan gradient buckets.

    The parameters of the first layers come first. The backward pass computes their gradients last. The order
    must be the same on all replicas (invariant H4).
    """
    places: dict[torch.Tensor, int] = {}
    for place, part in enumerate(module.modules()):
        for parameter in part.parameters(recurse=False):
            places.setdefault(parameter, place)
    for group in groups:
        places |= dict.fromkeys(group.parameters, group.place)
    return sorted(module.named_parameters(), key=lambda item: places[item[1]])
