"""The parameter server serves each client on its own, whatever happens to the others."""

from __future__ import annotations

import http.client
import os
import queue
import signal
import socket
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import torch
import torch.distributed as dist

from ftkit.errors import GroupError
from ftkit.etcd.ports import free_port
from ftkit.torchft import ParameterServer, ProcessGroup, ProcessGroupGloo
from tests.conftest import wait_until
from transport import net

SCRIPT = """
import os, signal, sys, urllib.request, torch
from ftkit.torchft.parameter_server import ParameterServer
from ftkit.torchft.process_group import ProcessGroupGloo

address, stage, number = sys.argv[1:]

def fail(now):
    if now == stage:
        print(flush=True)
        os.kill(os.getpid(), int(number))

class Group(ProcessGroupGloo):
    def configure(self, *args, **named):
        fail("requested")
        super().configure(*args, **named)

    def _agree_on_interfaces(self, attempt):
        fail("met")
        return super()._agree_on_interfaces(attempt)

class Server(ParameterServer):
    new_process_group = Group

    def forward(self, session_id, pg):
        pg.barrier().wait()

pg = Server.new_session(address or Server(0).address())
fail("connected")
if address:
    pg.send([torch.ones(4)], 0, 0).wait()
fail("sent")
"""


class Doubler(ParameterServer):
    """Returns twice the tensor that a client sends, unless a test replaces `serve`."""

    timeout_s = 60.0

    def __init__(self, port: int = 0, store_port: int = 0) -> None:
        super().__init__(port, store_port)
        self.ended: queue.Queue[str] = queue.Queue()

    @classmethod
    def new_process_group(cls) -> ProcessGroup:
        return ProcessGroupGloo(timeout=cls.timeout_s)

    def forward(self, session_id, pg) -> None:
        try:
            self.serve(pg)
        finally:
            self.ended.put(session_id)

    def serve(self, pg) -> None:
        tensor = torch.zeros(4)
        pg.recv([tensor], 1, 0).wait()
        pg.broadcast_one(2 * tensor, root=0).wait()


def double(server: Doubler, value: float) -> float:
    pg, tensor = server.new_session(server.address()), torch.full((4,), value)
    pg.send([tensor], 0, 0).wait()
    pg.broadcast_one(tensor, root=0).wait()
    return tensor[0].item()


def resources() -> set[str]:
    """Return the threads and the sockets of this process."""
    links = (os.path.realpath(fd) for fd in Path("/proc/self/fd").iterdir())
    return {*os.listdir("/proc/self/task"), *(link for link in links if "socket:" in link)}


@pytest.fixture
def start(monkeypatch: pytest.MonkeyPatch, fork_server: None) -> Iterator[Callable[..., Doubler]]:
    for name in ("FTKIT_TOKEN", "FTKIT_BIND", "FTKIT_ADVERTISE", "FTKIT_ETCD", "GLOO_SOCKET_IFNAME"):
        monkeypatch.delenv(name, raising=False)
    servers: list[Doubler] = []

    def make(**ports: int) -> Doubler:
        servers.append(Doubler(**ports))
        return servers[-1]

    yield make
    for server in servers:
        server.shutdown()


def test_concurrent_clients_get_their_own_results_and_leave_nothing_behind(start) -> None:
    before_server = resources()
    server = start()
    before = resources()
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(lambda n: double(server, n), map(float, range(8)))) == list(range(0, 16, 2))
    assert len({server.ended.get(timeout=30) for _ in range(8)}) == 8
    wait_until(lambda: resources() <= before, what="the sessions are freed")
    server.shutdown()
    wait_until(lambda: resources() <= before_server, what="the server is freed")


def test_a_session_takes_the_arguments_of_torchfts_process_groups(start) -> None:
    def exchange(pg) -> list[float]:
        mine = [torch.tensor([pg.rank() + 1.0]) for _ in range(4)]
        highest, root = dist.AllreduceOptions(), dist.BroadcastOptions()
        highest.reduceOp, root.rootRank = dist.ReduceOp.MAX, 0
        gathered = [torch.zeros(1) for _ in range(pg.size())]
        pg.allreduce(mine[:1], dist.ReduceOp.SUM).wait()
        pg.allreduce(mine[1:2], highest).wait()
        pg.broadcast(mine[2:3], root).wait()
        pg.allgather([gathered], mine[3:], dist.distributed_c10d.AllgatherOptions()).wait()
        pg.barrier(dist.BarrierOptions()).wait()
        return torch.cat(mine[:3] + gathered).tolist()

    server = start()
    server.serve = exchange
    pg = server.new_session(server.address())
    assert exchange(pg) == [3, 2, 1, 1, 2]
    pg.shutdown()
    assert pg.errored()


def test_the_last_tensor_arrives_although_forward_does_not_wait_for_it(start) -> None:
    server = start()
    server.serve = lambda pg: pg.broadcast_one(torch.ones(1 << 23), root=0)
    pg, tensor = server.new_session(server.address()), torch.zeros(1 << 23)
    server.ended.get(timeout=30)
    pg.broadcast_one(tensor, root=0).wait()
    assert tensor.all()


@pytest.mark.slow
def test_clients_that_die_or_hang_at_any_stage_delay_nobody_and_leave_nothing(start, monkeypatch) -> None:
    monkeypatch.setattr(Doubler, "timeout_s", 4.0)
    server = start()
    subprocess.run([sys.executable, "-c", ""], check=True)  # This connects to the fork server.
    before, clients = resources(), []
    try:
        for number in (signal.SIGKILL, signal.SIGSTOP):
            for stage in ("requested", "met", "connected", "sent"):
                command = [sys.executable, "-c", SCRIPT, server.address(), stage, str(int(number))]
                clients.append(subprocess.Popen(command, stdout=subprocess.PIPE))
                assert clients[-1].stdout.readline(), f"the client did not reach the stage {stage}"
                assert double(server, 3.0) == 6
        wait_until(lambda: resources() <= before, what="the sessions are freed")
    finally:
        for client in clients:
            client.kill()
            client.communicate()


@pytest.mark.slow
def test_a_process_exits_cleanly_in_the_middle_of_a_session(fork_server) -> None:
    """A thread that is still inside torch at exit would abort the process."""
    assert subprocess.run([sys.executable, "-c", SCRIPT, "", "", ""], check=False).returncode == 0


def test_an_error_in_forward_is_logged_and_ends_only_that_session(start, caplog) -> None:
    server = start()
    server.serve = lambda pg: 1 / 0
    with pytest.raises(GroupError):
        double(server, 1.0)
    wait_until(lambda: "ZeroDivisionError" in caplog.text)
    del server.serve
    assert double(server, 1.0) == 2


def test_shutdown_ends_waiting_sessions_and_frees_the_ports(start) -> None:
    ports = {"port": free_port(), "store_port": free_port()}
    server = start(**ports)
    assert server.address() == f"http://127.0.0.1:{ports['port']}/new_session"
    with pytest.raises(OSError, match="already in use"):
        start(port=ports["port"])
    pg = server.new_session(server.address())
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(server.address()).close()
    server.shutdown()
    with pytest.raises(GroupError):
        pg.barrier().wait()
    with pytest.raises(GroupError, match="gave no session"):
        server.new_session(server.address())
    wait_until(lambda: not any("ftkit-parameter" in thread.name for thread in threading.enumerate()))
    assert double(start(**ports), 1.0) == 2


def test_the_server_follows_the_settings_for_the_address_and_the_token(start, monkeypatch) -> None:
    monkeypatch.setenv("FTKIT_BIND", "127.0.0.2")
    monkeypatch.setenv("FTKIT_TOKEN", "a secret of this test")
    server = start()
    assert urlsplit(server.address()).hostname == "127.0.0.2"
    assert double(server, 1.0) == 2
    with pytest.raises(GroupError, match="only request is GET /new_session"):
        server.new_session(server.address() + "s")
    for token in ("another secret of this test", ""):
        monkeypatch.setenv("FTKIT_TOKEN", token)
        with pytest.raises(GroupError, match="FTKIT_TOKEN differs"):
            server.new_session(server.address())


def test_a_client_does_not_send_the_token(start, monkeypatch) -> None:
    monkeypatch.setenv("FTKIT_TOKEN", token := "a secret of this test")
    server, sent, send = start(), [], http.client.HTTPConnection.send
    monkeypatch.setattr(
        http.client.HTTPConnection, "send", lambda own, data: sent.append(data) or send(own, data)
    )
    assert double(server, 1.0) == 2
    assert b"Bearer" in sent[0]
    assert token.encode() not in sent[0]
    assert token.encode().hex().encode() not in sent[0]


@pytest.mark.parametrize(("limit", "value"), [("MOST_STRANGERS", 2), ("GREETING_S", 0.5)])
def test_incomplete_requests_are_limited_in_number_and_in_time(start, monkeypatch, limit, value) -> None:
    monkeypatch.setattr(net, "GREETING_S", 600.0)
    server = start()
    monkeypatch.setattr(net, limit, value)
    place = ("127.0.0.1", urlsplit(server.address()).port)
    with socket.create_connection(place, 30) as oldest, socket.create_connection(place) as invalid:
        oldest.sendall(b"GET /new_session HTTP/1.0\r\n")
        invalid.sendall(b"\xff\x00\r\nAuthorization: \xff")
        if limit == "MOST_STRANGERS":
            assert double(server, 1.0) == 2
        assert oldest.recv(1) == b""


@pytest.mark.skipif(torch.__version__ < "2.9", reason="gloo in torch 2.8 ignores a barrier's timeout")
def test_a_barrier_keeps_the_timeout_of_its_options(start) -> None:
    server, has_failed = start(), threading.Event()
    server.serve = lambda _: has_failed.wait(30)
    pg, options = server.new_session(server.address()), dist.BarrierOptions()
    options.timeout = timedelta(milliseconds=50)
    with pytest.raises(GroupError, match="50ms"):
        pg.barrier(options).wait()
    has_failed.set()
    pg.shutdown()
