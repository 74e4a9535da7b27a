"""Test the detection of unreachable hosts with real sockets."""

from __future__ import annotations

import contextlib
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait

from ftkit.etcd.ports import free_port
from ftkit.groups.reach import falls_silent, unreachable


def test_only_silence_counts_as_unreachable() -> None:
    """A listener with a full backlog looks like a dead host, because new connections get no response."""
    with contextlib.ExitStack() as stack:
        heard = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        silent = stack.enter_context(socket.socket())
        silent.bind(("127.0.0.1", 0))
        silent.listen(0)
        for _ in range(4):
            caller = stack.enter_context(socket.socket())
            caller.setblocking(False)
            caller.connect_ex(silent.getsockname())
        refused = free_port()
        addresses = {
            "heard": f"127.0.0.1:{heard.getsockname()[1]}#key",
            "silent": f"127.0.0.1:{silent.getsockname()[1]}",
            "refused": f"127.0.0.1:{refused}",
            "nonsense": "nowhere",
        }
        assert unreachable(addresses, 0.3) == ("silent",)


def test_a_busy_store_holds_one_probe_until_it_accepts() -> None:
    """Repeated probes would fill the backlog of a process that holds the GIL, and it would then look dead."""
    with ThreadPoolExecutor(1) as pool, socket.create_server(("127.0.0.1", 0)) as store:
        probe = pool.submit(falls_silent, f"127.0.0.1:{store.getsockname()[1]}#key", 5)
        assert not wait([probe], 0.3).done
        with store.accept()[0] as connection:
            connection.send(b"nonce")
            assert probe.result(60) is False


def test_a_host_that_refuses_and_an_invalid_address_are_not_silent() -> None:
    assert not falls_silent(f"127.0.0.1:{free_port()}", 5)
    assert not falls_silent("nowhere", 5)


def test_the_probe_returns_early_when_all_hosts_respond() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        begun = time.monotonic()
        assert unreachable({"a": f"127.0.0.1:{server.getsockname()[1]}"}, 30.0) == ()
        assert time.monotonic() - begun < 10.0


def test_a_probe_after_the_end_of_the_script_prints_no_traceback() -> None:
    """A script may end within a step, whose watchdog then probes the peer that has exited first."""
    with socket.create_server(("127.0.0.1", 0)) as peer:
        addresses = {"peer": f"127.0.0.1:{peer.getsockname()[1]}"}
        code = "import atexit, ftkit.groups.reach as r\n"
        code += f"atexit.register(lambda: print(r.refusing({addresses})))"
        result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert (result.stdout, result.stderr) == ("()\n", "")
