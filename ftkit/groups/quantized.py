"""All-reduce a tensor as int8 or int4, which sends a quarter or an eighth of the bytes of float32.

All ranks get bit-identical results. The tensor is split into one part per rank. Rank r receives part r from
every rank, adds the parts in float32 in rank order, and sends the quantized sum to all ranks, so every rank
decodes the same bytes. The codecs have no state. The caller decides whether to quantize.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

import torch
from torch.distributed import Work

from ftkit.errors import ConfigError
from ftkit.groups.base import ProcessGroup
from ftkit.groups.halves import HalvedWork

Quantize = bool | Literal["int8", "int4"]

_SMALLEST = 1e-30
"""The smallest magnitude that is worth encoding.

If all values in a block are closer to zero than this, the block is sent as zeros.
"""

_SLICE = 2**17
"""The number of elements that are encoded at a time, so that they stay in the CPU cache."""


@dataclass(frozen=True, slots=True)
class Codec:
    """A format for sending float32 values as small integers.

    The values are split into blocks of `block` values. Each block has one scale, which is its largest
    magnitude divided by `most`. Each value is divided by the scale and rounded to an integer from `-most` to
    `most`.
    """

    name: str
    most: int
    block: int

    @property
    def packed(self) -> bool:
        """Return True if one byte holds two values."""
        return self.most < 8

    def num_bytes(self, count: int) -> int:
        """Return the encoded size in bytes of `count` values, where `count` is a multiple of `block`."""
        return count // self.block * 4 + (count // 2 if self.packed else count)

    def _slices(self, values: torch.Tensor, data: torch.Tensor) -> Iterator[tuple[torch.Tensor, ...]]:
        """Yield the values, their scales and their codes in slices, each with one row or scale per block.

        `data` holds the scales of all blocks, followed by their codes.
        """
        blocks = values.view(-1, self.block)
        width = self.block // 2 if self.packed else self.block
        boundary = 4 * len(blocks)
        parts = blocks, data[:boundary].view(torch.float32), data[boundary:].view(len(blocks), width)
        for begin in range(0, len(blocks), step := _SLICE // self.block):
            yield tuple(part[begin : begin + step] for part in parts)

    def encode(self, values: torch.Tensor, out: torch.Tensor) -> None:
        """Quantize float32 `values` into the byte tensor `out`.

        `values.numel()` must be a multiple of `block`.
        """
        for part, scales, codes in self._slices(values, out):
            largest = torch.linalg.vector_norm(part, float("inf"), dim=1)
            largest.masked_fill_(largest < _SMALLEST, 0.0)
            scales[:] = largest / self.most
            factor = (self.most / largest).masked_fill_(largest == 0.0, 0.0)
            whole = (part * factor[:, None]).round_().to(torch.int8)
            if self.packed:
                pairs = whole.add_(8).view(torch.uint8).view(*codes.shape, 2)
                torch.bitwise_or(pairs[..., 0], pairs[..., 1] << 4, out=codes)
            else:
                codes.copy_(whole.view(torch.uint8))

    def decode(self, data: torch.Tensor, out: torch.Tensor) -> None:
        """Decode bytes into the float32 tensor `out`, whose size gives the number of values."""
        for part, scales, codes in self._slices(out, data):
            if self.packed:
                both = torch.stack((codes & 15, codes >> 4), dim=2).view(len(part), self.block)
                part.copy_(both.view(torch.int8) - 8)
            else:
                part.copy_(codes.view(torch.int8))
            part.mul_(scales[:, None])


INT8 = Codec("int8", 127, 256)
INT4 = Codec("int4", 7, 64)


def codec_of(quantize: Quantize) -> Codec | None:
    """Return the quantization format that the option `should_quantize` selects, or None if it is False.

    Raises:
        ConfigError: the value names no codec.
    """
    found = {False: None, True: INT8, "int8": INT8, "int4": INT4}
    if quantize not in found:
        raise ConfigError(f'should_quantize must be False, True, "int8" or "int4", not {quantize!r}')
    return found[quantize]


class QuantizedWork(HalvedWork):
    """A pending all-reduce that sends its values as int8 or int4.

    Rounding changes the values. If the tensor `sent` is given, it receives this rank's values after rounding.
    The caller can then compute the rounding error and compensate for it later (error feedback). The `sent`
    tensors of all ranks add up to the result.
    """

    def __init__(
        self, group: ProcessGroup, tensor: torch.Tensor, codec: Codec, sent: torch.Tensor | None = None
    ) -> None:
        super().__init__(group, tensor)
        self._codec = codec
        self._sent = sent
        self._rank = group.rank
        ranks = group.size
        blocks = -(-tensor.numel() // codec.block)
        self._count = -(-blocks // ranks) * codec.block
        """The number of values that each rank sums.

        The tensor is split into one part of this size per rank.
        """
        size = codec.num_bytes(self._count)
        self._mine, self._theirs = (
            torch.empty(ranks, size, dtype=torch.uint8, device=tensor.device) for _ in range(2)
        )
        self._parts = tensor.new_zeros(ranks, self._count, dtype=torch.float32)
        self._values = self._parts.view(-1)[: tensor.numel()].view(tensor.shape)
        self._values.copy_(tensor)
        for values, data in zip(self._parts, self._mine, strict=True):
            codec.encode(values, data)
            if sent is not None:
                codec.decode(data, values)
        if sent is not None:
            sent.copy_(self._values)
        self.num_bytes = 2 * (ranks - 1) * size
        """The number of bytes that this rank sends to other ranks."""
        self._inner = group.alltoall_single(self._theirs, self._mine, [1] * ranks, [1] * ranks)

    def _turn(self) -> Work:
        """Sum the part of the tensor that is assigned to this rank, and send the sum to all ranks.

        The contributions of the ranks are added in rank order.
        """
        total = self._parts[0]
        part = self._parts.new_empty(self._count)
        self._codec.decode(self._theirs[0], total)
        for data in self._theirs[1:]:
            self._codec.decode(data, part)
            total.add_(part)
        self._codec.encode(total, self._mine[0])
        # Count the rounding error of the sum as something that this rank did not send.
        if self._sent is not None:
            self._codec.decode(self._mine[0], part)
            mine = self._sent.view(-1)[self._rank * self._count :][: self._count]
            mine.sub_(total.sub_(part)[: len(mine)])
        return self._group.allgather_into_tensor(self._theirs.view(-1), self._mine[0])

    def _end(self) -> None:
        for values, data in zip(self._parts, self._theirs, strict=True):
            self._codec.decode(data, values)
        self._tensor.copy_(self._values)
