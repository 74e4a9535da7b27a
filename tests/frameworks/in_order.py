"""What a plain script needs to read samples in the order in which ftkit deals them out."""

from __future__ import annotations

from collections.abc import Iterator

from torch.utils.data import Sampler

from ftkit.config import lightning_seed
from ftkit.data.stream import Stream


class InOrder(Sampler[int]):
    """The order in which ftkit deals samples out."""

    def __init__(self, length: int) -> None:
        self.length = length
        self.start = 0

    def __len__(self) -> int:
        return self.length

    def __iter__(self) -> Iterator[int]:
        start, self.start = self.start, self.start + self.length
        return iter(Stream(self.length, seed=lightning_seed()).indices([(start, self.start)]))
