"""Decide whether the ranks of a replica group hold copies of one model, or parts of it.

Ranks that hold copies train as under DDP: all ranks of all groups form one plane, and each rank takes its own
samples. Ranks that hold parts all-reduce only with the same rank of the other groups.

The setting `replicated_ranks` decides if it is given. Otherwise DTensors, pipelines, different shapes and
torch's own DDP show that the script parallelizes the model within the group. Plain tensors of equal shapes
may still be divided by hand, so the ranks count as copies only if two of these three signs are present:

* Their weights are equal.
* The script has no process group, through which parts of a model could communicate.
* The model is wrapped in ftkit's DDP, LocalSGD or DiLoCo.

`RankCheck` warns if the remaining cases train apart.
It also warns if the ranks seem to repeat each other's samples. `ftkit.prepare` takes the ranks for copies, so
a script that divides plain tensors by hand cannot pass its model to it.
"""

from __future__ import annotations

import json
import logging
import zlib
from collections.abc import Callable, Iterable

import torch
import torch.distributed as dist

from ftkit.config import Settings
from ftkit.errors import ConfigError, GroupError
from ftkit.runtime.quorum.connections import Connections
from ftkit.runtime.state.digest import checksum
from ftkit.runtime.state.optimizer_state import members_of, parameters_of
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.state.torch_inside import has_torch_ddp

logger = logging.getLogger(__name__)

_TOGETHER = (
    "All ranks must prepare the same loaders in the same order. Leave a loader unprepared if only some ranks "
    "read it, such as one for validation"
)
_OTHER_SHAPES = (
    "the ranks of this replica must hold copies of one model (replicated_ranks), but their parameters have "
    "different shapes. Prepare the same models on all ranks, and put a model that only some ranks have, such "
    "as an EMA, into Manager(state=...)"
)


class Copies:
    """Finds out how many ranks of this replica group hold the same model."""

    def __init__(
        self, settings: Settings, state: StateRegistry, connections: Connections, connect: Callable[[], None]
    ) -> None:
        """`connect` connects the ranks of this group with each other."""
        self._state = state
        self._connections = connections
        self._connect = connect
        self._num_ranks = settings.group_world_size
        self._declared = settings.replicated_ranks
        self._found: bool | None = None
        self._is_ddp = self._is_final = False
        self.differ = False
        """Whether the ranks hold copies that the script has initialized differently."""
        self.look_alike = False
        """Whether the ranks started with equal weights, but were not found to hold copies."""

    @property
    def number(self) -> int:
        """The group's size if its ranks hold copies, and otherwise 1. It may change until `settle`."""
        known = self._found if self._declared is None else self._declared
        return self._num_ranks if (not _is_connected() if known is None else known) else 1

    def declare(self) -> None:
        """Record that the ranks hold copies, which a framework's adapter knows from its settings."""
        if self._num_ranks > 1 and (self._declared is False or (self._is_final and self.number == 1)):
            raise ConfigError(
                "this framework gives each rank a copy of the model, which needs replicated_ranks=True"
            )
        self._declared = True

    def note_model(self, *, is_ddp: bool) -> None:
        """Look at a model that was just wrapped. All ranks must call this method.

        `is_ddp` means that the wrapper is one for unsharded models.
        """
        self._is_ddp |= is_ddp
        if self._num_ranks > 1 and self._declared is None and not self._is_final:
            if is_ddp:
                self._compare()
            elif not self._state.unsharded_weights():
                self._found = False

    def settle(self) -> None:
        """Declare the script's objects and decide for good, before the join. All ranks must call this."""
        self._connect()  # The time limit of the join begins only when the slowest rank is here.
        if not self._is_final:
            self.gather(b"")
            self._find_own_objects()
            self._state.declare_objects()
        if self._num_ranks > 1 and self._declared is not False and not self._is_final:
            self._compare()
        self._is_final, self._connections.copies = True, self.number
        if self.number > 1:
            self._state.declare_copies()
            text = "the %d ranks of this replica hold copies of the model, and each takes its own samples"
            logger.debug(text, self.number)

    def gather(self, payload: bytes) -> list[bytes]:
        """All-gather a loader's bytes over the ranks of this group. A rank that begins to join sends none."""
        self._connect()
        group = self._connections.group_votes
        if self._is_final or group is None:
            return self._connections.gather_aside(payload)
        try:
            parts = group.all_gather(payload)
        except GroupError as error:
            if not payload:
                raise
            raise type(error)(
                f"a rank has exited, or has not prepared this loader ({error}). {_TOGETHER}"
            ) from None
        if any(parts) and not all(parts):
            ranks = [rank for rank, part in enumerate(parts) if part]
            raise ConfigError(f"only the rank(s) {ranks} of this replica have prepared a loader. {_TOGETHER}")
        return parts

    def _find_own_objects(self) -> None:
        """Note the objects that not all ranks have alike, if a wrapper has shown that they hold copies."""
        state = self._state
        group = self._connections.group_votes
        is_unknown = self.number == 1 or not state.models()
        if group is None or state.beside_training or self._connections.agree([is_unknown])[0]:
            return
        shapes = {
            name: _shapes(item, state.divergence.exempt) for name, item in state.objects.by_name.items()
        }
        ranks = [json.loads(one) for one in group.all_gather(json.dumps(shapes).encode())]
        state.objects.own = {name for one in ranks for name, _ in one.items() ^ ranks[0].items()}
        is_wrapped = any(state.objects.by_name.get(name) in state.models() for name in state.objects.own)
        if self._connections.agree([is_wrapped])[0]:
            raise ConfigError(_OTHER_SHAPES)

    def _compare(self) -> None:
        state = self._state
        models = state.models()
        weights = _with_values(state.unsharded_weights())
        frozen = [
            p for p in state.declared_parameters() if not (p.requires_grad or p in state.divergence.exempt)
        ]
        rest = _with_values([*frozen, *(b for model in models for b in model.buffers())] if weights else [])
        if self._declared and self._state.is_sharded():
            raise ConfigError("replicated_ranks is set, but the model is sharded with DTensors")
        shapes = zlib.crc32(repr([tuple(weight.shape) for weight in weights]).encode())
        own = [shapes, checksum(weights), checksum(rest)]
        is_parallel: int = has_torch_ddp(models) or not weights
        self._connect()
        is_parallel, *found = self._connections.agree([is_parallel, *own, *(-n for n in own)])
        same_shapes, same_weights, same_rest = (found[i] == -found[i + 3] for i in range(3))
        if self._declared and not same_shapes:
            raise ConfigError(_OTHER_SHAPES)
        signs = same_weights + (not _is_connected()) + self._is_ddp
        self._found = same_shapes and signs >= 2 and not is_parallel
        self.look_alike = self.number == 1 and bool(weights) and same_shapes and same_weights
        self.differ = self.number > 1 and not (same_weights and same_rest)


def _shapes(item: object, ignored: set[torch.Tensor]) -> int:
    """Return a hash of the shapes of a module's or an optimizer's parameters."""
    found: list[torch.Tensor] = [*item.parameters()] if isinstance(item, torch.nn.Module) else []
    if isinstance(item, torch.optim.Optimizer):
        found = [one for member in members_of(item) for one in parameters_of(member)]
    return zlib.crc32(repr([one.shape for one in _with_values(found) if one not in ignored]).encode())


def _with_values(tensors: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    return [tensor for tensor in tensors if not (torch.nn.parameter.is_lazy(tensor) or tensor.is_meta)]


def _is_connected() -> bool:
    return dist.is_initialized() and dist.get_world_size() > 1
