"""Helpers for the etcd tests: finding a client's cluster member, authentication and certificates."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from ftkit.etcd.channel import rpc
from ftkit.etcd.client import Etcd
from ftkit.etcd.embedded import EtcdCluster, EtcdServer, find_etcd
from tests.conftest import wait_until


def server_of(etcd: Etcd, cluster: EtcdCluster) -> EtcdServer:
    """Return the server to which a client is connected."""
    answer = etcd.channel.call(lambda c: c.maintenancestub.Status, rpc.StatusRequest(), idempotent=True)

    def find() -> EtcdServer | None:
        servers = {one.member_id: server for one, server in zip(etcd.status(), cluster.servers, strict=False)}
        return servers.get(answer.header.member_id)

    return wait_until(find, what="the server's status, which is requested only once per call")


def ctl(server: EtcdServer, *arguments: str) -> None:
    command = [str(find_etcd().with_name("etcdctl")), f"--endpoints={server.url}", *arguments]
    subprocess.run(command, capture_output=True, check=True, env={"ETCDCTL_API": "3"})


def require_user(server: EtcdServer, *flags: str) -> None:
    """Enable authentication, with a user `me:pw` that can access only ftkit's keys."""
    for command in (
        "user add root:pw",
        "user grant-role root root",
        "role add trainer",
        "role grant-permission trainer --prefix=true readwrite /ftkit/",
        "user add me:pw",
        "user grant-role me trainer",
        "auth enable",
    ):
        ctl(server, *flags, *command.split())


@pytest.fixture(scope="module")
def auth_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdServer]:
    path = tmp_path_factory.mktemp("auth") / "data"
    # Clients log in again every second, so the password hash must be cheap.
    with EtcdServer(data_dir=path, extra=("--auth-token-ttl=1", "--bcrypt-cost=4")) as server:
        require_user(server)
        yield server


class Certificates:
    """A test CA with a server certificate and a client certificate."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.openssl("req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2", "-subj", "/CN=ca",
                     "-keyout", "ca.key", "-out", "ca.pem")  # fmt: skip
        names = "subjectAltName=IP:127.0.0.1,DNS:etcd.invalid"
        (folder / "ext").write_text(f"{names}\nextendedKeyUsage=serverAuth,clientAuth\n")
        for name in ("server", "client"):
            self.openssl("req", "-newkey", "rsa:2048", "-nodes", "-subj", f"/CN={name}",
                         "-keyout", f"{name}.key", "-out", f"{name}.csr")  # fmt: skip
            self.openssl("x509", "-req", "-in", f"{name}.csr", "-CA", "ca.pem", "-CAkey", "ca.key",
                         "-CAcreateserial", "-days", "2", "-extfile", "ext",
                         "-out", f"{name}.pem")  # fmt: skip

    def openssl(self, *arguments: str) -> None:
        subprocess.run(["openssl", *arguments], cwd=self.folder, check=True, capture_output=True)

    def path(self, name: str) -> str:
        return str(self.folder / name)

    def of_server(self, *more: str) -> tuple[str, ...]:
        """Return the arguments that enable TLS in etcd."""
        return (f"--cert-file={self.path('server.pem')}", f"--key-file={self.path('server.key')}", *more)


@pytest.fixture(scope="session")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return Certificates(tmp_path_factory.mktemp("certificates"))
