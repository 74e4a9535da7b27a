"""Tell the rank that has caused a hang from the ranks of its group that only wait for it.

The others may wait in the script's own collectives, which ftkit does not see, so the stack decides. In case
of doubt a rank counts as waiting, because no host should be blamed on a guess.
"""

from __future__ import annotations

import linecache
import re
import threading

import torch

_FRAME = re.compile(r'^  File "(.*)", line (\d+) in', re.M)
_STANDARD_LIBRARY = re.compile(r"^<frozen |/lib(64)?/python3[\d.t]*/(?!(site|dist)-packages/)")
_COMMUNICATES = re.compile(
    r"/torch/(distributed/|nn/parallel/|cuda/|accelerator/|futures/|autograd/|_ops\.py)"
    r"|/ftkit/(groups|runtime|algorithms|local)/"
)
_NATIVE_WAIT = re.compile(r"\.(wait|barrier|synchronize)\(")
"""The methods of torch's `Work` and `Store` have no frame, so only their caller's line shows them."""


def may_wait(stacks: str, thread: threading.Thread, gpu: torch.device | None) -> bool:
    """Return whether the training thread may be waiting for another rank. `stacks` is from `own_stacks`."""
    frames = _FRAME.findall(stacks.partition(f"Thread {thread.name!r}")[2].partition("\n\n")[0])
    outer = [frame for frame in frames if not _STANDARD_LIBRARY.search(frame[0])]
    if not outer:
        return True
    path, line = outer[0]
    is_native = outer[0] == frames[0] and _NATIVE_WAIT.search(linecache.getline(path, int(line)))
    return bool(is_native or _COMMUNICATES.search(path)) or (gpu is not None and _is_busy(gpu))


def _is_busy(gpu: torch.device) -> bool:
    """Return whether the GPU has work left. NCCL waits there, and any later line may then block."""
    try:
        torch.cuda.set_device(gpu)  # This thread must not create a context on another rank's GPU.
        return not torch.cuda.default_stream(gpu).query()
    except RuntimeError:
        return True
