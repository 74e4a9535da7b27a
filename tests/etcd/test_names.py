"""Test that a client changes to another etcd server while DNS is down."""

import socket
import threading

import pytest

from ftkit.errors import EtcdError
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.embedded import EtcdServer
from ftkit.etcd.names import KnownAddresses
from tests.conftest import wait_until


@pytest.fixture
def dns(monkeypatch):
    """Resolve the names `*.invalid` in Python only, so that gRPC's own resolver never knows them."""
    real, ended = socket.getaddrinfo, threading.Event()
    state = {"fault": None, "address": "127.0.0.1"}

    def resolve(host, *arguments, **options):
        if state["fault"] == "silent":
            ended.wait()
        elif state["fault"] is not None:
            raise socket.gaierror(state["fault"], "failed")
        return real(state["address"] if host.endswith(".invalid") else host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    yield state
    ended.set()


def settled(names, host):
    return host in names._known and not names._lookups[host][0].is_alive()


@pytest.mark.parametrize("fault", ["silent", socket.EAI_AGAIN])
def test_a_client_connects_to_the_last_known_address_while_dns_is_down(dns, etcd_url, job, fault):
    with Etcd(EtcdSettings(endpoints=(etcd_url.replace("127.0.0.1", "etcd.invalid"),))) as etcd:
        wait_until(lambda: settled(etcd.channel._addresses, "etcd.invalid"))
        dns["fault"] = fault
        assert etcd.get(f"/{job}") is None


@pytest.mark.slow
def test_the_certificate_at_a_known_address_must_match_the_name(dns, certificates, tmp_path):
    def read(server, name):
        dns["fault"], url = None, server.url.replace("127.0.0.1", name)
        with Etcd(EtcdSettings(endpoints=(url,), ca_cert=certificates.path("ca.pem"))) as etcd:
            wait_until(lambda: settled(etcd.channel._addresses, name))
            dns["fault"] = socket.EAI_AGAIN
            try:
                return etcd.get("/x")
            finally:
                dns["fault"] = None

    with EtcdServer(data_dir=tmp_path / "etcd", extra=certificates.of_server()) as server:
        assert read(server, "etcd.invalid") is None
        with pytest.raises(EtcdError, match=r"Peer name|Hostname Verification"):
            read(server, "other.invalid")


@pytest.mark.parametrize("has_failed", [True, False])
def test_a_client_learns_the_new_address_of_a_server_that_it_does_not_use(
    dns, etcd_url, job, has_failed, monkeypatch
):
    """A restarted container gets a new address, and DNS may be down when the client next needs it."""
    monkeypatch.setattr(f"ftkit.etcd.names.{'_SOON_S' if has_failed else '_REFRESH_S'}", 0.0)
    named = etcd_url.replace("127.0.0.1", "etcd.invalid")
    with Etcd(EtcdSettings(endpoints=(named, etcd_url) if has_failed else (etcd_url, named))) as etcd:
        names = etcd.channel._addresses
        wait_until(lambda: settled(names, "etcd.invalid"))
        if has_failed:
            dns["fault"] = socket.EAI_AGAIN
            etcd.channel.replace(etcd.channel.client()[0])
        etcd.get(f"/{job}")
        assert etcd.channel.endpoint == etcd_url

        dns.update(fault=None, address="127.0.0.2")
        wait_until(lambda: not etcd.get(f"/{job}") and names._known["etcd.invalid"] == ["127.0.0.2"])
        wait_until(lambda: settled(names, "etcd.invalid"))
        dns["fault"] = socket.EAI_AGAIN
        assert names.instead_of("etcd.invalid") == "127.0.0.2"


def test_the_address_of_a_deleted_name_is_not_used(dns, monkeypatch):
    monkeypatch.setattr("ftkit.etcd.names._WAIT_S", 60.0)
    names = KnownAddresses(["etcd.invalid"])
    wait_until(lambda: settled(names, "etcd.invalid"))
    assert names.instead_of("etcd.invalid") is None, "while DNS works, gRPC resolves the name itself"
    dns["fault"] = socket.EAI_NONAME
    assert names.instead_of("etcd.invalid") is None
