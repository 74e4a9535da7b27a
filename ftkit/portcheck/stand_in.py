"""Stand in for a rank of a check, which a server forks after it has imported the script's libraries.

python stand_in.py CHECK_PID SHIFT FOLDER train.py --lr 0.1

The launcher starts this file, which imports only the standard library. It passes its output streams and its
variables to the server (`fork_server.py`), and exits with the code of the forked process. If no server can be
used, it runs the probe itself.

Libraries read variables such as `RANK` during their import, so each environment has its own server. Forked
processes also share the seed of Python's hashes, which would hide a script that depends on a set's order.
There are therefore two servers for each environment. Neighbouring replicas use different ones, and `SHIFT`
exchanges them after the undisturbed run.
"""

from __future__ import annotations

import hashlib
import importlib
import json
import os
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

_PER_START = ("FTKIT_", "MASTER_PORT", "REPLICA_GROUP_ID", "TORCHELASTIC_")
"""The prefixes of the variables that change between starts, and that are read only after the imports."""


def _run_forked(check: str, shift: str, folder: str, *script: str) -> int | None:
    """Return the exit code of the forked process, or None if the server has forked none."""
    own = {name: value for name, value in os.environ.items() if name.startswith(_PER_START)}
    shared = dict(sorted(os.environ.items() - own.items()))
    number = (int(own["FTKIT_REPLICA_INDEX"]) + int(shift)) % 2
    name = hashlib.sha256(ascii((shared, number)).encode()).hexdigest()[:16]
    private = Path(folder).parent  # Only the user can enter it. Its path may be too long for a socket.
    address = f"/proc/self/fd/{os.open(private, os.O_PATH)}/{name}"
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(address)  # This fails if another rank has started the server.
        listener.listen()
        subprocess.Popen(
            [sys.executable, "-m", "ftkit.portcheck.fork_server", f"--serve={private}", check, *script],
            env=shared,
            stdin=listener.fileno(),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,  # After a failed import, each rank shows the error itself.
            start_new_session=True,
        )
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        connection.connect(address)
        socket.send_fds(connection, [json.dumps([folder, own]).encode()], [0, 1, 2])
        if connection.recv(16):
            return int(connection.recv(16) or 1)
    return None


def main() -> None:
    """Run the rank that the command line describes."""
    # A process that starts with torch has been forked from a server already.
    code = None if "torch" in sys.modules else _run_forked(*sys.argv[1:])
    if code is None:
        sys.argv[1:], sys.path[0] = sys.argv[3:], os.getcwd()
        importlib.import_module("ftkit.portcheck.probe").main()
    sys.exit(code)


if __name__ == "__main__":
    main()
