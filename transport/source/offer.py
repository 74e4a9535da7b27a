"""Let other processes download tensors that this process is still using.

Such a set of tensors is called an offer. A replica that is about to join copies the offer early, so that the
real state transfer has less to send.

The offered tensors may change or disappear at any time, so the copy may be wrong. The joining replica must
therefore still fetch a published state afterwards. That fetch compares checksums, and replaces whatever is
out of date.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterator, Mapping
from typing import Any, Final, Protocol, cast

import msgspec

from transport.source.memory import Memory
from transport.source.publication import Publication
from transport.state.manifest import describe_bytes, find

OFFER: Final = "~ahead"
"""The special version name under which a process serves tensors that it is still using."""


class Offered(Protocol):
    """A tensor that peers may copy while this process keeps using it. Server threads call its methods.

    An object whose attribute `is_cpu` is true also has `view(low, high)`, which returns the bytes without a
    copy. The transport passes such a view only to system calls.
    """

    @property
    def nbytes(self) -> int:
        """Return the size in bytes."""

    def read(self, low: int, high: int) -> Iterator[memoryview]:
        """Yield copies of bytes `low` to `high`. Raise `OSError` if the tensor no longer exists."""


def publication_of(tensors: Mapping[str, Offered], chunk: int) -> Publication:
    """Wrap the offered tensors in a `Publication`, so that the server can send them like a state.

    The state is a dict of flat uint8 tensors. Each call gives it a new random `etag`, so clients can tell
    that the set of tensors was replaced.
    """
    offered = list(tensors.values())
    manifest = describe_bytes(OFFER, chunk, {name: tensor.nbytes for name, tensor in tensors.items()})

    def views(start: int, end: int) -> Iterator[memoryview]:
        for number, low, high in find(manifest.blocks, start, end):
            yield from offered[number].read(low, high)

    def direct(start: int, end: int) -> Iterator[memoryview]:
        for number, low, high in find(manifest.blocks, start, end):
            yield cast("Any", offered[number]).view(low, high)

    memory = Memory(views, on_cpu=False)  # Each view is a temporary copy, like that of a GPU tensor.
    memory.direct = Memory(direct) if all(getattr(tensor, "is_cpu", False) for tensor in offered) else None
    return Publication(msgspec.structs.replace(manifest, etag=secrets.token_hex(16)), memory, is_live=True)
