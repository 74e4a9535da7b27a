"""Keep the CPU buffer into which a checkpoint's tensors are copied.

The kernel provides each page of new memory when it is first written, which takes many times as long as the
copy itself. Training waits for that copy, from a GPU as from the CPU. The buffer is therefore prepared before
the first checkpoint, and kept between checkpoints. The kernel can still reclaim it when memory is short.
"""

from __future__ import annotations

import mmap
import threading
from collections import deque
from contextlib import suppress
from typing import Final

import numpy as np

PIECE_BYTES: Final = 4 << 20
"""How much memory `prepare` writes at a time. A checkpoint that begins meanwhile waits for one piece."""
_MADV_WIPEONFORK: Final = 18
_MADV_FREE: Final = getattr(mmap, "MADV_FREE", 8)
"""A Python that was built against old headers, such as conda's, lacks the name for Linux's value."""

_spare: deque[mmap.mmap] = deque(maxlen=1)
"""The buffer, while no checkpoint uses it."""
_touching = threading.Lock()
"""Held while `prepare` changes the buffer."""


def take(nbytes: int) -> mmap.mmap:
    """Return a buffer of at least `nbytes` bytes. The spare buffer is used if it is large enough."""
    with suppress(IndexError):
        memory = _spare.pop()
        with _touching:
            is_enough = nbytes <= len(memory)
            unused = nbytes + -nbytes % PIECE_BYTES if is_enough else 0
            if unused < len(memory):
                memory.madvise(mmap.MADV_DONTNEED, unused)
        if is_enough:
            return memory
    # Pages that are never written take no memory. The room lets a share grow when a replica leaves.
    memory = mmap.mmap(-1, 2 * nbytes, flags=mmap.MAP_PRIVATE)
    with suppress(AttributeError, OSError):
        memory.madvise(mmap.MADV_HUGEPAGE)
        memory.madvise(_MADV_WIPEONFORK)  # A data loader's forked worker would keep the pages alive.
    return memory


def give_back(memory: mmap.mmap) -> None:
    """Keep a buffer for the next checkpoint, and allow the kernel to discard its content."""
    with suppress(OSError):  # Without MADV_FREE, the memory is not kept.
        memory.madvise(_MADV_FREE)
        _spare.append(memory)


def prepare(nbytes: int) -> None:
    """Start a thread that writes to the first `nbytes` bytes of the spare buffer.

    Call this only while no checkpoint uses the buffer. The thread stops when a checkpoint takes it.
    """
    give_back(memory := take(nbytes))

    def touch() -> None:
        pages = np.frombuffer(memory, np.uint8, nbytes)
        for start in range(0, nbytes, PIECE_BYTES):
            with _touching:
                if memory not in _spare:
                    return
                pages[start : start + PIECE_BYTES].fill(0)  # numpy releases the GIL for this.
                if start + PIECE_BYTES >= nbytes:
                    memory.madvise(_MADV_FREE)

    threading.Thread(target=touch, name="ftkit-checkpoint-buffer", daemon=True).start()
