"""Give a restarted replica its own buffers back, if the script does not broadcast them.

A real fault replaces them with a peer's. That is no mistake of the port, but it changes each later
validation, and would hide or imitate the mistakes that the check looks for.
"""

from __future__ import annotations

from pathlib import Path

from safetensors.torch import load, save

from ftkit.algorithms.replica import Replica
from ftkit.manager import Manager, passes_of, state_of
from ftkit.runtime.state.digest import plain_tensors


def has_own_buffers(manager: Manager) -> bool:
    """Return whether a wrapped model has buffers that it does not broadcast."""
    wrapped = (one.buffers for one in passes_of(manager).replicas if isinstance(one, Replica))
    return any(buffers.tensors() and not buffers.broadcasts for buffers in wrapped)


def keep_buffers(manager: Manager, path: Path, *, is_restart: bool) -> None:
    """Store the buffers of all models before the fault, or load them after it. An EMA may copy buffers."""
    tensors = plain_tensors(one for model in state_of(manager).models() for one in model.buffers())
    buffers = {f"{number} {[*tensor.shape]}": tensor for number, tensor in enumerate(tensors)}
    if not path.exists():
        copies = {name: tensor.to("cpu", copy=True).contiguous() for name, tensor in buffers.items()}
        path.write_bytes(save(copies))
    elif is_restart:
        saved = load(path.read_bytes())
        for name in buffers.keys() & saved.keys():
            buffers[name].copy_(saved[name])
