"""List a model's parameters in a form that training does not change.

The list is used to check that a joining replica has the same model as its peers.
"""

from __future__ import annotations

from torch import nn

from ftkit.core.model import ANY_SHAPE
from ftkit.runtime.state.structure.derived import underived_parameters
from ftkit.runtime.state.structure.specs import join, spec_of


def layout_of(name: str, model: nn.Module) -> list[str]:
    """Return one line `name shape dtype` for each parameter, ignoring any pruning or parametrization.

    Buffers are not listed, because training may add and resize them.
    """
    lines = []
    for path, module in model.named_modules():
        if "parametrizations" in path.split("."):
            continue
        # Pruning reorders the parameters. In reverse order a difference is reported for `weight`, not `bias`.
        for key, parameter in sorted(underived_parameters(module).items(), reverse=True):
            spec = spec_of(parameter)
            shape = ANY_SHAPE if spec.shape is None else list(spec.shape)
            lines.append(f"{join(name, path, key)} {shape} {spec.dtype}")
    return lines
