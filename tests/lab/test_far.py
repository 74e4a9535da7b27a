"""The simulated network has the configured latency and bandwidth, and `bench local --link` uses it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time

import pytest

from ftkit.lab.faults.netns import Machines, missing
from transport.net import raise_file_limit

RECEIVE = """
import socket, sys
with socket.create_server((sys.argv[1], 7000)) as server:
    print("ready", flush=True)
    with server.accept()[0] as one:
        one.sendall(b"hello")
        while one.recv(1 << 20):
            pass
"""
SEND = """
import socket, sys, time
begun = time.monotonic()
with socket.create_connection((sys.argv[1], 7000)) as one:
    one.recv(5)
    print(time.monotonic() - begun)
    one.sendall(bytes(2_000_000))
"""

pytestmark = pytest.mark.skipif(bool(missing()), reason=missing())


@pytest.fixture
def many_open_files():
    """Use up the descriptors that `select` can watch."""
    raise_file_limit()
    descriptors = [os.open(os.devnull, os.O_RDONLY) for _ in range(1024)]
    yield
    for descriptor in descriptors:
        os.close(descriptor)


@pytest.mark.slow
@pytest.mark.usefixtures("many_open_files")
def test_a_slow_link_adds_latency_and_limits_bandwidth() -> None:
    """The greeting arrives after two round trips, and then two megabytes are sent."""
    with Machines(("a", "b"), bytes_per_s=2e6, delay_s=0.1) as machines:
        words = (sys.executable, "-c", RECEIVE, machines.address("a"))
        with subprocess.Popen(machines.command("a", *words), stdout=subprocess.PIPE) as receiver:
            assert receiver.stdout is not None
            assert receiver.stdout.readline() == b"ready\n"
            begun = time.monotonic()
            words = (sys.executable, "-c", SEND, machines.address("a"))
            greeted = subprocess.run(
                machines.command("b", *words), capture_output=True, check=True, timeout=60
            )
        assert float(greeted.stdout) > 0.3
        assert time.monotonic() - begun > 1.2
        assert machines.num_bytes > 2_000_000


@pytest.mark.extended
@pytest.mark.timing
@pytest.mark.timeout(600)
def test_local_training_beats_data_parallel_over_a_slow_link() -> None:
    """The command needs its own process, because it stays in the network namespace of a simulated host."""
    words = ["--link", "100mbit", "--delay", "20ms", "--sync-every", "10", "--steps", "40", "--json"]
    command = [sys.executable, "-m", "scripts.bench", "local", "--quantize", "int8", *words]
    result = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    assert (result["link_mbit"], result["delay_ms"]) == (100.0, 20.0)
    assert result["times_ddp"] > 3
    assert result["loss_over_ddp"] < 1.2
