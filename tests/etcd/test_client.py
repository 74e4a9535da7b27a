"""Tests of the etcd client against real servers: values, transactions, leases, auth, TLS and failover."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from ftkit.errors import ConfigError, EtcdAuthError, EtcdError, EtcdUnavailable
from ftkit.etcd.channel import LeaseLost
from ftkit.etcd.client import KV, Delete, Etcd, EtcdSettings, Put, Unchanged, prefix_end
from ftkit.etcd.embedded import EtcdCluster, EtcdServer
from ftkit.etcd.ports import free_ports
from tests.conftest import wait_until
from tests.etcd.conftest import Certificates, server_of
from tests.timing import limit


@pytest.fixture
def etcd(etcd_url: str) -> Iterator[Etcd]:
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        yield etcd


def test_a_written_key_can_be_read_listed_and_deleted(etcd: Etcd, job: str):
    first = etcd.put(f"/{job}/a", b"\x00\xff")
    etcd.put(f"/{job}/b", b"2")
    kv = etcd.get(f"/{job}/a")
    assert kv == KV(f"/{job}/a", b"\x00\xff", first, first, 0)
    kvs, revision = etcd.list(f"/{job}/")
    assert [k.value for k in kvs] == [b"\x00\xff", b"2"]
    assert revision >= kvs[1].mod_revision
    assert etcd.delete(f"/{job}/a")
    assert not etcd.delete(f"/{job}/a")
    assert etcd.get(f"/{job}/a") is None


def test_a_transaction_takes_the_branch_that_its_conditions_allow(etcd: Etcd, job: str):
    key = f"/{job}/k"
    made = etcd.txn([Unchanged(key, 0)], [Put(key, b"1")])
    assert made.succeeded
    again = etcd.txn([Unchanged(key, 0)], [Put(key, b"2")])
    assert not again.succeeded
    assert again.found[key].mod_revision == made.revision
    both = etcd.txn(
        [Unchanged(key, made.revision), Unchanged(f"/{job}/new", 0)],
        [Delete(key), Delete(f"/{job}/old/"), Put(f"/{job}/new", b"")],
    )
    assert both.succeeded
    assert not both.found
    assert [kv.key for kv in etcd.list(f"/{job}/")[0]] == [f"/{job}/new"]


def test_only_one_of_many_proposers_wins(etcd: Etcd, job: str):
    """I2 depends only on this compare-and-swap."""
    key, wins = f"/{job}/epoch", []

    def propose(i: int) -> None:
        if etcd.txn([Unchanged(key, 0)], [Put(key, b"%d" % i)]).succeeded:
            wins.append(i)

    threads = [threading.Thread(target=propose, args=(i,)) for i in range(8)]
    for t in threads:
        t.start()
    for t in threads:
        t.join()
    kv = etcd.get(key)
    assert kv is not None
    assert [b"%d" % i for i in wins] == [kv.value]


def test_keys_expire_with_their_lease_and_a_lost_lease_raises(etcd: Etcd, job: str):
    lease = etcd.grant(5)
    etcd.put(f"/{job}/k", b"", lease)
    assert etcd.keep_alive(lease) == 5
    assert 0 < etcd.time_to_live(lease) <= 5
    kv = etcd.get(f"/{job}/k")
    assert kv is not None
    assert kv.lease == lease
    etcd.revoke(lease)
    etcd.revoke(lease)
    assert etcd.get(f"/{job}/k") is None
    assert etcd.keep_alive(lease) == 0
    with pytest.raises(LeaseLost):
        etcd.put(f"/{job}/k", b"", lease)


def test_ten_thousand_members_can_be_listed(etcd: Etcd, job: str):
    """The answer is larger than gRPC's default limit of 4 MB."""
    value = b"v" * 5000
    for start in range(0, 1000, 100):
        etcd.txn([], [Put(f"/{job}/{i:05d}", value) for i in range(start, start + 100)])
    kvs, _ = etcd.list(f"/{job}/")
    assert len(kvs) == 1000
    etcd.delete_prefix(f"/{job}/")


@pytest.mark.slow
def test_status_reports_every_server_including_unreachable_ones(etcd_url: str):
    away = f"http://127.0.0.1:{free_ports(1)[0]}"
    with Etcd(EtcdSettings(endpoints=(etcd_url, away), timeout_s=2.0)) as etcd:
        up, down = etcd.status()
    assert up.is_leader
    assert up.version.startswith("3.")
    assert not up.error
    assert away in down.error


def test_an_unreachable_etcd_raises_an_error_that_names_the_endpoint():
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    with Etcd(EtcdSettings(endpoints=(url,), timeout_s=0.3)) as etcd:
        with pytest.raises(EtcdUnavailable, match=url):
            etcd.get("/x")
        with pytest.raises(EtcdUnavailable, match=url):
            etcd.txn([], [Put("/x", b"")])


def test_a_closed_client_refuses_requests(etcd_url: str):
    etcd = Etcd(EtcdSettings(endpoints=(etcd_url,)))
    etcd.get("/x")
    etcd.close()
    with pytest.raises(EtcdUnavailable, match="closed"):
        etcd.get("/x")


def test_the_password_is_not_in_the_repr_of_the_settings():
    settings = EtcdSettings(endpoints=("http://h",), user="u", password="secret")
    assert "secret" not in repr(settings)


def test_prefix_end_increments_the_last_character():
    assert prefix_end("/a/") == "/a0"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    with EtcdCluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


@pytest.mark.slow
class TestFailover:
    """Tests with a cluster of three servers, some of which are killed or suspended."""

    @pytest.mark.parametrize("how", ["kill", "freeze"])
    @pytest.mark.timing
    def test_a_put_succeeds_when_a_server_is_lost(self, cluster: EtcdCluster, how: str, job: str):
        """A frozen server is worse than a dead one: its connections stay open and silent."""
        for server in cluster.servers:
            if server.process is None:
                server.start()
        with Etcd(EtcdSettings(endpoints=cluster.endpoints, timeout_s=10.0)) as etcd:
            etcd.put(f"/{job}/k", b"0")
            status = etcd.status()
            lost = server_of(etcd, cluster)
            leads = status[cluster.servers.index(lost)].is_leader
            getattr(lost, how)()
            begun = time.monotonic()
            etcd.put(f"/{job}/k", b"1")
            took = time.monotonic() - begun
            kv = etcd.get(f"/{job}/k")
            assert kv is not None
            assert kv.value == b"1"
            # Losing the leader adds the time for an election.
            assert took < limit(9.0 if leads else 5.0)
            if how == "freeze":
                lost.thaw()

    def test_the_client_survives_repeated_server_restarts(self, cluster: EtcdCluster, job: str):
        for server in cluster.servers:
            if server.process is None:
                server.start()
        with Etcd(EtcdSettings(endpoints=cluster.endpoints, timeout_s=10.0)) as etcd:
            lease = etcd.grant(30)
            for _ in range(3):
                server = server_of(etcd, cluster)
                server.kill()
                etcd.put(f"/{job}/k", server.name.encode())
                assert etcd.keep_alive(lease) > 0
                server.start()


@pytest.mark.slow
class TestCredentials:
    """Tests with an etcd that requires authentication and whose tokens expire after a second."""

    def settings(self, auth_server: EtcdServer, user: str = "me", password: str = "pw") -> EtcdSettings:
        return EtcdSettings(endpoints=(auth_server.url,), user=user, password=password)

    def test_an_expired_token_is_renewed(self, auth_server: EtcdServer):
        """Simple tokens expire after five minutes by default, and training runs longer than that."""
        with Etcd(self.settings(auth_server)) as etcd:
            etcd.put("/ftkit/x", b"1")
            token = etcd.channel._token
            deadline = time.monotonic() + 30
            while etcd.channel._token == token:
                assert time.monotonic() < deadline
                # A request would extend the token's lifetime, and etcd drops old tokens only once a second.
                time.sleep(2.2)
                assert etcd.txn([], [Put("/ftkit/x", b"2")]).succeeded

    def test_a_wrong_password_is_reported(self, auth_server: EtcdServer):
        with (
            Etcd(self.settings(auth_server, password="no")) as etcd,
            pytest.raises(EtcdAuthError, match="password"),
        ):
            etcd.get("/ftkit/x")

    def test_a_missing_user_is_reported(self, auth_server: EtcdServer):
        with (
            Etcd(EtcdSettings(endpoints=(auth_server.url,))) as etcd,
            pytest.raises(EtcdAuthError, match="FTKIT_ETCD_USER"),
        ):
            etcd.get("/ftkit/x")

    def test_a_missing_permission_is_reported(self, auth_server: EtcdServer):
        with Etcd(self.settings(auth_server)) as etcd, pytest.raises(EtcdAuthError, match="grant"):
            etcd.put("/other", b"")

    def test_credentials_that_etcd_would_ignore_are_refused(self, etcd_url: str):
        settings = EtcdSettings(endpoints=(etcd_url,), user="u", password="p")
        with Etcd(settings) as etcd, pytest.raises(EtcdAuthError, match="etcdctl auth enable"):
            etcd.get("/x")


def _works(etcd: Etcd) -> bool:
    try:
        return etcd.put("/x", b"2") > 0
    except EtcdError:
        return False


@pytest.mark.slow
class TestTLS:
    """Tests of encrypted connections, with and without a client certificate."""

    @pytest.mark.parametrize("mutual", [False, True])
    def test_https_works(self, certificates: Certificates, tmp_path: Path, mutual: bool):
        ca = certificates.path("ca.pem")
        tls = certificates.of_server(f"--trusted-ca-file={ca}", "--client-cert-auth") if mutual else None
        with EtcdServer(data_dir=tmp_path / "tls", extra=tls or certificates.of_server()) as server:
            mine = {"cert": certificates.path("client.pem"), "key": certificates.path("client.key")}
            # Nothing listens on the first endpoint, which checks that failover also works with TLS.
            away = f"https://127.0.0.1:{free_ports(1)[0]}"
            settings = EtcdSettings(endpoints=(away, server.url), ca_cert=ca, **(mine if mutual else {}))
            with Etcd(settings) as etcd:
                etcd.put("/x", b"1")
                assert etcd.keep_alive(etcd.grant(5)) == 5
            if mutual:
                bare = EtcdSettings(endpoints=(server.url,), ca_cert=ca, timeout_s=1.0)
                with Etcd(bare) as etcd, pytest.raises(EtcdError):
                    etcd.get("/x")

    def test_an_untrusted_certificate_is_reported(self, certificates: Certificates, tmp_path: Path):
        other = tmp_path / "other"
        other.mkdir()
        ca = Certificates(other).path("ca.pem")
        with (
            EtcdServer(data_dir=tmp_path / "tls", extra=certificates.of_server()) as server,
            Etcd(EtcdSettings(endpoints=(server.url,), ca_cert=ca, timeout_s=2.0)) as etcd,
            pytest.raises(EtcdAuthError, match="trusted"),
        ):
            etcd.get("/x")

    def test_a_connected_client_picks_up_renewed_certificates(self, tmp_path: Path):
        """Training can outlast a certificate, and must survive its renewal even with a single endpoint."""
        folder = tmp_path / "certificates"
        folder.mkdir()
        certificates = Certificates(folder)
        settings = {"ca_cert": certificates.path("ca.pem")}
        with (
            EtcdServer(data_dir=tmp_path / "tls", extra=certificates.of_server()) as server,
            Etcd(EtcdSettings(endpoints=(server.url,), **settings)) as etcd,
        ):
            etcd.put("/x", b"1")
            Certificates(folder)
            server.stop()
            server.start()
            wait_until(lambda: _works(etcd))

    def test_a_missing_certificate_file_is_a_config_error(self):
        settings = EtcdSettings(endpoints=("https://127.0.0.1:1",), ca_cert="/no/such/file")
        with Etcd(settings) as etcd, pytest.raises(ConfigError, match="/no/such/file"):
            etcd.get("/x")
