"""A silenced process answers no packet, whereas the kernel still answers for one that is only suspended."""

from __future__ import annotations

import array
import fcntl
import signal
import socket
import subprocess
import sys
import termios
import time

import pytest

from ftkit.errors import ConfigError
from scripts.bench.comparison.silence import drop_packets
from tests.conftest import wait_until

SERVE = """
import socket
server = socket.create_server(("127.0.0.1", 0))
print(server.getsockname()[1], flush=True)
connection = server.accept()[0]
connection.sendall(b"!")
input()
"""


def unacknowledged(sock: socket.socket) -> int:
    size = array.array("i", [0])
    fcntl.ioctl(sock, termios.TIOCOUTQ, size)
    return size[0]


def test_a_silenced_process_accepts_no_connection_and_acknowledges_no_data() -> None:
    words = [sys.executable, "-S", "-c", SERVE]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        try:
            assert server.stdout is not None
            address = ("127.0.0.1", int(server.stdout.readline()))
            with socket.create_connection(address, 20) as early:
                assert early.recv(1) == b"!"
                server.send_signal(signal.SIGSTOP)
                socket.create_connection(address, 20).close()
                early.sendall(b"one")
                wait_until(lambda: not unacknowledged(early))
                try:
                    drop_packets(server.pid)
                except ConfigError as error:
                    pytest.skip(str(error))
                early.sendall(b"two")
                with pytest.raises(TimeoutError):
                    socket.create_connection(address, 0.2)
                time.sleep(0.1)
                assert unacknowledged(early) == 3
        finally:
            server.kill()
