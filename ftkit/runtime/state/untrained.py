"""Refuse to run a model whose training this replica has skipped, until it gets the trained weights."""

from __future__ import annotations

from contextlib import suppress
from typing import NoReturn

from torch import nn

from ftkit.errors import JobMismatch

_HOOK = "ftkit_untrained"
"""The attribute of a marked layer. It holds the hook's handle, and `deepcopy` gives a copy its own."""


def mark_untrained(model: nn.Module) -> None:
    """Make each trainable layer raise an error in its forward pass, until a state dict is loaded into it."""
    for layer in model.modules():
        if any(p.requires_grad for p in layer.parameters(recurse=False)) and _HOOK not in vars(layer):
            with suppress(RuntimeError):  # TorchScript modules do not accept hooks.
                vars(layer)[_HOOK] = layer.register_forward_pre_hook(_refuse)
                layer.register_load_state_dict_post_hook(unmark)  # type: ignore[no-untyped-call]


def unmark(model: nn.Module, *_: object) -> None:
    """Let a model run again, because it has received weights or will receive them when it joins."""
    for layer in model.modules():
        if _HOOK in vars(layer):
            vars(layer).pop(_HOOK).remove()


def _refuse(*_: object) -> NoReturn:
    raise JobMismatch(
        "the script runs a model that is untrained on this replica, because its peers had finished that "
        "training before it started. Set checkpoint_dir, so that a restarted replica loads the result, or "
        "add the model to the state of the next training and use it only there"
    )
