"""etcd and torch's store hold no usable secret, and the embedded etcd answers only its owner."""

from __future__ import annotations

import json
import os
import queue
import subprocess
import sys
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import psutil
import pytest
import torch
import yaml
from torch.testing._internal.two_tensor import TwoTensor

from ftkit.config import Settings
from ftkit.config.private import private_folder
from ftkit.core.model import Record
from ftkit.errors import GroupError
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.embedded import EtcdServer
from ftkit.etcd.keys import JobKeys, decode, encode
from ftkit.etcd.login import login_file
from ftkit.groups.link import StoreLink
from ftkit.keeper.client import KeeperClient
from ftkit.keeper.messages import Hello, Welcome
from ftkit.keeper.processes import pid_space
from ftkit.keeper.records import decode_record, encode_record
from ftkit.keeper.sealing import seal, unseal
from ftkit.lab.faults.netns import missing
from ftkit.runtime.group_secrets import receive, send
from tests.conftest import wait_until
from tests.keeper.conftest import World
from tests.runtime.conftest import cluster
from transport import HTTPTransport, MalformedState, StateMismatch
from transport import encode as encode_state
from transport.errors import SourceError, TokenRefused
from transport.net import Connection
from transport.source.routes import proof_of, token_for
from transport.state.destination import Destination
from transport.state.match import Examples

__all__ = ["cluster"]
RECORD = Record(replica_id="a", incarnation="1", rendezvous="host:1#store-key", transports=("http://host:2",))


def test_a_sealed_value_opens_only_unchanged_and_with_its_secret_and_context():
    sealed = seal("token", b"a value", b"here")
    assert unseal("token", sealed, b"here") == b"a value"
    assert b"value" not in bytes.fromhex(sealed)
    changed = [sealed[:i] + f"{int(sealed[i], 16) ^ 1:x}" + sealed[i + 1 :] for i in range(len(sealed))]
    cases = [("token", text, b"here") for text in (*changed, "", "text", sealed[:32], sealed[:-2])]
    for case in (*cases, ("other", sealed, b"here"), ("token", sealed, b"there")):
        with pytest.raises(ValueError, match="not written with"):
            unseal(*case)


def test_a_record_counts_only_as_a_holder_of_the_token_wrote_it():
    value = encode_record("members/a", RECORD, "token")
    assert decode_record("members/a", value, "token") == RECORD
    assert b"store-key" not in value
    assert decode("members", "members/a", value).transports == RECORD.transports  # for `ftkit status`
    assert decode_record("members/b", value, "token") is None
    for other in (encode(RECORD), encode_record("members/a", RECORD, "guess"), value.replace(b"t:2", b"t:3")):
        assert decode_record("members/a", other, "token") is None


def test_ranks_without_a_secret_leave_nothing_readable_in_a_store_that_they_reuse():
    store, written = torch.distributed.HashStore(), []

    class Watched:
        get, delete_key = store.get, store.delete_key

        def set(self, key, value):
            written.extend(value.split())
            store.set(key, value)

    for value in (b"first", b"after a restart"):
        with ThreadPoolExecutor() as pool:
            pool.submit(send, Watched(), "key", "", value, 3)
            assert list(pool.map(lambda rank: receive(Watched(), "key", "", rank), (1, 2))) == [value] * 2
    for text in written:
        assert b"first" not in bytes.fromhex(text)
        for secret in ("", *written):
            with pytest.raises(ValueError, match="not written with"):
                unseal(secret, text, b"key")


@pytest.mark.parametrize(("first", "other"), [("token", ""), ("", "token"), ("token", "another")])
def test_ranks_with_different_tokens_get_an_error_and_none_waits(first, other):
    store = torch.distributed.HashStore()
    with ThreadPoolExecutor() as pool:
        received = pool.submit(receive, store, "key", other, 1)
        send(store, "key", first, b"value", 2)
    assert isinstance(received.exception(), ValueError)


def test_what_a_joiner_sends_to_one_address_opens_no_other():
    """An old record may name an address at which another process listens now."""
    with HTTPTransport(token="token", hides_token=True) as source, HTTPTransport(token=lambda: sent) as other:
        sent = token_for("token", other.address)
        source.publish("v", [1])
        other.publish("v", [2])
        with pytest.raises(TokenRefused, match="did not prove"):  # `other` has accepted what it was sent.
            source.fetch([other.address], "v", None, deadline_s=30)
        with pytest.raises(TokenRefused, match="refused the token"):
            other.fetch([source.address], "v", None, deadline_s=30)
        sent = "token"  # A client such as curl sends the token itself.
        assert other.fetch([source.address], "v", None, deadline_s=30) == [1]


@pytest.mark.parametrize("same_host", [False, True])
def test_a_joiner_takes_nothing_from_a_source_that_only_accepts_its_substitute(same_host):
    """Whoever has taken over a member's address sees the substitute, and can accept it."""
    with (
        HTTPTransport(token="token", hides_token=True, same_host=same_host) as joiner,
        HTTPTransport(token=lambda: token_for("token", false.address)) as false,
    ):
        false.publish("v", [torch.ones(3)])
        false.answer = lambda question: b"a version"
        own = [torch.zeros(3)]
        with pytest.raises(TokenRefused, match="did not prove"):
            joiner.fetch([false.address], "v", own, deadline_s=30)
        with pytest.raises(SourceError, match="did not prove"):
            joiner.ask(false.address, "version")
        assert not own[0].any()


def test_a_proof_holds_only_for_its_challenge_and_address():
    proofs = {
        proof_of("token", f"http://host:{port}", challenge) for port in (1, 2) for challenge in ("", "a")
    }
    assert len(proofs | {token_for("token", "http://host:1")}) == 5


@pytest.mark.slow
def test_an_embedded_etcd_holds_neither_the_token_nor_a_usable_key(tmp_path, job):
    """Other users of the host can read an old etcd. Replica b stands for one in another container."""
    with (
        EtcdServer(data_dir=tmp_path / "data", is_private=True) as server,
        closing(World(job, server.url)) as world,
    ):
        login = login_file(server.client_port).read_text()
        ranks = [world.start("a"), world.start("b", etcd_user=login)]
        (token,) = {rank.wait("Welcome")["value"]["job_token"] for rank in ranks}
        assert len(token) >= 32
        assert not any(token.encode() in kv.value for kv in world.etcd.list(world.keys.prefix)[0])
        key = world.keys.member_of("a")
        assert decode_record(key, world.etcd.get(key).value, token).replica_id == "a"


@pytest.mark.slow
def test_the_keeper_does_not_send_its_ranks_the_token_in_clear_text(etcd_url, job, monkeypatch):
    token, messages = "a long random token", queue.Queue()
    settings = Settings.resolve({}, etcd=etcd_url, job=job, replica_id="a", token=token)
    hello = Hello(rank=0, pid=os.getpid(), pids=pid_space(), host="here", transport="", rendezvous="")
    client = KeeperClient(
        settings, rank=0, incarnation="1", hello=lambda: hello, on_message=messages.put, on_lost=messages.put
    )
    received, recv = [], Connection.recv
    monkeypatch.setattr(Connection, "recv", lambda *given: received.append(recv(*given)) or received[-1])
    client.start()
    with closing(client):
        client.connect(client.address())
        while not isinstance(message := messages.get(timeout=60), Welcome):
            assert not isinstance(message, Exception)
    assert message.job_token == token
    assert b'"welcome"' in b"".join(received)
    assert token.encode() not in b"".join(received)


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("token", ["a long random token", pytest.param("", marks=pytest.mark.extended)])
def test_a_job_heals_although_its_stores_hold_no_usable_key(cluster, etcd_url, job, token):
    c, keys = cluster(etcd_url), JobKeys(job)
    c.env |= {"FTKIT_TOKEN": token} if token else {"LOCAL_WORLD_SIZE": "2", "TORCHELASTIC_RUN_ID": job}
    first = c.start_ranks("trainer-0")
    c.wait(lambda: first[0].commits(), "the first group", first)
    second = c.start_ranks("trainer-1")
    c.wait(lambda: second[0].commits(n=2), "both groups", first + second)
    store = torch.distributed.TCPStore("127.0.0.1", int(c.env["MASTER_PORT"]), wait_for_workers=False)
    key, secret = f"ftkit/{job}/0/0", token or (private_folder() / "secret").read_text()
    assert secret
    assert b"127.0.0.1" in unseal(secret, store.get(key).decode(), key.encode())
    if token:
        with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
            address = json.loads(etcd.get(keys.member_of("trainer-0")).value)["rendezvous"]
            with closing(StoreLink(address)) as link, pytest.raises(GroupError):
                link.join("any", 0, 1, time.monotonic() + 10)
            etcd.put(keys.member_of("a"), encode(Record(replica_id="a", incarnation="1")))
            wait_until(lambda: "not written with this job's token" in first[0].stderr())


@pytest.mark.slow
def test_a_private_etcd_answers_only_with_the_login_in_its_owners_folder(tmp_path):
    with EtcdServer(data_dir=tmp_path / "data", is_private=True) as server:
        with Etcd(EtcdSettings(endpoints=(server.url,), timeout_s=30)) as etcd:
            etcd.put("key", b"value")
            server.stop()
            server.start()
            assert etcd.get("key").value == b"value"
        with pytest.raises(urllib.error.HTTPError) as refusal:
            urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
                f"{server.url}/v3/kv/range", b'{"key": "a2V5"}'
            )
        with refusal.value as response:
            assert b"user name is empty" in response.read()
        sockets = psutil.Process(server.process.pid).net_connections()
        assert [one.laddr.port for one in sockets if one.status == "LISTEN"] == [server.client_port]
    assert not login_file(server.client_port).exists()
    assert (private_folder().stat().st_mode & 0o777, private_folder().stat().st_uid) == (0o700, os.getuid())


@pytest.mark.parametrize("place", range(6))
@pytest.mark.parametrize("value", [7, "builtins", "print", ["l"], {"a": 1}, ["T", 0], None])
def test_an_invalid_recipe_of_a_subclass_gives_a_transport_error_or_that_subclass(place, value):
    manifest = encode_state(TwoTensor(torch.ones(2), torch.ones(2))).manifest
    manifest.tree[3]["a"][2][place] = value
    with suppress(MalformedState, StateMismatch), closing(Destination(manifest, Examples(()))) as destination:
        destination.accept_all()
        assert type(destination.result()) is TwoTensor


@pytest.mark.parametrize("recipe", ["job.yaml", "jobset.yaml"])
def test_the_network_policy_admits_the_pods_of_the_recipes(recipe):
    folder = Path(__file__).parents[2] / "examples/deploy"
    etcd, job = (one["spec"] for one in yaml.safe_load_all((folder / "network-policy.yaml").read_text()))
    spec = yaml.safe_load((folder / recipe).read_text())["spec"]
    spec = spec["replicatedJobs"][0]["template"]["spec"] if "replicatedJobs" in spec else spec
    for one in (job, job["ingress"][0]["from"][0], etcd["ingress"][1]["from"][0]):
        assert one["podSelector"]["matchLabels"].items() <= spec["template"]["metadata"]["labels"].items()


def test_an_etcd_on_the_same_port_of_another_network_namespace_has_its_own_login():
    """Two launches would otherwise overwrite each other's password, and their restarts would be refused."""
    if why_not := missing():
        pytest.skip(why_not)
    command = [sys.executable, "-c", "from ftkit.etcd.login import login_file; print(login_file(2379))"]
    here, there = (
        Path(subprocess.check_output([*before, *command], text=True).strip())
        for before in ([], ["unshare", "--net"])
    )
    assert here == login_file(2379) != there
