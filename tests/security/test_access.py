"""A client with neither etcd's credentials nor the job's token cannot join, read or evict."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing

import pytest

from ftkit.errors import EtcdAuthError
from ftkit.etcd.client import Etcd, EtcdSettings, Put
from ftkit.etcd.embedded import EtcdServer
from ftkit.etcd.keys import JobKeys
from tests.cli.conftest import Start
from tests.etcd.conftest import ctl
from tests.keeper.conftest import World

STRANGERS = {"no credentials": ("", ""), "another job's user": ("other", "pw")}
ATTEMPTS: dict[str, Callable[[Etcd, JobKeys], object]] = {
    "read the token": lambda etcd, keys: etcd.get(keys.config),
    "list the members": lambda etcd, keys: etcd.list(keys.members),
    "evict": lambda etcd, keys: etcd.put(keys.control_of("evict", "a"), b"{}"),
    "delete a member": lambda etcd, keys: etcd.delete(keys.member_of("a")),
    "end the quorum": lambda etcd, keys: etcd.put(keys.abort, b'{"epoch":1}'),
    "form a quorum": lambda etcd, keys: etcd.txn([], [Put(keys.quorum, b'{"id":9,"seats":[]}')]),
    "delete all": lambda etcd, keys: etcd.delete_prefix(keys.prefix),
}


@pytest.fixture
def guarded(auth_server: EtcdServer, job: str) -> Iterator[World]:
    """A job in an etcd that requires a password, set up as docs/launching.md describes."""
    if "other" not in _users(auth_server):
        for words in (
            ("role", "add", "other"),
            ("role", "grant-permission", "other", "--prefix=true", "readwrite", "/ftkit/other/"),
            ("user", "add", "other:pw"),
            ("user", "grant-role", "other", "other"),
        ):
            ctl(auth_server, "--user=root:pw", *words)
    with closing(World(job, auth_server.url, user="me", password="pw")) as world:
        yield world


def _users(server: EtcdServer) -> set[str]:
    with Etcd(EtcdSettings(endpoints=(server.url,), user="other", password="pw")) as etcd:
        try:
            etcd.get("/ftkit/other/x")
        except EtcdAuthError:
            return set()
    return {"other"}


@pytest.mark.slow
def test_a_job_cannot_be_read_or_changed_without_credentials(guarded: World) -> None:
    (a,) = guarded.train("a")
    for who, (user, password) in STRANGERS.items():
        settings = EtcdSettings(endpoints=guarded.urls, user=user, password=password)
        with Etcd(settings) as etcd:
            for what, attempt in ATTEMPTS.items():
                try:
                    attempt(etcd, guarded.keys)
                except EtcdAuthError:
                    continue
                pytest.fail(f"with {who} one can {what}")
    a.do("want", [1, 1], "")
    assert a.quorum()["id"] == 2, "it goes on where it was"


@pytest.mark.slow
def test_a_replica_without_credentials_cannot_join(guarded: World) -> None:
    (a,) = guarded.train("a")
    for intruder, user in (("x", None), ("y", "other:pw"), ("z", "me:guess")):
        refusal = guarded.start(intruder, etcd_user=user).wait("Refused")["value"]
        assert refusal["error"] == "EtcdAuthError"
    assert guarded.member("x") is guarded.member("y") is guarded.member("z") is None
    a.do("want", [1, 1], "")
    assert [s[0] for s in a.quorum()["seats"]] == ["a"]


@pytest.mark.slow
def test_the_commands_do_nothing_without_credentials(guarded: World, start: Start) -> None:
    guarded.train("a")
    for words in (("evict", "a"), ("drain", "a"), ("status",)):
        run = start(*words, "--etcd", guarded.urls[0], "--job", guarded.job)
        assert run.wait() == 1
        assert "FTKIT_ETCD_USER" in run.text
    assert guarded.member("a") is not None


@pytest.mark.parametrize("token", [None, "a guess"])
@pytest.mark.slow
def test_a_replica_with_etcd_access_but_without_the_token_cannot_join(
    world: World, token: str | None
) -> None:
    world.train("a", token="the token")
    refusal = world.start("x", token=token).wait("Refused")["value"]
    assert refusal["error"] == "JobMismatch"
    assert "token" in refusal["message"]
    assert "the token" not in refusal["message"].replace("the token is", "")
    assert world.member("x") is None
