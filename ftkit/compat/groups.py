"""Provide the deprecated attributes of ftkit's process groups."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist

from ftkit.compat import deprecated


class DeprecatedGroupNames:
    """The deprecated attributes of `ProcessGroupGloo` and `ProcessGroupNCCL`."""

    def alltoall(self: Any, outputs: Sequence[torch.Tensor], inputs: Sequence[torch.Tensor]) -> dist.Work:
        """Send `inputs[r]` to each rank r, and receive `outputs[r]` from it."""
        deprecated("ProcessGroup.alltoall", "use alltoall_single")
        work: dist.Work = self.call_backend("alltoall", list(outputs), list(inputs), dist.AllToAllOptions())
        return work

    @property
    def raw(self: Any) -> dist.ProcessGroup | None:
        """The current group as a torch process group, or None if the group is aborted or not configured.

        ftkit's `abort` also makes the operations on the returned group fail. However, `abort` does not wait
        for those operations to end.
        """
        deprecated("ProcessGroup.raw", "call the collectives of ftkit's process group")
        return self._as_torch_group() if self.configured else None
