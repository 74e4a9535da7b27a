"""Tests with a distant etcd, a server that vanishes, a gRPC proxy, a learner and a user that is not root."""

from __future__ import annotations

import asyncio
import codecs
import contextlib
import json
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from ftkit.cli.main import main
from ftkit.errors import EtcdUnavailable
from ftkit.etcd.channel import grpc, rpc
from ftkit.etcd.client import Etcd, EtcdSettings, Put
from ftkit.etcd.embedded import EtcdCluster, EtcdServer, find_etcd
from ftkit.etcd.lease import LeaseKeeper
from ftkit.etcd.ports import free_ports, is_free
from ftkit.lab.faults.proxy import Proxy, Weather
from scripts.chaos_job import trainer
from tests.cli.conftest import start
from tests.conftest import wait_until
from tests.etcd.conftest import ctl, require_user
from tests.keeper.conftest import World

__all__ = ["start"]

pytestmark = pytest.mark.slow

FAR = Weather(delay_s=0.25)
DEFAULT_TTL = 5


class Network(Proxy):
    """A proxy whose delay also applies to the TCP handshake, as on a real network."""

    async def _serve(self, *connection):
        await asyncio.sleep(2 * self._weather.delay_s)
        await super()._serve(*connection)


def findings(capsys, *flags):
    main(["doctor", "--no-torch", "--json", *flags])
    return {f["check"]: f for f in json.loads(capsys.readouterr().out)["findings"]}


@contextlib.contextmanager
def secured(folder, certificates, size):
    """Yield a cluster with TLS and a user, and the client's settings without the endpoints."""
    ca = certificates.path("ca.pem")
    with EtcdCluster(folder, size, extra=certificates.of_server()) as cluster:
        require_user(cluster.servers[0], f"--cacert={ca}")
        yield cluster, {"ca_cert": ca, "user": "me", "password": "pw"}


@pytest.fixture(scope="module")
def secure(tmp_path_factory, certificates):
    with secured(tmp_path_factory.mktemp("secure"), certificates, 1) as found:
        yield found


@contextlib.contextmanager
def kept_lease(etcd):
    """Yield a `LeaseKeeper` with the default settings, once it has renewed its lease."""
    lease = LeaseKeeper(etcd, DEFAULT_TTL, 15.0, on_new=lambda: None, on_error=lambda _: None)
    lease.start()
    try:
        granted = wait_until(lambda: lease.heard)
        wait_until(lambda: lease.heard > granted)
        yield lease
    finally:
        lease.close()


def assert_survives(lease, fault):
    """Inject a fault right after a renewal, and wait until the same lease has been renewed again."""
    before, renewed = lease.id, lease.heard
    wait_until(lambda: lease.heard > renewed)
    fault()
    at = time.monotonic()
    wait_until(lambda: lease.heard > at)
    assert lease.id == before


def test_a_distant_etcd_with_tls_and_a_user_can_be_reached(secure):
    cluster, login = secure
    with Network(*cluster.endpoints) as proxy:
        proxy.set(FAR)
        # The launcher's check has a time limit that is no longer than the round trip.
        with Etcd(EtcdSettings(endpoints=proxy.urls, timeout_s=0.5, **login)) as etcd:
            assert etcd.get("/ftkit/missing") is None


@pytest.mark.extended
def test_a_job_and_its_tools_work_with_a_distant_etcd(tmp_path, certificates, job, start):
    with secured(tmp_path, certificates, 3) as (cluster, login), Network(*cluster.endpoints) as proxy:
        proxy.set(FAR)
        flags = ("--etcd", ",".join(proxy.urls), "--etcd-ca-cert", login["ca_cert"], "--etcd-user", "me:pw")
        flags += ("--job", job)
        launch = start("launch", "--groups", 2, "--min-replicas", 2, *flags, "--", *trainer(tmp_path, 0.2))

        def step():
            status = start("status", "--json", *flags)
            assert status.wait() == 0, status.text
            return json.loads(status.out[0])["step"]

        wait_until(step, 120)
        doctor = start("doctor", "--no-torch", *flags)
        assert doctor.wait(120) == 0, doctor.text
        assert "3 servers checked" in doctor.text
        launch.process.terminate()
        assert launch.wait() == 0, launch.text
        for trouble in ("lease was lost", "waiting for etcd:", "did not answer", "can be reached"):
            assert trouble not in launch.text


@pytest.mark.extended
@pytest.mark.parametrize("is_far", [False, True], ids=["near", "far"])
@pytest.mark.parametrize("lost", ["own follower", "own leader", "other leader"])
def test_a_server_that_vanishes_does_not_cost_the_lease(tmp_path, certificates, lost, is_far):
    """A suspended server neither answers nor resets its connections, like a container that was killed."""
    with secured(tmp_path, certificates, 3) as (cluster, login), Network(*cluster.endpoints) as proxy:
        with Etcd(EtcdSettings(endpoints=cluster.endpoints, **login)) as etcd:
            leader = [server.is_leader for server in etcd.status()].index(True)
        # With "other leader", the lost server is the next one that the client tries.
        own = leader if lost == "own leader" else (leader - 1) % 3
        victim = cluster.servers[own if lost.startswith("own") else leader]
        proxy.set(FAR if is_far else Weather())
        settings = EtcdSettings(endpoints=proxy.urls[own:] + proxy.urls[:own], **login)
        with Etcd(settings) as etcd, kept_lease(etcd) as lease:
            assert_survives(lease, victim.freeze)


@pytest.mark.extended
def test_a_server_that_vanishes_behind_one_address_does_not_cost_the_lease(etcd_url):
    """A load balancer sends new connections to a healthy server, and the old connection stays silent."""
    with Proxy(etcd_url) as vanishing, Balancer(vanishing.port) as balancer:

        def vanish():
            vanishing.set(Weather(silent=True))
            balancer.port = int(etcd_url.rpartition(":")[2])

        with Etcd(EtcdSettings(endpoints=(balancer.url,))) as etcd, kept_lease(etcd) as lease:
            assert_survives(lease, vanish)


class Balancer(Proxy):
    """A proxy whose target for new connections can be changed."""

    def __init__(self, port):
        super().__init__(f"http://127.0.0.1:{port}")
        self.port = port

    async def _serve(self, host, port, reader, writer):
        await super()._serve(host, self.port, reader, writer)


def test_a_silent_server_does_not_hold_up_a_new_connection(etcd_url):
    with Proxy(etcd_url) as silent:
        silent.set(Weather(silent=True))
        with Etcd(EtcdSettings(endpoints=(silent.url, etcd_url), timeout_s=600.0)) as etcd:
            assert etcd.txn([], [Put("/x", b"")]).succeeded
            assert silent.num_connections == 1


def test_a_suspended_server_always_gives_the_same_error(own_etcd):
    """Two time limits of gRPC expire at the same moment, and either of them can be the first."""

    def ask(_):
        with Etcd(EtcdSettings(endpoints=(own_etcd.url,), timeout_s=0.5)) as etcd:
            with pytest.raises(EtcdUnavailable) as raised:
                etcd.get("/x")
            return str(raised.value)

    own_etcd.freeze()
    with ThreadPoolExecutor(10) as pool:
        errors = set(pool.map(ask, range(10)))
    assert errors == {f"no etcd server at {own_etcd.url} can be reached (the connection attempt timed out)"}


@contextlib.contextmanager
def grpc_proxy(url, folder):
    (port,) = free_ports(1)
    flags = (f"--endpoints={url}", f"--listen-addr=127.0.0.1:{port}", f"--data-dir={folder}")
    flags += (f"--advertise-client-url=127.0.0.1:{port}",)  # 3.5.30 exits if it cannot reach itself there.
    with subprocess.Popen([find_etcd(), "grpc-proxy", "start", *flags], stderr=subprocess.DEVNULL) as proxy:
        try:
            wait_until(lambda: not is_free(port))
            yield f"http://127.0.0.1:{port}"
        finally:
            proxy.kill()


def test_a_lease_is_renewed_through_a_grpc_proxy(etcd_url, tmp_path):
    """If a renewal directly follows another, the proxy may hold it back for a third of the lease's TTL."""
    with grpc_proxy(etcd_url, tmp_path) as url, Etcd(EtcdSettings(endpoints=(url,))) as etcd:
        lease = etcd.grant(30)
        assert [etcd.keep_alive(lease, timeout_s=30) for _ in range(3)] == [30] * 3
        etcd.revoke(lease)
        assert etcd.keep_alive(lease, timeout_s=30) == 0


@pytest.mark.extended
@pytest.mark.parametrize("has_user", [False, True])
def test_a_job_keeps_its_leases_behind_a_grpc_proxy(own_etcd, tmp_path, job, has_user, request):
    if has_user and b"Version: 3.5.30\n" in subprocess.check_output([find_etcd(), "--version"]):
        reason = "a user's leases expire behind this release's proxy; docs/launching.md warns of that"
        request.applymarker(pytest.mark.xfail(reason=reason, raises=AssertionError, strict=True))
    login = {"user": "me", "password": "pw"} if has_user else {}
    if has_user:
        require_user(own_etcd)
    with grpc_proxy(own_etcd.url, tmp_path) as url, contextlib.closing(World(job, url, **login)) as world:
        world.train("a", "b", lease_ttl=DEFAULT_TTL)
        before = world.etcd.list(world.keys.members)[0]
        unrenewed = world.etcd.grant(2 * DEFAULT_TTL)
        world.etcd.put(world.keys.prefix + "timer", b"", unrenewed)
        wait_until(lambda: world.etcd.get(world.keys.prefix + "timer") is None)
        assert world.etcd.list(world.keys.members)[0] == before


@contextlib.contextmanager
def learner(code):
    """Yield the URL of a server that refuses all keys as a learner does. etcd 3.6 is not installed."""

    def refuse(request, context):
        context.abort(code, "etcdserver: rpc not supported for learner")

    methods = dict.fromkeys(("Range", "Txn"), grpc.unary_unary_rpc_method_handler(refuse))
    with ThreadPoolExecutor(2) as pool:
        server = grpc.server(pool, [grpc.method_handlers_generic_handler("etcdserverpb.KV", methods)])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            yield f"http://127.0.0.1:{port}"
        finally:
            server.stop(0).wait()


@pytest.mark.parametrize("code", ["UNAVAILABLE", "FAILED_PRECONDITION"], ids=["3.5", "3.6"])
def test_a_client_leaves_a_learner(etcd_url, job, code):
    with learner(grpc.StatusCode[code]) as url:
        with Etcd(EtcdSettings(endpoints=(url, etcd_url))) as etcd:
            assert etcd.txn([], [Put(f"/{job}", b"")]).succeeded
        with (
            Etcd(EtcdSettings(endpoints=(url,), timeout_s=0.1)) as etcd,
            pytest.raises(EtcdUnavailable, match="is a learner"),
        ):
            etcd.get("/x")


@pytest.mark.extended
def test_a_real_learner_is_skipped_and_doctor_names_it(own_etcd, tmp_path, capsys):
    client_port, peer_port = free_ports(2)
    peer = f"http://127.0.0.1:{peer_port}"
    ctl(own_etcd, "member", "add", "new", "--learner", f"--peer-urls={peer}")
    new = EtcdServer(
        data_dir=tmp_path / "new",
        name="new",
        client_port=client_port,
        peer_port=peer_port,
        peers=(f"{own_etcd.name}=http://127.0.0.1:{own_etcd.peer_port}", f"new={peer}"),
        extra=("--initial-cluster-state=existing",),
    )
    with new:
        with Etcd(EtcdSettings(endpoints=(new.url, own_etcd.url))) as etcd:
            assert etcd.txn([], [Put("/x", b"")]).succeeded
        found = findings(capsys, "--etcd", f"{new.url},{own_etcd.url}")
    assert "learner" in found[f"etcd {new.url}"]["text"]
    assert "fail" not in {finding["status"] for finding in found.values()}


def test_doctor_checks_version_and_alarms_where_status_needs_root(own_etcd, monkeypatch, capsys):
    """etcd 3.6.0 to 3.6.11 deny these requests. Here they are sent as a request that every etcd denies."""
    with Etcd(EtcdSettings(endpoints=(own_etcd.url,))) as etcd:
        (status,) = etcd.status()
        require_user(own_etcd)
    with Etcd(EtcdSettings(endpoints=(own_etcd.url,), user="root", password="pw")) as etcd:
        alarm = rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, memberID=1, alarm=rpc.NOSPACE)
        etcd.channel.call(lambda client: client.maintenancestub.Alarm, alarm)

    class RootOnly(rpc.MaintenanceStub):
        def __init__(self, channel):
            super().__init__(channel)
            self.Status = self.Alarm = lambda _, **options: self.Hash(rpc.HashRequest(), **options)

    monkeypatch.setattr(rpc, "MaintenanceStub", RootOnly)
    found = findings(capsys, "--etcd", own_etcd.url, "--etcd-user", "me:pw")
    assert status.version in found["etcd version"]["text"]
    assert found["etcd cluster"]["status"] == "ok"
    # The health page of etcd 3.4 names no alarm.
    expected = "alarms could not be read" if status.version.startswith("3.4.") else "NOSPACE"
    assert expected in found["etcd space"]["text"]
    assert found["etcd space"]["status"] != "ok"


def test_certificate_files_may_start_with_a_byte_order_mark(certificates, tmp_path, capsys):
    marked = {}
    for flag, name in (
        ("--etcd-ca-cert", "ca.pem"),
        ("--etcd-cert", "client.pem"),
        ("--etcd-key", "client.key"),
    ):
        text = Path(certificates.path(name)).read_bytes().replace(b"\n", b"\r\n")
        marked[flag] = tmp_path / name
        marked[flag].write_bytes(codecs.BOM_UTF8 + text)
    tls = certificates.of_server(f"--trusted-ca-file={certificates.path('ca.pem')}", "--client-cert-auth")
    with EtcdServer(data_dir=tmp_path / "tls", extra=tls) as server:
        found = findings(capsys, "--etcd", server.url, *(f"{flag}={path}" for flag, path in marked.items()))
    assert found[f"etcd {server.url}"]["status"] != "fail"
    assert "clock" in found, "this check uses HTTPS, not gRPC"
