"""Authorized joiners on the same host read the source's memory directly, and other clients use the socket."""

from __future__ import annotations

import json
import os
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

from transport import HTTPTransport, Progress, TokenRefused, near, wire

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs process_vm_readv")

Make = Callable[..., HTTPTransport]
MB = 1 << 20
ROOT = Path(__file__).parent.parent.parent


def make_state(megabytes: int = 9) -> dict[str, torch.Tensor]:
    generator = torch.Generator().manual_seed(megabytes)
    state = {
        f"p{i}": torch.randint(0, 256, ((megabytes << 18) + i,), dtype=torch.uint8, generator=generator)
        for i in range(4)
    }
    return state | {"empty": torch.empty(0)}


def zeros(state: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    return {name: torch.zeros_like(tensor) for name, tensor in state.items()}


@pytest.fixture
def make_near(make_transport: Make) -> Make:
    def make(**settings: Any) -> HTTPTransport:
        return make_transport(**{"same_host": True, "chunk_bytes": MB, **settings})

    return make


@pytest.fixture
def read(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Record how many bytes are read directly from the source's memory."""
    return count_bytes(monkeypatch, near, "read_process")


def sent_bytes(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Record how many bytes of state are sent through a socket."""
    return count_bytes(monkeypatch, wire, "send_some")


def count_bytes(monkeypatch: pytest.MonkeyPatch, module: Any, name: str) -> list[int]:
    counts: list[int] = []
    before = getattr(module, name)

    def count(*args: Any) -> int:
        counts.append(before(*args))
        return counts[-1]

    monkeypatch.setattr(module, name, count)
    return counts


def num_fds() -> int:
    return len(os.listdir("/proc/self/fd"))


@pytest.mark.parametrize("snapshot", [False, True])
def test_a_local_joiner_reads_the_sources_memory_directly(
    make_near: Make, assert_same: Any, monkeypatch: pytest.MonkeyPatch, snapshot: bool
) -> None:
    sent = sent_bytes(monkeypatch)
    state = make_state()
    into = zeros(state)
    source, joiner = make_near(), make_near()
    source.publish("v", state, snapshot=snapshot)
    places = {name: tensor.data_ptr() for name, tensor in into.items()}
    joiner.fetch([source.address], "v", into, deadline_s=10)
    assert_same(into, state)
    assert {name: tensor.data_ptr() for name, tensor in into.items()} == places
    assert not sum(sent)


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
def test_the_memory_of_another_process_is_read_directly(make_near: Make, read: list[int]) -> None:
    command = [sys.executable, "-m", "tests.transport.source_process", "5", "4"]
    with subprocess.Popen(
        command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        address = process.stdout.readline().strip()
        result: Any = make_near().fetch([address], "v", {}, deadline_s=10)
        process.communicate("")
    generator = torch.Generator().manual_seed(5)
    right = torch.randint(0, 256, (1 << 20,), dtype=torch.uint8, generator=generator)
    assert torch.equal(result["p0"], right)
    assert sum(read) >= 4 * MB


@pytest.mark.slow
def test_many_small_tensors_take_many_pieces(make_near: Make, assert_same: Any, read: list[int]) -> None:
    state = {f"p{i}": torch.full((i % 37,), float(i)) for i in range(3000)}
    source = make_near()
    source.publish("v", state)
    assert_same(make_near().fetch([source.address], "v", zeros(state), deadline_s=10), state)
    assert sum(read) >= sum(tensor.nbytes for tensor in state.values())


def test_bytes_come_through_the_socket_where_memory_may_not_be_read(
    make_near: Make, assert_same: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens under Yama, or between two containers that share only the network."""

    def forbid(*args: object) -> int:
        raise PermissionError

    monkeypatch.setattr(near, "read_process", forbid)
    sent, state, source = sent_bytes(monkeypatch), make_state(), make_near()
    source.publish("v", state)
    assert_same(make_near().fetch([source.address], "v", zeros(state), deadline_s=10), state)
    assert sum(sent) == sum(tensor.nbytes for tensor in state.values())


def test_a_source_without_memory_sharing_uses_the_socket_and_a_wrong_token_gets_nothing(
    make_near: Make, make_transport: Make
) -> None:
    state = make_state()
    far, source = make_transport(), make_near()
    for each in (far, source):
        each.publish("v", state)
    result: Any = make_near().fetch([far.address], "v", {}, deadline_s=10)
    assert torch.equal(result["p1"], state["p1"])
    with pytest.raises(TokenRefused):
        make_near(token="another").fetch([source.address], "v", {}, deadline_s=10)


def test_a_joiner_that_came_first_reads_memory_as_well(
    make_near: Make, assert_same: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent, state, source, joiner = sent_bytes(monkeypatch), make_state(), make_near(), make_near()
    asked = threading.Event()
    wait = source._board.wait

    def announce(*args: Any, **rest: Any) -> Any:
        asked.set()
        return wait(*args, **rest)

    monkeypatch.setattr(source._board, "wait", announce)
    results: list[Any] = []
    thread = threading.Thread(
        target=lambda: results.append(joiner.fetch([source.address], "v", {}, deadline_s=20))
    )
    thread.start()
    assert asked.wait(10)
    source.publish("v", state)
    thread.join()
    assert_same(results, [state])
    assert not sum(sent)


def connect(source: HTTPTransport) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port_of(source)), 10)


def port_of(source: HTTPTransport) -> int:
    return int(source.address.rpartition(":")[2])


def ask(sock: socket.socket, port: int, token: str = "secret") -> bytes:
    headers = [f"Authorization: Bearer {token}", f"Host: x:{port}", "X-Memory: 1"]
    sock.sendall("\r\n".join(["GET /v1/v/data HTTP/1.1", *headers, "", ""]).encode())
    answer = sock.recv(4096)
    while b"\r\n\r\n" not in answer or (b"x-memory" in answer and not answer.endswith(b"}")):
        answer += sock.recv(4096)
    return answer


def test_only_a_client_with_the_token_gets_memory_addresses(make_near: Make) -> None:
    source = make_near()
    source.publish("v", make_state(1))
    with connect(source) as sock:
        assert ask(sock, port_of(source), token="wrong").startswith(b"HTTP/1.1 401")


def test_only_a_client_on_this_host_gets_memory_addresses(
    make_near: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client that connects through a proxy on this host does not count as local either."""
    source = make_near()
    source.publish("v", {"w": torch.ones(3)})
    with connect(source) as sock:
        assert b"x-memory" not in ask(sock, port_of(source) + 1)
    with connect(source) as sock:
        assert b"x-memory" in ask(sock, port_of(source))
    monkeypatch.setattr(wire, "is_local", lambda sock: False)
    with connect(source) as sock:
        assert b"x-memory" not in ask(sock, port_of(source))


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to become another user")
def test_another_user_cannot_read_the_memory_even_with_its_addresses(make_near: Make) -> None:
    """The kernel lets a process read only the memory of processes of the same user."""
    python = shutil.which("python3", path="/usr/bin:/usr/local/bin")
    if python is None:
        pytest.skip("needs a Python that everybody may run")
    source = make_near()
    source.publish("v", {"w": torch.ones(3)})
    with connect(source) as sock:
        place = json.loads(ask(sock, port_of(source)).partition(b"\r\n\r\n")[2])
        address, length, content = place["probe"]
        code = (
            "import os\n"
            "try:\n"
            f"    memory = os.open('/proc/{place['pid']}/mem', os.O_RDONLY)\n"
            f"    print(os.pread(memory, {length}, {address}).hex())\n"
            "except PermissionError:\n"
            "    print('refused')\n"
        )
        for user, heard in ((0, content), (65534, "refused")):
            done = subprocess.run(
                [python, "-c", code], user=user, cwd="/", capture_output=True, text=True, timeout=20
            )
            assert heard in done.stdout, done.stderr


def test_withdraw_revokes_memory_from_a_reader_that_holds_it_too_long(make_near: Make) -> None:
    source, state = make_near(drain_s=0.2), make_state(1)
    source.publish("v", state)
    with connect(source) as sock:
        place = json.loads(ask(sock, port_of(source)).partition(b"\r\n\r\n")[2])
        assert sum(nbytes for _, nbytes in place["pieces"]) == sum(t.nbytes for t in state.values())
        begun = time.monotonic()
        source.withdraw()
        assert 0.15 < time.monotonic() - begun < 5
        assert sock.recv(1) == b""


def test_data_from_memory_that_was_revoked_during_the_read_is_discarded(
    make_near: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, state = make_near(), make_state()
    source.publish("v", state)
    read, lost = near.read_process, []

    def slow(*args: Any) -> int:
        n = read(*args)
        if n > 16 and not lost:
            lost.append(n)
            for connection in list(source._server._connections):
                connection.abort()
        return n

    monkeypatch.setattr(near, "read_process", slow)
    result: Any = make_near(streams=1).fetch([source.address], "v", {}, deadline_s=20)
    assert lost
    assert torch.equal(result["p3"], state["p3"])


@pytest.mark.slow
def test_a_local_joiner_gets_the_rest_although_training_continues(make_near: Make, assert_same: Any) -> None:
    state = make_state(64)
    right, into = {name: tensor.clone() for name, tensor in state.items()}, zeros(state)
    source, joiner = make_near(), make_near(streams=1)
    source.publish("v", state)
    withdrawn = False

    def progress(report: Progress) -> None:
        nonlocal withdrawn
        if not withdrawn:
            withdrawn = True
            source.withdraw()
            for tensor in state.values():
                tensor.zero_()

    joiner.fetch([source.address], "v", into, deadline_s=60, progress=progress)
    assert withdrawn
    assert_same(into, right)


@pytest.fixture
def flat_fds(make_near: Make) -> Iterator[None]:
    before = num_fds()
    yield
    deadline = time.monotonic() + 5
    while num_fds() > before and time.monotonic() < deadline:
        time.sleep(0.01)
    assert num_fds() <= before


@pytest.mark.usefixtures("flat_fds")
def test_no_descriptor_is_left_open() -> None:
    state = make_state()
    for _ in range(5):
        with HTTPTransport(token="secret") as source, HTTPTransport(token="secret") as joiner:
            source.publish("v", state, snapshot=True)
            joiner.fetch([source.address], "v", {}, deadline_s=10)
