"""Let layers load their own state dict, although they save entries that they cannot load.

The quantized layers of bitsandbytes are the main example. They save their scales beside the weight, because
`from_pretrained` needs them, but `load_state_dict` refuses those keys. Temporary hooks on the layers take the
entries over, so that they also load through a script's own `load_state_dict` function.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import nn

from ftkit.runtime.state.torch_inside import has_custom_state_dict


@contextmanager
def loading_all_entries(owners: Iterable[object]) -> Iterator[None]:
    """Make the modules among `owners` load every entry that they save, for the duration of the block."""
    layers = {layer for owner in owners if isinstance(owner, nn.Module) for layer in owner.modules()}
    with ExitStack() as handles:
        for layer in filter(has_custom_state_dict, layers):
            hooks = _Hooks()
            handles.enter_context(layer.register_load_state_dict_pre_hook(hooks.before))  # type: ignore[no-untyped-call]
            handles.enter_context(layer.register_load_state_dict_post_hook(hooks.after))  # type: ignore[no-untyped-call]
        yield


def scales_in(state: Mapping[str, Any]) -> dict[str, torch.Tensor]:
    """Return the entries that the layers of bitsandbytes add to a state dict."""
    pattern = r"(^|\.)(SCB|weight_format|weight\.((nested_)?(absmax|quant_map)|quant_state\.\w+))$"
    return {key: value for key, value in state.items() if re.search(pattern, key)}


class _Hooks:
    """The two hooks around the loading of one layer."""

    def before(self, layer: Any, state: Mapping[str, Any], prefix: str, *_: object) -> None:
        self._state = state
        self._prefix = prefix
        if f"{prefix}SCB" in state and getattr(getattr(layer, "weight", None), "SCB", ...) is None:
            # An 8-bit layer moves its scales in the first forward pass, but loads them at the old place.
            layer.weight.SCB = layer.state.SCB

    @torch.no_grad()
    def after(self, layer: nn.Module, result: Any) -> None:
        """Load the refused entries that the layer saves too. Any that then differ stay refused."""
        refused = [key for key in result.unexpected_keys if isinstance(self._state.get(key), torch.Tensor)]
        if not refused:
            return
        own = layer.state_dict(prefix=self._prefix)
        given = {key: self._state[key] for key in refused if key in own}
        if any(key.startswith(f"{self._prefix}weight.quant_state.bitsandbytes") for key in given):
            _load_4bit_scales(layer, given)
        else:
            for key in (key for key in given if own[key].shape == given[key].shape):
                own[key].copy_(given[key])
        loaded = layer.state_dict(prefix=self._prefix)  # An entry may be a copy, or computed on demand.
        for key, value in given.items():
            if torch.equal(loaded[key], value.to(loaded[key].device)):
                result.unexpected_keys.remove(key)


def _load_4bit_scales(layer: Any, entries: Mapping[str, torch.Tensor]) -> None:
    """Let bitsandbytes parse the entries, one of which is JSON with the offset of the scales."""
    weight = layer.weight
    layer.quant_state = weight.quant_state = weight.quant_state.from_dict(dict(entries), weight.device)
