"""Describe the structure of the registered models and optimizers, so that a peer can reproduce it."""

from __future__ import annotations

import weakref
from collections.abc import Mapping, Sequence

import msgspec
import torch
from torch import nn

from ftkit import migrations
from ftkit.runtime.state.structure import derived
from ftkit.runtime.state.structure.blueprints import Blueprint, blueprint_of, kind_of, name_of
from ftkit.runtime.state.structure.specs import (
    ModuleSpec,
    OptimizerSpec,
    Structure,
    is_plain,
    join,
    shape_of,
    spec_of,
)
from ftkit.runtime.state.torch_inside import (
    buffers_of,
    children_of,
    ignored_by_ddp,
    non_persistent_of,
    parameters_of,
)
from transport.state.dtypes import NAMES


class Declared:
    """A registered model, and the structure that the model had when it was registered.

    A newly started replica begins with that same structure.
    """

    def __init__(self, model: nn.Module) -> None:
        self.model = model
        self.modules = weakref.WeakValueDictionary(model.named_modules())
        self.children = {path: list(children_of(module).keys()) for path, module in self.modules.items()}
        self.buffers = {
            (path, name): shape_of(buffer)
            for path, module in self.modules.items()
            for name, buffer in buffers_of(module).items()
            if buffer is not None
        }
        # Not weak references: torch cannot swap a tensor that has one, as `Module.to` may do.
        self.parameters: dict[torch.Tensor, tuple[int, ...] | None] = {
            p: shape_of(p) for p in model.parameters()
        }

    def is_local(self, path: str) -> bool:
        """Return whether the script has told DDP not to synchronize the buffer at `path`."""
        return path in ignored_by_ddp(self.model)


class Description:
    """A record of the structure of the models and optimizers, from which a peer can reproduce it."""

    def __init__(self, models: Mapping[str, Declared], optimizers: Sequence[torch.optim.Optimizer]) -> None:
        self.values: dict[str, torch.Tensor] = {}
        """The tensors that are sent with the description, because the script's state may lack them.

        These are tensors that were added during training, and non-persistent buffers.
        """
        self.blueprints: dict[str, Blueprint] = {}
        self.structure = Structure({}, [], [], {})
        self._numbers: dict[int, int] = {}
        for name, declared in models.items():
            self.structure.models[name] = self._model(name, declared)
        in_models = len(self._numbers)
        for optimizer in optimizers:
            groups = [[self._number(p) for p in group["params"]] for group in optimizer.param_groups]
            self.structure.optimizers.append(OptimizerSpec(name_of(type(optimizer)), groups))
            for parameter in (p for group in optimizer.param_groups for p in group["params"]):
                number = self._number(parameter)
                if number >= in_models and any(parameter in d.parameters for d in models.values()):
                    self.structure.orphans[number] = self._alias(parameter, models)
                    self._send(f"orphan {number}", parameter)
        self.options = [[_options(group) for group in optimizer.param_groups] for optimizer in optimizers]

    def as_state(self) -> dict[str, object]:
        """Return the description in the form in which it is sent."""
        structure = msgspec.json.encode(self.structure).decode()
        return migrations.STRUCTURE.stamp(
            {
                "structure": structure,
                "values": self.values,
                "blueprints": self.blueprints,
                "options": self.options,
            }
        )

    def _number(self, parameter: torch.Tensor) -> int:
        if id(parameter) not in self._numbers:
            self._numbers[id(parameter)] = len(self._numbers)
            self.structure.parameters.append(spec_of(parameter))
        return self._numbers[id(parameter)]

    def _alias(self, orphan: torch.Tensor, models: Mapping[str, Declared]) -> int | None:
        """Return the index of the model parameter that shares its memory with `orphan`, or None.

        `orphan` is a parameter that an optimizer still holds, although it was removed from its model.
        """
        current = (p for declared in models.values() for p in declared.model.parameters() if is_plain(p))
        return next((self._number(p) for p in current if is_plain(orphan) and p.is_set_to(orphan)), None)

    def _send(self, key: str, tensor: torch.Tensor) -> None:
        if is_plain(tensor) and tensor.dtype in NAMES:
            self.values[key] = tensor.detach()

    def _model(self, name: str, declared: Declared) -> list[ModuleSpec]:
        modules = list(declared.model.named_modules())
        numbers = {id(module): number for number, (_, module) in enumerate(modules)}
        origins = {id(module): path for path, module in declared.modules.items()}
        specs = []
        for path, module in modules:
            origin = origins.get(id(module))
            children = dict(children_of(module).items())
            spec = ModuleSpec(
                path=path,
                kind=kind_of(module),
                origin=origin,
                training=module.training,
                children={n: None if child is None else numbers[id(child)] for n, child in children.items()},
                removed=[] if origin is None else [n for n in declared.children[origin] if n not in children],
                parameters={
                    n: None if p is None else self._number(p) for n, p in parameters_of(module).items()
                },
                buffers={n: None if b is None else spec_of(b) for n, b in buffers_of(module).items()},
                non_persistent=sorted(non_persistent_of(module)),
                hooks=derived.hooks_of(module),
                parametrized=list(derived.parametrizations_of(module)),
            )
            is_resized = self._send_changed(name, declared, module, spec)
            # The admission ignores parametrizations, so a joiner may lack even the declared ones.
            if origin is None or is_resized or "parametrizations" in path.split("."):
                self.blueprints[join(name, path)] = blueprint_of(module)
            specs.append(spec)
        return specs

    def _send_changed(self, name: str, declared: Declared, module: nn.Module, spec: ModuleSpec) -> bool:
        """Find the module's tensors that a newly started replica may lack, and add them to `self.values`.

        Return True if a parameter is new or has changed its shape.
        """
        is_resized = False
        for key, parameter in parameters_of(module).items():
            if parameter is not None and declared.parameters.get(parameter, "new") != shape_of(parameter):
                self._send(join(name, spec.path, key), parameter)
                is_resized = True
        for key, buffer in buffers_of(module).items():
            if buffer is None or declared.is_local(join(spec.path, key)):
                continue
            before = "new" if spec.origin is None else declared.buffers.get((spec.origin, key), "new")
            if key in spec.non_persistent or before != shape_of(buffer):
                self._send(join(name, spec.path, key), buffer)
        for hook in spec.hooks:
            if hook.kind == derived.PRUNE:  # further pruning ranks the weights of the last forward pass
                self._send(join(name, spec.path, hook.name), getattr(module, hook.name))
        return is_resized


def _options(group: Mapping[str, object]) -> dict[str, object]:
    """Return the hyperparameters of a parameter group that are plain values, such as `lr` and `betas`.

    They are sent with the structure because the script's state may not include the optimizer.
    """

    def is_simple(value: object) -> bool:
        if isinstance(value, tuple | list):
            return type(value) in (tuple, list) and all(map(is_simple, value))
        return value is None or type(value) in (bool, int, float, str)

    return {name: value for name, value in group.items() if name != "params" and is_simple(value)}
