"""Let a standby fork its successor, so that torch and ftkit are imported only once on each host.

A successor must be as good as a new process. Any module may create something that two processes must not
share, such as a thread, a temporary folder or a random generator, and no inspection finds all of those. A
process therefore forks only while it has imported nothing but `FORKABLE`.
"""

from __future__ import annotations

import os
import socket
import sys
import time
import warnings
from collections.abc import Sequence

FORKABLE = (
    *("torch", "numpy.random", "torch._dynamo", "sympy"),
    *("ftkit.manager", "ftkit.preparation.prepare", "ftkit.algorithms.ddp", "ftkit.data.samples.loader"),
)
"""The modules that are imported before a fork. `tests/launcher/test_forking.py` shows that this is safe.

torch would otherwise import `torch._dynamo`, and sympy with it, when the script creates its first optimizer.
"""


def fork_successor(descriptors: Sequence[int]) -> bool:
    """Leave a copy of this process to the launcher, and return True in that copy.

    `descriptors` become the copy's standard streams. It writes its process id to the first one. This
    process closes them.
    """
    launcher = os.getppid()
    sys.stdout.flush()
    if pid := _fork():
        os.waitpid(pid, 0)
        for descriptor in descriptors:
            os.close(descriptor)
        return False
    between = os.getpid()
    if _fork():
        os._exit(0)
    os.setsid()
    while os.getppid() == between:
        time.sleep(0.001)
    if os.getppid() != launcher:  # A launcher can wait only for its own children.
        os._exit(0)
    for number, descriptor in enumerate(descriptors):
        os.dup2(descriptor, number)
        os.close(descriptor)
    sys.modules["torch"].default_generator.seed()  # Python has given `random` a new seed itself.
    sys.modules["numpy.random"].seed()
    sys.modules["sympy.core.random"].seed()
    try:
        with socket.socket(fileno=os.dup(0)) as orders:
            orders.send(b"%d" % os.getpid())
    except OSError:  # The launcher no longer wants this standby, and does not know which process to kill.
        os._exit(0)
    return True


def _fork() -> int:
    with warnings.catch_warnings():
        # Python counts the threads of OpenBLAS, which ends them before a fork and starts them when needed.
        warnings.simplefilter("ignore", DeprecationWarning)
        return os.fork()
