"""Simulated hosts reach each other until their network is partitioned, and again once it is repaired."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from collections.abc import Iterator

import pytest

from ftkit.lab.faults.netns import Machines, missing

ECHO = """
import socket, sys
server = socket.create_server((sys.argv[1], 7000))
print("ready", flush=True)
while True:
    with server.accept()[0] as one:
        one.sendall(b"hello")
"""
ASK = """
import socket, sys
try:
    with socket.create_connection((sys.argv[1], 7000), timeout=float(sys.argv[2])) as s:
        print(s.recv(10).decode())
except OSError as error:
    print(type(error).__name__)
"""


@pytest.fixture
def machines() -> Iterator[Machines]:
    why_not = missing()
    if why_not:
        pytest.skip(why_not)
    with Machines(("home", "a", "b", "c")) as made:
        yield made


def ask(machines: Machines, host: str, address: str, timeout_s: float) -> str:
    command = machines.command(host, sys.executable, "-c", ASK, address, str(timeout_s))
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout.strip()


def test_a_partition_drops_packets_silently(machines: Machines) -> None:
    address = machines.address("a")
    command = machines.command("a", sys.executable, "-c", ECHO, address)
    with subprocess.Popen(command, stdout=subprocess.PIPE) as server:
        try:
            assert server.stdout is not None
            assert server.stdout.readline() == b"ready\n"
            assert [ask(machines, h, address, 20) for h in ("b", "c")] == ["hello", "hello"]
            machines.part(("a", "c"), ("b",))
            assert ask(machines, "b", address, 0.3) == "TimeoutError", "no refusal, no reset"
            assert [ask(machines, h, address, 20) for h in ("c", "home")] == ["hello", "hello"]
            machines.join()
            assert ask(machines, "b", address, 20) == "hello"
        finally:
            server.kill()


@pytest.mark.slow
def test_each_network_is_partitioned_alone() -> None:
    if why_not := missing():
        pytest.skip(why_not)
    with Machines(("a", "b", "c"), networks=("control", "data")) as machines:
        control, data = machines.address("a"), machines.address("a", "data")
        command = machines.command("a", sys.executable, "-c", ECHO, "")
        with subprocess.Popen(command, stdout=subprocess.PIPE) as server:
            try:
                assert server.stdout.readline() == b"ready\n"
                machines.part(("b",), ("a",), network="data")
                machines.join("control")
                assert ask(machines, "b", control, 20) == "hello"
                assert ask(machines, "b", data, 0.3) == "TimeoutError"
                assert ask(machines, "c", data, 20) == "hello"
                machines.join("data")
                assert ask(machines, "b", data, 20) == "hello"
            finally:
                server.kill()


@pytest.mark.slow
def test_partitions_may_overlap_and_end_in_any_order(machines: Machines) -> None:
    command = machines.command("a", sys.executable, "-c", ECHO, machines.address("a"))
    with subprocess.Popen(command, stdout=subprocess.PIPE) as server:
        try:
            assert server.stdout is not None
            assert server.stdout.readline() == b"ready\n"

            def reaches(host: str, timeout_s: float = 20) -> bool:
                return ask(machines, host, machines.address("a"), timeout_s) == "hello"

            assert [reaches("b"), reaches("c")] == [True, True]
            alone = machines.cut(["b"], ["home", "a", "c"])
            halves = machines.cut(["b", "c"], ["home", "a"])
            assert [reaches("b", 0.3), reaches("c", 0.3)] == [False, False]
            halves()
            assert [reaches("b", 0.3), reaches("c")] == [False, True], "b is still isolated"
            alone()
            assert [reaches("b"), reaches("c")] == [True, True]
        finally:
            server.kill()


FLOOD = """
import socket, sys
socket.create_connection((sys.argv[1], 7000), timeout=60).sendall(bytes(200_000))
"""
SINK = """
import socket, sys, time
server = socket.create_server((sys.argv[1], 7000))
print("ready", flush=True)
begun = time.monotonic()
for one in [server.accept()[0] for _ in range(3)]:
    while one.recv(1 << 20):
        pass
print(time.monotonic() - begun)
"""


@pytest.mark.slow
def test_several_senders_share_the_link_of_one_receiver() -> None:
    """With a limit on the senders alone, a heal from three sources would seem three times as fast."""
    if why_not := missing():
        pytest.skip(why_not)
    with Machines(("a", "b", "c", "d"), bytes_per_s=4e5) as machines, contextlib.ExitStack() as stack:

        def start(host: str, program: str) -> subprocess.Popen[bytes]:
            words = machines.command(host, sys.executable, "-S", "-c", program, machines.address("a"))
            process = stack.enter_context(subprocess.Popen(words, stdout=subprocess.PIPE))
            stack.callback(process.kill)
            return process

        output = start("a", SINK).stdout
        assert output is not None
        assert output.readline() == b"ready\n"
        for host in "bcd":
            start(host, FLOOD)
        assert float(output.readline()) >= 3 * 200_000 / 4e5


SEND = """
import socket, sys, time
from transport import net
with socket.create_connection((sys.argv[1], 7000), timeout=20) as sock:
    net.set_options(sock, lost_s=5)
    sock.recv(10)
    print("connected", flush=True)
    try:
        while True:
            sock.sendall(b"heartbeat")
            time.sleep(0.5)
    except OSError as error:
        print(type(error).__name__)
"""


@pytest.mark.slow
def test_a_sender_detects_a_lost_host_in_time(machines: Machines) -> None:
    """TCP keep-alives do not detect a lost host while sent data is unacknowledged.

    That is the case for the heartbeats that a keeper sends to its ranks.
    """
    listen = ECHO.replace(
        'one.sendall(b"hello")', 'one.sendall(b"hello"); one.recv(9999, socket.MSG_WAITALL)'
    )
    command = machines.command("a", sys.executable, "-c", listen, machines.address("a"))
    with subprocess.Popen(command, stdout=subprocess.PIPE) as server:
        try:
            assert server.stdout is not None
            assert server.stdout.readline() == b"ready\n"
            words = machines.command("b", sys.executable, "-c", SEND, machines.address("a"))
            with subprocess.Popen(words, stdout=subprocess.PIPE) as sender:
                assert sender.stdout is not None
                assert sender.stdout.readline() == b"connected\n"
                machines.part(("b", "c"), ("a",))
                try:
                    assert sender.communicate(timeout=30)[0] in (b"TimeoutError\n", b"OSError\n")
                finally:
                    sender.kill()
        finally:
            server.kill()
