"""Copy the training state between two ranks while the sending rank keeps training.

A copy has two parts. The `Outline` is taken at a step boundary, and has the state's structure, numbers and
small tensors. The large tensors are read from the sender's live memory afterwards, so they may be outdated or
torn. Nothing verifies them, because every byte is compared later (invariant I14).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import closing

import msgspec
import torch

from ftkit.runtime.state.region import MIN_BYTES, Region
from transport import HTTPTransport
from transport.source.offer import OFFER
from transport.state.destination import Destination
from transport.state.encoded import encode
from transport.state.manifest import Manifest, TensorEntry, dump, parse
from transport.state.tensors import memory_of, memory_view

SMALL_STATE = 16 << 20
"""The size in bytes up to which a state is copied at one moment."""


class Outline(msgspec.Struct, frozen=True):
    """A state without the content of its large tensors."""

    manifest: bytes
    blocks: dict[int, bytes]
    """The content of the other tensors, by the number of their block in the manifest."""
    is_whole: bool
    """Whether `blocks` has all tensors."""


class LiveState:
    """One rank's large tensors, which it offers to its peers and can fill from theirs."""

    def __init__(self, transport: HTTPTransport) -> None:
        self.transport = transport
        self.regions: dict[str, Region] = {}
        """The memory of each large tensor by its name. Tensors that share their memory count once."""
        self.nbytes = 0
        """The size of the whole state."""

    def note(self, saved: object) -> None:
        """Find the large tensors in a result of `StateRegistry.save`, and offer them to the peers."""
        encoded = encode(saved)
        self._offer(encoded.manifest, encoded.blocks)

    def _offer(self, manifest: Manifest, memories: Sequence[torch.Tensor]) -> None:
        named = ((entry.name, memories[block]) for block, entry in _first_entries(manifest).items())
        self.regions = {name: Region.of(memory_of(one)) for name, one in named if one.nbytes >= MIN_BYTES}
        self.nbytes = manifest.size
        self.transport.offer(self.regions)

    def outline(self, saved: object) -> Outline:
        """Do what `note` does, and return the outline of the state."""
        encoded = encode(saved, chunk_bytes=self.transport.chunk_bytes)
        manifest = encoded.manifest
        blocks = {}
        room = SMALL_STATE
        self._offer(manifest, encoded.blocks)
        for block, entry in sorted(_first_entries(manifest).items(), key=lambda item: item[1].nbytes_spanned):
            memory = encoded.blocks[block]
            # Integers are often indices or serialized objects, which a script cannot load if they are torn.
            is_wanted = manifest.size <= SMALL_STATE or "float" not in entry.dtype
            if memory.nbytes < MIN_BYTES or (is_wanted and memory.nbytes <= room):
                blocks[block], room = bytes(memory_view(memory.cpu())), room - memory.nbytes
        return Outline(dump(manifest), blocks, len(blocks) == len(manifest.blocks))

    def forget_temporaries(self) -> None:
        """Stop offering the tensors that `state_dict` has created. Call this after releasing its result."""
        self.regions = {name: region for name, region in self.regions.items() if region.exists}
        self.transport.offer(self.regions)

    @staticmethod
    def fill(
        outline: Outline,
        before_write: Callable[[], None],
        into: object,
        fetch: Callable[[Mapping[str, torch.Tensor]], object],
    ) -> object:
        """Fill the tensors of `into` from an outline, and return the state. `fetch` fills the large ones."""
        manifest = parse(outline.manifest)
        with closing(Destination(manifest, into)) as destination:
            present = destination.memories(new=False)
            memories = destination.memories(new=True)
            large = {}
            before_write()
            for block, entry in _first_entries(manifest).items():
                memory = memories[block]
                data = outline.blocks.get(block)
                assert memory is not None, "every block has a place"
                if data is None:
                    large[entry.name] = memory.zero_() if present[block] is None else memory
                elif data:
                    memory.copy_(torch.frombuffer(bytearray(data), dtype=torch.uint8))
            if large:
                fetch(large)
            destination.accept_all()
            return destination.result()

    def memories(self) -> dict[str, torch.Tensor]:
        """Return the memory of each large tensor that still exists."""
        return {name: found for name, one in self.regions.items() if (found := one.memory()) is not None}

    def abort(self) -> None:
        """End a running download of a peer's live tensors. Any thread may call this method."""
        self.transport.abort(OFFER)


def _first_entries(manifest: Manifest) -> dict[int, TensorEntry]:
    """Return for each block the tensor whose name sorts first, which gives the block its name."""
    return {entry.block: entry for entry in sorted(manifest.tensors, key=lambda e: e.name, reverse=True)}
