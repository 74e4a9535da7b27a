"""Record the configuration of Hugging Face models in a checkpoint's metadata, and export such a model.

transformers itself writes the configuration while the model is alive, so the export does not need it.
"""

from __future__ import annotations

import copy
import logging
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

import torch

from ftkit.checkpoint.export import Model, export, plain_keys, plain_weights
from ftkit.checkpoint.reader import Reader
from ftkit.errors import ConfigError

logger = logging.getLogger(__name__)

PRETRAINED: Final = "pretrained"
"""The key under which a manifest's `info` holds the result of `describe_pretrained`."""


def describe_pretrained(models: Iterable[torch.nn.Module]) -> list[dict[str, object]]:
    """Return the JSON files of each outermost `PreTrainedModel`, and the key and shape of each tensor."""
    modeling = sys.modules.get("transformers.modeling_utils")
    found: list[dict[str, object]] = []
    for model in models if modeling else ():
        for prefix, module in _outermost(model, "", modeling and modeling.PreTrainedModel):
            try:
                found.append({"prefix": plain_keys([prefix])[0], **_describe(module)})
            except Exception as error:  # A configuration may hold any object. Training must go on.
                logger.info("`ftkit checkpoint export` will not be able to write config.json: %r", error)
    return found


def _outermost(module: torch.nn.Module, prefix: str, kind: Any) -> Iterator[tuple[str, Any]]:
    if not isinstance(module, kind):
        for name, child in module.named_children():
            yield from _outermost(child, f"{prefix}{name}.", kind)
    elif not hasattr(module, "peft_config"):  # Its keys would not fit the plain model.
        yield prefix, module


def _describe(model: Any) -> dict[str, object]:
    config = copy.deepcopy(model.config)
    config.architectures = [type(model).__name__.removeprefix("FSDP")]
    files = {"config.json": config.to_json_string()}
    if model.can_generate():
        files["generation_config.json"] = model.generation_config.to_json_string()
    state = {key: value for key, value in model.state_dict().items() if torch.is_tensor(value)}
    return {
        "files": files,
        "shapes": dict(
            zip(plain_keys(list(state)), (list(one.shape) for one in state.values()), strict=True)
        ),
        "is_trained": any(parameter.requires_grad for parameter in model.parameters()),
    }


def find_pretrained(reader: Reader, model: Model) -> list[dict[str, Any]]:
    """Return the described models whose tensors `model` has. Frozen ones count only if there is no other."""
    shapes = {key: list(entry.whole_shape) for key, (_, entry) in plain_weights(model).items()}
    found = [
        one
        for one in reader.manifest.info.get(PRETRAINED, ())
        if all(shapes.get(one["prefix"] + key) == shape for key, shape in one["shapes"].items())
    ]
    found = [one for one in found if one["is_trained"]] or found
    return [one for at, one in enumerate(found) if one not in found[:at]]


def export_pretrained(reader: Reader, model: Model, found: list[dict[str, Any]], folder: Path) -> int:
    """Write the files that `from_pretrained` reads into `folder`, and return the tensor count."""
    if len(found) > 1:
        raise ConfigError(
            "several Hugging Face models fit these weights, so one folder cannot hold them; export to a file "
            "whose name ends in .safetensors"
        )
    stored = plain_weights(model)
    weights = {key: stored[found[0]["prefix"] + key] for key in found[0]["shapes"]}
    folder.mkdir(exist_ok=True)
    count = export(reader, Model(is_certain=True, weights=weights), folder / "model.safetensors")
    for name in found[0]["files"].keys() & {"config.json", "generation_config.json"}:
        (folder / name).write_text(found[0]["files"][name], encoding="utf-8")
    return count
