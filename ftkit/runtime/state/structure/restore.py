"""Change the registered models and optimizers to match the structure that a peer has described.

Existing modules and parameters are kept wherever possible, because the script holds references to them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import repeat
from typing import Any

import msgspec
import torch
from torch import nn
from torch.nn.utils.parametrize import ParametrizationList

from ftkit import migrations
from ftkit.errors import JobMismatch
from ftkit.runtime.state.structure import blueprints, derived
from ftkit.runtime.state.structure.describe import Declared, Description
from ftkit.runtime.state.structure.specs import (
    COMPILED,
    ModuleSpec,
    OptimizerSpec,
    Structure,
    TensorSpec,
    is_plain,
    join,
    spec_of,
    uncompiled,
)
from ftkit.runtime.state.torch_inside import buffers_of, children_of, parameters_of, set_non_persistent


class Restoration:
    """Applies a peer's description of its model and optimizer structure to this replica."""

    def __init__(
        self, state: Any, models: Mapping[str, Declared], optimizers: Sequence[torch.optim.Optimizer]
    ) -> None:
        """Prepare to apply `state`, which `Description.as_state` returned on the sending replica."""
        state = migrations.STRUCTURE.read(state)
        self._theirs = msgspec.json.decode(state["structure"], type=Structure)
        self._values = state["values"]
        self._blueprints = state["blueprints"]
        self._options = state["options"]
        self._models = models
        self._optimizers = optimizers
        self._ignores_compile = state.get("ignores_compile", False)
        """Whether the two sides may apply `torch.compile` to different modules, as after a resume."""
        self._parameters: dict[int, torch.Tensor] = {}
        """The local parameter for each parameter index of the sending replica."""
        self._taken: set[int] = set()
        """The `id()` of each value in `_parameters`."""
        self._restored: list[tuple[str, nn.Module, ModuleSpec]] = []
        self._device = torch.device("cpu")

    def is_rebuild(self) -> bool:
        """Return whether matching the peer requires changes to modules, parameters or parameter groups.

        Differences only in buffers and flags do not count.
        """
        return _outline(Description(self._models, self._optimizers).structure) != _outline(self._theirs)

    def restore(self, *, is_same: bool = False) -> None:
        """Change the local models and optimizers to the peer's structure.

        New tensors hold arbitrary values until `finish` is called. `is_same` says that this replica's own
        description equals the peer's, so that the modules need no inspection.

        Raises:
            JobMismatch: a part of the structure cannot be created here.
        """
        if is_same and not (self._blueprints or self._theirs.orphans):
            for name, declared in self._models.items():
                modules = declared.model.modules() if self._values else [declared.model]
                self._restored += zip(repeat(name), modules, self._theirs.models[name])
            return
        for name, declared in self._models.items():
            if name in self._theirs.models:
                self._model(name, declared)
        for optimizer, spec, options in zip(
            self._optimizers, self._theirs.optimizers, self._options, strict=False
        ):
            is_same_class = blueprints.name_of(type(optimizer)) == spec.kind
            if is_same_class and not self._is_from_another_script(optimizer, spec):
                self._optimizer(optimizer, spec, options)

    def finish(self) -> None:
        """Copy the tensors that were sent with the structure into the local models.

        Call this method after the script has loaded its own state dict.
        """
        for name, module, spec in self._restored:
            for tensors in (parameters_of(module), buffers_of(module)):
                for key, tensor in list(tensors.items()):
                    value = self._values.get(join(name, spec.path, key))
                    if tensor is not None and value is not None:
                        _write(tensor, value)
            for hook in spec.hooks:
                if (value := self._values.get(join(name, spec.path, hook.name))) is not None:
                    setattr(module, hook.name, value.to(getattr(module, hook.name).device, copy=True))
            if not spec.path:  # the heal may run in this module's forward, after torch has listed its hooks
                derived.recompute(module)
        for number, alias in self._theirs.orphans.items():
            orphan = self._parameters.get(number)
            value = self._values.get(f"orphan {number}")
            if orphan is not None and alias in self._parameters:
                orphan.data = self._parameters[alias].data
            elif orphan is not None and value is not None:
                _write(orphan, value)

    # -- modules -----------------------------------------------------------------------------------

    def _model(self, name: str, declared: Declared) -> None:
        model = declared.model
        specs = self._theirs.models[name]
        self._device = next((p.device for p in model.parameters()), self._device)
        originals = dict(declared.modules)
        if self._ignores_compile:
            own = {uncompiled(path): module for path, module in reversed(originals.items())}
            origins = {spec.origin: uncompiled(spec.origin) for spec in specs if spec.origin is not None}
            originals = {origin: own[path] for origin, path in origins.items() if path in own}
        packages = {blueprints.package_of(blueprints.kind_of(module)) for module in model.modules()}
        # A source in eval mode may be in the middle of an evaluation, which says nothing about training.
        copies_modes = model.training and specs[0].training
        modules: dict[int, nn.Module | None] = {0: model}
        for number, spec in enumerate(specs):
            module = modules.get(number)
            if module is None:
                continue
            if self._ignores_compile:
                module = getattr(module, COMPILED, module)
                if (inner := spec.children.get(COMPILED)) is not None:
                    modules[inner] = module
                    continue
            derived.match(module, spec.hooks, spec.parametrized)
            children = dict(children_of(module).items())
            for key, index in spec.children.items():
                if index is not None and index not in modules:
                    present = children.get(key)
                    modules[index] = self._module(name, specs, index, present, originals, packages)
            _set_children(module, spec, modules)
            self._tensors(name, module, spec)
            if copies_modes and module.training != spec.training:
                module.training = spec.training
            self._restored.append((name, module, spec))

    def _module(
        self,
        name: str,
        specs: list[ModuleSpec],
        index: int,
        present: nn.Module | None,
        originals: Mapping[str, nn.Module],
        packages: set[str],
    ) -> nn.Module | None:
        """Find or build the local counterpart of one of the peer's modules.

        `present` is the local module that is currently at the same path.
        """
        spec = specs[index]
        blueprint = self._blueprints.get(join(name, spec.path))
        original = None if spec.origin is None else originals.get(spec.origin)
        if original is not None and spec.origin != spec.path:  # it was moved, for example into a wrapper
            return original
        if present is not None and blueprints.kind_of(present) == spec.kind:
            is_replaced = spec.origin is None and present is originals.get(spec.path)
            if not (is_replaced and any(other.origin == spec.path for other in specs)):  # needed elsewhere
                return present
        if blueprint is None or (spec.origin is not None and "parametrizations" not in spec.path.split(".")):
            return present
        try:
            return blueprints.build(spec.kind, blueprint, packages)
        except blueprints.NotBuildable as error:
            owner, found, rest = join(name, spec.path).rpartition(".parametrizations.")
            what = f"the module {join(name, spec.path)}"
            if found:
                what = f"the parametrization of {join(owner, rest.partition('.')[0])}"
            elif tensors := [*spec.parameters, *spec.buffers]:
                what += f" with the tensor {join(name, spec.path, tensors[0])}"
            raise _cannot_create(what, str(error)) from None

    # -- tensors -----------------------------------------------------------------------------------

    def _tensors(self, name: str, module: nn.Module, spec: ModuleSpec) -> None:
        before = dict(parameters_of(module).items())
        own_buffers = dict(buffers_of(module).items())
        shapes = {key: None if p is None else spec_of(p).shape for key, p in before.items()}
        parameters = {
            key: None
            if number is None
            else self._parameter(join(name, spec.path, key), number, before.get(key))
            for key, number in spec.parameters.items()
        }
        buffers = {key: self._buffer(name, spec, key, own_buffers.get(key)) for key in spec.buffers}
        for key in (parameters.keys() | buffers.keys()) & vars(module).keys():
            del vars(module)[key]  # an ordinary attribute, such as None, would hide the tensor
        _assign(parameters_of(module), parameters)
        _assign(buffers_of(module), buffers)
        set_non_persistent(module, spec.non_persistent)
        blueprint = self._blueprints.get(join(name, spec.path))
        is_resized = any(
            p is not None and shapes.get(key) not in (None, spec_of(p).shape) for key, p in parameters.items()
        )
        if blueprint is not None and (is_resized or "parametrizations" in spec.path.split(".")):
            blueprints.set_attributes(module, blueprint)  # such as `out_features`

    def _parameter(self, path: str, number: int, present: torch.Tensor | None) -> torch.Tensor:
        if number in self._parameters:  # tied to a parameter that was restored before
            return self._parameters[number]
        spec = self._theirs.parameters[number]
        if present is None or id(present) in self._taken:
            present = nn.Parameter(self._zeros(path, spec, present), spec.requires_grad)
        elif nn.parameter.is_lazy(present):
            self._materialize(present, spec)
        elif not _fits(present, spec):
            if not is_plain(present):
                raise _cannot_create(f"the tensor {path}", f"a {type(present).__name__} cannot be resized")
            present.grad = None
            present.requires_grad = False  # the new dtype may not allow gradients
            present.data = self._converted(path, spec, present.data)
        return self._take(number, present)

    def _take(self, number: int, parameter: torch.Tensor) -> torch.Tensor:
        requires_grad = self._theirs.parameters[number].requires_grad
        if parameter.requires_grad != requires_grad:
            parameter.requires_grad = requires_grad
            parameter.grad = None  # an optimizer would apply an old gradient to a frozen parameter
        self._parameters[number] = parameter
        self._taken.add(id(parameter))
        return parameter

    def _buffer(
        self, name: str, owner: ModuleSpec, key: str, present: torch.Tensor | None
    ) -> torch.Tensor | None:
        spec = owner.buffers[key]
        path = join(name, owner.path, key)
        if self._models[name].is_local(join(owner.path, key)):
            return present
        if spec is None:
            return None
        if present is None:
            return self._zeros(path, spec, None)
        if nn.parameter.is_lazy(present):
            self._materialize(present, spec)
        return present if _fits(present, spec) else self._converted(path, spec, present)

    def _converted(self, path: str, spec: TensorSpec, present: torch.Tensor) -> torch.Tensor:
        """Return a tensor with the shape and dtype of `spec`, to replace `present`.

        If only the dtype differs, the values are kept, because the peer might not send them.
        """
        new = self._zeros(path, spec, present)
        return new.copy_(present.detach()) if new.shape == present.shape else new

    @staticmethod
    def _materialize(tensor: Any, spec: TensorSpec) -> None:
        if spec.shape is not None:
            tensor.materialize(spec.shape)

    def _zeros(self, path: str, spec: TensorSpec, like: torch.Tensor | None) -> torch.Tensor:
        dtype = getattr(torch, spec.dtype, None)
        if not spec.is_plain or spec.shape is None or not isinstance(dtype, torch.dtype):
            raise _cannot_create(f"the tensor {path}", "it is not an ordinary dense tensor")
        device = self._device if like is None or like.device.type == "cpu" else like.device
        return torch.zeros(spec.shape, dtype=dtype, device="cpu" if spec.on_host else device)

    # -- optimizers --------------------------------------------------------------------------------

    def _optimizer(
        self, optimizer: torch.optim.Optimizer, spec: OptimizerSpec, options: list[dict[str, Any]]
    ) -> None:
        before = [p for group in optimizer.param_groups for p in group["params"]]
        groups = [
            [self._optimized(number, before, index) for number in group]
            for index, group in enumerate(spec.groups)
        ]
        if len(optimizer.param_groups) > len(groups):  # the remaining groups may have moved up
            del optimizer.param_groups[len(groups) :]
            for group, values in zip(optimizer.param_groups, options, strict=True):
                group.update(values)
        for group, parameters in zip(optimizer.param_groups, groups, strict=False):
            if not _same(group["params"], parameters):
                group["params"] = parameters
        for index in range(len(optimizer.param_groups), len(groups)):
            optimizer.add_param_group({**options[index], "params": groups[index]})
        kept = {id(p) for group in groups for p in group}
        for parameter in before:
            if id(parameter) not in kept:
                optimizer.state.pop(parameter, None)

    def _optimized(self, number: int, candidates: list[torch.Tensor], group: int) -> torch.Tensor:
        """Return the local counterpart of a parameter in the peer's optimizer.

        Parameters that belong to no model are matched by order and shape.
        """
        if number in self._parameters:
            return self._parameters[number]
        spec = self._theirs.parameters[number]
        is_orphan = number in self._theirs.orphans
        for parameter in candidates:
            if id(parameter) not in self._taken and _fits(parameter, spec):
                was_in_model = any(parameter in declared.parameters for declared in self._models.values())
                if was_in_model == is_orphan:
                    return self._take(number, parameter)
        what = f"a parameter of shape {list(spec.shape or ())} in the optimizer's parameter group {group}"
        if not is_orphan or not self._models:
            raise _cannot_create(what, "it belongs to no model that ftkit has wrapped or was given as state")
        orphan = nn.Parameter(self._zeros(what, spec, None), spec.requires_grad)
        next(iter(self._models.values())).parameters[orphan] = spec.shape  # for the next replica that joins
        return self._take(number, orphan)

    def _is_from_another_script(self, optimizer: torch.optim.Optimizer, spec: OptimizerSpec) -> bool:
        """Return whether the local optimizer's extra parameter groups show that the peer runs another script.

        Extra groups are normal if the peer has removed a group of model parameters during training. Any other
        extra group means that the scripts differ, so `load_state_dict` should refuse the peer's state.
        """
        if len(optimizer.param_groups) <= len(spec.groups):
            return False
        own = [parameter for group in optimizer.param_groups for parameter in group["params"]]
        theirs = [number for group in spec.groups for number in group]
        own_outside = sum(all(p not in model.parameters for model in self._models.values()) for p in own)
        their_outside = sum(n not in self._parameters and n not in self._theirs.orphans for n in theirs)
        return len(own) <= len(theirs) or own_outside > their_outside


def _set_children(module: nn.Module, spec: ModuleSpec, modules: Mapping[int, nn.Module | None]) -> None:
    """Make the children of `module` match the peer's description, `spec`.

    During a rolling upgrade, the two replicas may run different scripts, whose models differ in modules
    without parameters. Such differences are preserved. A local child is removed only if the peer removed it
    during training. A child that only the peer's script defines is not added.
    """
    wanted = {
        key: None if index is None else modules[index]
        for key, index in spec.children.items()
        if index is None or modules[index] is not None
    }
    children = dict(children_of(module).items())
    if spec.origin is not None and not isinstance(module, ParametrizationList):
        wanted |= {
            key: child for key, child in children.items() if key not in wanted and key not in spec.removed
        }
    if wanted.keys() != children.keys() or not _same(map(children.get, wanted), wanted.values()):
        _assign(children_of(module), wanted)


def _outline(structure: Structure) -> object:
    modules = {
        name: [(m.path, m.kind, m.parameters, m.hooks) for m in specs]
        for name, specs in structure.models.items()
    }
    return modules, [p.shape for p in structure.parameters], structure.optimizers


def _fits(tensor: torch.Tensor, spec: TensorSpec) -> bool:
    own = spec_of(tensor)
    return spec.shape is None or (own.shape, own.dtype) == (spec.shape, spec.dtype)


def _same(one: Iterable[object], other: Iterable[object]) -> bool:
    return [*map(id, one)] == [*map(id, other)]


def _assign(table: Any, wanted: Mapping[str, object]) -> None:
    """Make a module's dict of parameters, buffers or children equal to `wanted`, including the order.

    The order determines the gradient buckets.
    """
    if list(table.keys()) != list(wanted):
        table.clear()
    present = dict(table.items())
    for key, value in wanted.items():
        if present.get(key, ...) is not value:
            table[key] = value


def _write(tensor: torch.Tensor, value: torch.Tensor) -> None:
    """Copy the received `value` into `tensor`, unless the state transfer has already written it there."""
    if not is_plain(tensor) or tensor.data_ptr() == value.data_ptr():
        return
    if any(stride == 0 for stride in tensor.stride()):  # an expanded tensor cannot be written in place
        tensor.data = value.to(tensor.device, copy=True)
        return
    with torch.inference_mode(tensor.is_inference()), torch.no_grad():
        tensor.copy_(value)


def _cannot_create(what: str, why: str) -> JobMismatch:
    return JobMismatch(
        f"the other replicas have changed their model or optimizer during training, and this replica cannot "
        f"create {what}: {why}. Make that change before the first step, or repeat it in `load_state_dict` "
        "before loading the values"
    )
