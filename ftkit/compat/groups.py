"""Provide the deprecated attributes of ftkit's process groups."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import HashStore

from ftkit.compat import deprecated


class DeprecatedGroupNames:
    """The deprecated attributes of `ProcessGroupGloo` and `ProcessGroupNCCL`."""

    def alltoall(self: Any, outputs: Sequence[torch.Tensor], inputs: Sequence[torch.Tensor]) -> dist.Work:
        """Send `inputs[r]` to each rank r, and receive `outputs[r]` from it."""
        deprecated("ProcessGroup.alltoall", "use alltoall_single")
        arguments = list(outputs), list(inputs), dist.AllToAllOptions()
        work: dist.Work = self._launch(lambda backend: backend.alltoall(*arguments))
        return work

    @property
    def raw(self: Any) -> dist.ProcessGroup | None:
        """The current group as a torch process group, or None if the group is aborted or not configured.

        ftkit's `abort` also makes the operations on the returned group fail. However, `abort` does not wait
        for those operations to end.
        """
        deprecated("ProcessGroup.raw", "call the collectives of ftkit's process group")
        if not self.configured:
            return None
        session, kinds = self.session(), dist.ProcessGroup.BackendType
        kind, devices = (kinds.GLOO, ("cpu", "cuda")) if self.takes_host_tensors else (kinds.NCCL, ("cuda",))
        group = dist.ProcessGroup(HashStore(), session.rank, session.size)
        group._set_default_backend(kind)
        for device in devices:
            group._register_backend(torch.device(device), kind, session.backend)
        return group
