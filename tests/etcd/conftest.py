"""Helpers for the etcd tests: finding a client's cluster member, and a server with authentication."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator

import pytest

from ftkit.etcd.channel import rpc
from ftkit.etcd.client import Etcd
from ftkit.etcd.embedded import EtcdCluster, EtcdServer, find_etcd


def server_of(etcd: Etcd, cluster: EtcdCluster) -> EtcdServer:
    """Return the server to which a client is connected."""
    answer = etcd.channel.call(lambda c: c.maintenancestub.Status, rpc.StatusRequest(), idempotent=True)
    members = [s.member_id for s in etcd.status()]
    return cluster.servers[members.index(answer.header.member_id)]


def ctl(server: EtcdServer, *arguments: str) -> None:
    command = [str(find_etcd().with_name("etcdctl")), f"--endpoints={server.url}", *arguments]
    subprocess.run(command, capture_output=True, check=True, env={"ETCDCTL_API": "3"})


@pytest.fixture(scope="module")
def auth_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdServer]:
    path = tmp_path_factory.mktemp("auth") / "data"
    with EtcdServer(data_dir=path, extra=("--auth-token-ttl=1",)) as server:
        ctl(server, "user", "add", "root:pw")
        ctl(server, "user", "grant-role", "root", "root")
        ctl(server, "role", "add", "trainer")
        ctl(server, "role", "grant-permission", "trainer", "--prefix=true", "readwrite", "/ftkit/")
        ctl(server, "user", "add", "me:pw")
        ctl(server, "user", "grant-role", "me", "trainer")
        ctl(server, "auth", "enable")
        yield server
