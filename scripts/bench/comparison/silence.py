"""Make the sockets of a suspended process drop all packets, as if its host had lost power.

The kernel of a process that is only suspended still acknowledges data and accepts connections. A filter on
each of the process's own sockets stops that, and needs neither a network namespace nor a firewall rule.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import socket
import struct
from pathlib import Path

from ftkit.errors import ConfigError
from ftkit.keeper.linux import copy_descriptor, open_pidfd
from ftkit.keeper.processes import is_ending, is_suspended
from ftkit.lab.faults.strikes import confirm

_SO_ATTACH_FILTER = 26
_DROP = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))
"""The classic BPF program `ret #0`, which accepts no byte of any packet."""


def drop_packets(pid: int) -> None:
    """Wait until a descendant that has received SIGSTOP is suspended, and silence its sockets for good."""
    confirm(lambda: is_suspended(pid) or is_ending(pid), f"process {pid} was not suspended")
    try:
        with contextlib.suppress(ProcessLookupError, FileNotFoundError), contextlib.ExitStack() as stack:
            stack.callback(os.close, pidfd := open_pidfd(pid))
            if not is_ending(pid):
                for path in Path(f"/proc/{pid}/fd").iterdir():
                    if path.is_socket():
                        _silence(copy_descriptor(pidfd, int(path.name)))
    except OSError as error:
        raise ConfigError(
            f"cannot make process {pid} drop packets: {error}; that needs Linux 5.6 and the right to trace "
            "child processes, which a container gets with --cap-add SYS_PTRACE"
        ) from error


def _silence(descriptor: int) -> None:
    with socket.socket(fileno=descriptor) as sock:
        if sock.family in (socket.AF_INET, socket.AF_INET6):
            sock.setsockopt(
                socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(_DROP))
            )
