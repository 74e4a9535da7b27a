"""Record the adapters of a PEFT model in a checkpoint's metadata, and export one in PEFT's format.

PEFT itself names the tensors while the model is alive, so the export needs neither PEFT nor the base model.
"""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

import torch

from ftkit.checkpoint.export import Model, export, plain_keys
from ftkit.checkpoint.reader import Reader
from ftkit.errors import ConfigError

logger = logging.getLogger(__name__)

ADAPTERS: Final = "adapters"
"""The key under which a manifest's `info` holds the result of `describe_adapters`."""


def describe_adapters(models: Iterable[torch.nn.Module]) -> dict[str, object]:
    """Return each adapter of the first `PeftModel`: its configuration, and PEFT's name for each tensor."""
    peft = sys.modules.get("peft")
    modules = (module for model in models for module in model.modules())
    model: Any = peft and next((one for one in modules if isinstance(one, peft.PeftModel)), None)
    found: dict[str, object] = {}
    if peft is None or model is None:
        return found
    state = model.state_dict()
    keys = dict(zip(map(id, state.values()), plain_keys(list(state)), strict=True))
    for name, config in model.peft_config.items():
        try:  # With "auto", PEFT would ask the Hub whether the embeddings were resized.
            tensors = peft.get_peft_model_state_dict(model, dict(state), name, save_embedding_layers=False)
            names = {key: keys[id(tensor)] for key, tensor in tensors.items()}
            text = json.dumps({**config.to_dict(), "inference_mode": True}, indent=2, default=sorted)
            found[name] = {"config": text, "keys": names}
        except Exception as error:  # For example, prompt tuning computes its tensors. Training must go on.
            logger.info("`ftkit checkpoint export` will not be able to write the adapter %r: %r", name, error)
    return found


def export_adapter(reader: Reader, model: Model, name: str, folder: Path) -> int:
    """Write the files that `PeftModel.from_pretrained` reads into `folder`, and return the tensor count."""
    adapters = reader.manifest.info.get(ADAPTERS, {})
    if name not in adapters:
        raise ConfigError(
            f"the checkpoint describes no PEFT adapter {name!r}; its adapters are {sorted(adapters)}. If an "
            "earlier release of ftkit has written it, resume the job and export a new checkpoint"
        )
    stored = dict(zip(plain_keys(list(model.weights)), model.weights.values(), strict=True))
    adapter = Model(is_certain=True)
    for theirs, key in adapters[name]["keys"].items():
        found = [one for path, one in stored.items() if path == key or path.endswith(f".{key}")]
        if len(found) != 1:  # The PEFT model may be a submodule, so its keys may have a prefix.
            raise ConfigError(f"the model has {len(found)} tensors named {key}; choose another with --model")
        adapter.weights[theirs] = found[0]
    folder.mkdir(exist_ok=True)
    count = export(reader, adapter, folder / "adapter_model.safetensors")
    (folder / "adapter_config.json").write_text(adapters[name]["config"], encoding="utf-8")
    return count
