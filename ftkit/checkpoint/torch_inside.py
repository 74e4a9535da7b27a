"""Wrap the undocumented part of torch that shows whether a tensor has changed during a copy (H7)."""

import torch


def version_of(tensor: torch.Tensor) -> int:
    """Return torch's count of the writes to a tensor. It misses those through `.data`."""
    return 0 if tensor.is_inference() else tensor._version
