"""Offer the replicas of the current step as a torch process group, for FSDP2's hook and for metrics."""

from __future__ import annotations

import torch
import torch.distributed as dist

from ftkit.errors import ConfigError
from ftkit.torchft.groups import ProcessGroup, Works
from ftkit.torchft.refusals import MESH, refuses
from ftkit.torchft.replica import Manager

_REFUSED = (
    "reconfigure get_reconfigure_handle supports_reconfigure set_rank_info set_timeout parent "
    "num_active_work broadcast_one alltoall_base allreduce_coalesced allgather_into_tensor_coalesced "
    "reduce_scatter_tensor_coalesced allgather barrier broadcast recv send reduce_scatter"
)


@refuses(f"this group does not support {{name}}, but only all-reduces, and {MESH}", _REFUSED)
class ManagedProcessGroup(ProcessGroup):
    """A `group` for all-reduces over the replicas of the current step, or between steps of the last one.

    A failed all-reduce does not raise. Within a step, it makes all replicas repeat that step.
    """

    def __init__(self, manager: Manager) -> None:
        if not isinstance(manager, Manager):
            raise ConfigError(f"ManagedProcessGroup needs a Manager from ftkit.torchft. Note that {MESH}")
        super().__init__()
        self._manager = manager

    def allreduce(self, tensors: list[torch.Tensor], opts: object) -> dist.Work:  # type: ignore[override]
        """Reduce each tensor in place. `opts` is a `ReduceOp`, or options that contain one."""
        operation = getattr(opts, "reduceOp", opts)
        return Works(*(self._manager.allreduce(tensor, reduce_op=operation) for tensor in tensors))

    def size(self) -> int:
        """Return the number of replicas in the current step."""
        return self._manager.num_participants()

    def errored(self) -> Exception | None:
        """Return the first error of this step, if any."""
        return self._manager.errored()

    def abort(self, errored: bool = True) -> None:
        """Fail the current step."""
        self._manager.report_error(RuntimeError("the script has aborted its ManagedProcessGroup"))

    def shutdown(self) -> None:
        """Do nothing, because the manager owns the connections."""
