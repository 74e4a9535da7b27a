"""Tests of the findings and advice of `ftkit doctor`."""

from __future__ import annotations

import json
import platform
import shutil
import socket
import subprocess
import sys
import threading
from collections import deque
from pathlib import Path

import pytest

from ftkit.cli.checks import (
    address,
    allows_numa,
    judge_torch,
    nccl_abort,
    release,
    shared_memory,
    torch_findings,
)
from ftkit.cli.etcd_checks import diagnose, judge_servers, judge_version
from ftkit.config import Settings
from ftkit.errors import EtcdNoSpace
from ftkit.etcd.channel import rpc
from ftkit.etcd.client import Etcd, EtcdSettings, EtcdStatus
from ftkit.etcd.embedded import EtcdServer
from tests.cli.conftest import Start

pytestmark = pytest.mark.usefixtures("fork_server")

NO_TORCH = "--no-torch"


def outcome(run_out: list[str]) -> dict[str, str]:
    return {f["check"]: f["status"] for f in json.loads(run_out[0])["findings"]}


@pytest.mark.slow
def test_a_healthy_setup_has_no_failures(start: Start, etcd_url: str, job: str) -> None:
    run = start("doctor", "--json", "--etcd", etcd_url, "--job", job)
    assert run.wait() == 0
    found = outcome(run.out)
    assert found[f"etcd {etcd_url}"] in ("ok", "warn")
    for check in (
        "settings",
        "etcd write",
        "etcd lease",
        "etcd cluster",
        "address",
        "torch",
        "gloo",
        "clock",
    ):
        assert found[check] == "ok", run.text
    assert "fail" not in found.values()


@pytest.mark.slow
def test_an_unreachable_etcd_fails_its_check_and_the_other_checks_still_run(start: Start) -> None:
    run = start("doctor", NO_TORCH, "--etcd", "http://127.0.0.1:1")
    assert run.wait() == 1
    assert "FAIL  etcd http://127.0.0.1:1: cannot connect" in run.text
    assert "-> check that etcd is running" in run.text
    assert "ok    address" in run.text


@pytest.mark.slow
def test_an_outage_of_one_of_two_servers_is_detected(start: Start, etcd_url: str) -> None:
    run = start("doctor", NO_TORCH, "--json", "--etcd", f"http://127.0.0.1:1,{etcd_url}")
    assert run.wait() == 1
    found = outcome(run.out)
    assert found["etcd http://127.0.0.1:1"] == "fail"
    assert found["etcd write"] == "ok"


def test_timeouts_that_clash_are_named(start: Start) -> None:
    run = start("doctor", NO_TORCH, "--takeover-after", 10, "--outage-grace", 20)
    assert run.wait() == 2
    assert "outage_grace (20" in run.text
    assert "takeover_after (10" in run.text


def test_a_full_etcd_is_reported(start: Start, tmp_path: Path) -> None:
    """A full etcd still answers reads, so it looks healthy although no member can register."""
    with EtcdServer(data_dir=tmp_path / "etcd", extra=("--quota-backend-bytes=100000",)) as server:
        with Etcd(EtcdSettings(endpoints=(server.url,))) as etcd, pytest.raises(EtcdNoSpace):
            deque(etcd.put(f"/x/{i}", b"x" * 10_000) for i in range(5000))
        run = start("doctor", NO_TORCH, "--etcd", server.url)
        assert run.wait() == 1
        assert "NOSPACE" in run.text
        assert "etcdctl alarm disarm" in run.text


def test_an_embedded_etcd_needs_only_its_binary(start: Start) -> None:
    run = start("doctor", NO_TORCH, "--json", "--etcd", "embedded")
    assert run.wait() == 0
    assert outcome(run.out)["etcd"] == "ok"


def test_a_fresh_install_is_clean(start: Start, etcd_server: EtcdServer) -> None:
    """A user cannot act on a warning about the etcd that is bundled with ftkit."""
    for words in ((), ("--etcd", etcd_server.url)):
        run = start("doctor", NO_TORCH, "--json", *words)
        assert run.wait() == 0, run.text
        found = [f for f in json.loads(run.out[0])["findings"] if f["check"].startswith("etcd")]
        assert {f["status"] for f in found} == {"ok"}, found
        if not words:
            assert "can start one for each run" in run.text or "answers in" in run.text


@pytest.mark.parametrize(
    ("version", "status"),
    [
        ("3.5.0", "warn"),
        ("3.5.2", "warn"),
        ("3.5.3", "ok"),
        ("3.6.1", "ok"),
        ("3.4.30", "ok"),
        ("3.3.8", "warn"),
        ("3.2.1", "fail"),
        ("3.6.0-rc.1", "ok"),
    ],
)
def test_known_bad_etcd_versions_are_reported(version: str, status: str) -> None:
    finding = judge_version(version)
    assert finding.status == status
    assert bool(finding.advice) == (status != "ok")


def test_cluster_checks_combine_the_status_of_all_servers() -> None:
    def server(**more: object) -> EtcdStatus:
        fields = {"endpoint": "http://a:1", "version": "3.6.1", "leader": 1, "cluster_id": 1, "db_size": 1000}
        return EtcdStatus(**{**fields, **more})  # type: ignore[arg-type]

    def status(check: str, *servers: EtcdStatus) -> str:
        return next(f.status for f in judge_servers(servers) if f.check == check)

    assert status("etcd cluster", server(), server()) == "ok"
    assert status("etcd cluster", server(), server(cluster_id=2)) == "fail"
    assert status("etcd cluster", server(leader=0)) == "fail"
    assert status("etcd space", server(alarms=("NOSPACE on 1",))) == "fail"
    assert status("etcd space", server(alarms=("CORRUPT on 1",))) == "fail"
    assert status("etcd space", server(db_size=1_900_000_000)) == "warn"
    assert status("etcd version") == "warn"


def test_a_reset_during_the_handshake_is_diagnosed_as_missing_tls() -> None:
    """A plain-text server's reply may be lost if the server closes the connection quickly."""
    with socket.create_server(("127.0.0.1", 0)) as server:

        def hang_up() -> None:
            while True:
                try:
                    connection, _ = server.accept()
                except OSError:
                    return
                connection.recv(1)
                connection.close()  # Closing with unread data sends a TCP reset.

        threading.Thread(target=hang_up, daemon=True).start()
        url = f"https://127.0.0.1:{server.getsockname()[1]}"
        assert "does not speak TLS" in diagnose("etcd", Settings.resolve({}, etcd=url), url, "no answer").text
        server.shutdown(socket.SHUT_RDWR)


@pytest.mark.slow
def test_causes_of_an_unreachable_etcd_are_distinguished(etcd_url: str) -> None:
    def diagnosis(url: str, message: str = "no answer") -> str:
        return diagnose("etcd", Settings.resolve({}, etcd=url), url, message).text

    assert "cannot be resolved" in diagnosis("http://no-such-host.invalid:2379")
    assert "cannot connect" in diagnosis("http://127.0.0.1:1")
    assert "does not speak TLS" in diagnosis(etcd_url.replace("http:", "https:"))
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(1)
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        assert "no leader" in diagnosis(url, "etcdserver: no leader")


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create a CA, a server certificate for 127.0.0.1 and a client certificate."""
    if shutil.which("openssl") is None:
        pytest.skip("needs openssl to make certificates")
    folder = tmp_path_factory.mktemp("certificates")
    ec = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes")

    def openssl(*words: str) -> None:
        subprocess.run(["openssl", *words], cwd=folder, check=True, capture_output=True)

    openssl("req", "-x509", *ec, "-keyout", "ca.key", "-out", "ca.pem", "-days", "2", "-subj", "/CN=test ca")
    (folder / "names").write_text("subjectAltName=IP:127.0.0.1\nextendedKeyUsage=serverAuth,clientAuth\n")
    for name in ("server", "client"):
        openssl("req", *ec, "-keyout", f"{name}.key", "-out", f"{name}.csr", "-subj", f"/CN={name}")
        openssl(
            *("x509", "-req", "-in", f"{name}.csr", "-CA", "ca.pem", "-CAkey", "ca.key", "-CAcreateserial"),
            *("-out", f"{name}.pem", "-days", "2", "-extfile", "names"),
        )
    return folder


@pytest.mark.slow
def test_certificate_problems_are_distinguished(start: Start, certificates: Path, tmp_path: Path) -> None:
    """gRPC reports each of these problems only as "Unavailable"."""
    server_tls = (f"--cert-file={certificates}/server.pem", f"--key-file={certificates}/server.key")
    server_tls += (f"--trusted-ca-file={certificates}/ca.pem", "--client-cert-auth")
    ca = ("--etcd-ca-cert", certificates / "ca.pem")
    client = ("--etcd-cert", certificates / "client.pem", "--etcd-key", certificates / "client.key")
    with EtcdServer(data_dir=tmp_path / "etcd", extra=server_tls) as server:
        expected = {
            ("--etcd", server.url, *ca, *client): (
                0,
                "etcd write: keys under /ftkit/default/ can be written",
            ),
            ("--etcd", server.url, *ca): (1, "the server requires a valid client certificate"),
            ("--etcd", server.url): (1, "its certificate is not accepted"),
            ("--etcd", server.url.replace("https", "http")): (
                1,
                "this server speaks TLS, but the URL says http",
            ),
        }
        runs = [(start("doctor", NO_TORCH, *words), words) for words in expected]
        for run, words in runs:
            code, text = expected[words]
            assert run.wait() == code, run.text
            assert text in run.text


@pytest.mark.slow
def test_a_missing_or_wrong_user_is_distinguished_from_an_outage(start: Start, own_etcd: EtcdServer) -> None:
    with Etcd(EtcdSettings(endpoints=(own_etcd.url,))) as etcd:
        client, _ = etcd.channel.client()
        auth = rpc.AuthStub(client.channel)
        auth.UserAdd(rpc.AuthUserAddRequest(name="root", password="right"))
        auth.UserGrantRole(rpc.AuthUserGrantRoleRequest(user="root", role="root"))
        auth.AuthEnable(rpc.AuthEnableRequest())
    expected = {
        "root:right": (0, "keys under /ftkit/default/ can be written"),
        "root:wrong": (1, "check the password of root"),
        "": (1, "this etcd requires a user"),
    }
    runs = {
        user: start("doctor", NO_TORCH, "--etcd", own_etcd.url, env={"ETCDCTL_USER": user})
        for user in expected
    }
    for user, run in runs.items():
        code, text = expected[user]
        assert run.wait() == code, run.text
        assert text in run.text


def test_bind_and_advertise_addresses_must_belong_to_this_machine() -> None:
    assert address("127.0.0.1", "127.0.0.1").status == "ok"
    assert address("0.0.0.0", "127.0.0.1").status == "ok"
    foreign = address("192.0.2.1", "192.0.2.1")
    assert foreign.status == "fail"
    assert "--bind" in foreign.advice
    astray = address("127.0.0.1", "127.0.0.2")
    assert astray.status == "fail"
    assert "--advertise" in astray.advice


def test_a_missing_old_or_broken_torch_fails_the_check() -> None:
    def statuses(**found: object) -> list[str]:
        return [f.status for f in judge_torch(found)]

    assert statuses(error="ModuleNotFoundError: no torch") == ["fail"]
    assert statuses(torch="2.13.0+cpu", gloo=True, gloo_works=True) == ["ok", "ok"]
    assert statuses(torch="2.7.1", gloo=True, gloo_works=True) == ["fail", "ok"]
    assert statuses(torch="2.10.0a0+git", gloo=True, error="RuntimeError: x") == ["ok", "fail"]
    assert statuses(torch="2.8.0", gloo=False) == ["ok", "fail"]


def test_each_setting_that_makes_nccls_abort_wait_is_named() -> None:
    assert nccl_abort({"NCCL_CUMEM_ENABLE": "1"}, True, 12060).status == "ok"
    for name in ("NCCL_CUMEM_ENABLE", "NCCL_CUMEM_HOST_ENABLE"):
        assert f"unset {name}" in nccl_abort({name: "0"}, True, 12060).advice
    assert "--cap-add SYS_NICE" in nccl_abort({}, False, 12060).advice
    assert nccl_abort({}, None, 12060).text.startswith("could not check")
    assert nccl_abort({}, True, 12040).text.startswith("the GPU driver is older than CUDA 12.6")
    assert nccl_abort({}, True, None).text.startswith("could not check")


LIKE_DOCKER = """
import ctypes, struct
from ftkit.cli.checks import allows_numa
# Load the call's number, return EPERM for get_mempolicy, and allow all other calls.
rules = [(0x20, 0, 0, 0), (0x15, 0, 1, 239), (6, 0, 0, 0x50001), (6, 0, 0, 0x7FFF0000)]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *rule) for rule in rules))
libc, no_new_privileges, seccomp = ctypes.CDLL(None), 38, 22
assert libc.prctl(no_new_privileges, 1, 0, 0, 0) == 0
assert libc.prctl(seccomp, 2, struct.pack("HP", len(rules), ctypes.addressof(code)), 0, 0) == 0
print(allows_numa())
"""


@pytest.mark.skipif(
    platform.machine() != "x86_64" or not allows_numa(), reason="needs an unfiltered x86 host"
)
def test_a_seccomp_filter_like_dockers_is_found() -> None:
    assert subprocess.check_output([sys.executable, "-c", LIKE_DOCKER], text=True) == "False\n"


@pytest.mark.gpu
def test_a_host_with_gpus_gets_the_check_of_nccl(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NCCL_CUMEM_HOST_ENABLE", "0")
    assert [finding.status for finding in torch_findings() if finding.check == "nccl"] == ["warn"]


def test_versions_are_compared_as_numbers() -> None:
    assert release("2.13.0+cpu") == (2, 13, 0) > (2, 7)
    assert release("2.10.0a0+git") == (2, 10, 0)
    assert release("main") == ()


def test_a_missing_shared_memory_is_a_warning(tmp_path: Path) -> None:
    assert shared_memory(tmp_path / "none").status == "warn"
