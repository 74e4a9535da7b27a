"""Tests of a process group that a program drives itself, from a quorum or from one of torch's stores."""

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import torch
from torch.distributed import HashStore, PrefixStore, TCPStore

from ftkit.errors import Aborted, ConfigError, GroupError
from ftkit.groups.gloo import ProcessGroupGloo
from tests.conftest import wait_until
from tests.membership.quorums import agreed


@pytest.fixture
def groups():
    with ExitStack() as stack:
        yield [stack.enter_context(ProcessGroupGloo(30)) for _ in range(4)]


@pytest.fixture
def pool():
    with ThreadPoolExecutor(4) as threads:
        yield threads


@pytest.fixture
def store():
    listener = socket.create_server(("127.0.0.1", 0))
    port = listener.getsockname()[1]
    return TCPStore(
        "127.0.0.1", port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach()
    )


def exchange(group):
    """Return the sum of all ranks plus one, and the rank that the previous rank sends."""
    group.allreduce(total := torch.tensor([group.rank + 1])).wait()
    receiving = group.recv(got := torch.tensor([-1]), src=(group.rank - 1) % group.size)
    group.send(torch.tensor([group.rank]), dst=(group.rank + 1) % group.size).wait()
    receiving.wait()
    return total.item(), got.item()


def connect(pool, groups, quorums):
    list(pool.map(lambda group, quorum: group.configure_from(quorum), groups, quorums))


def test_a_change_of_the_quorum_aborts_a_receive_and_the_next_quorum_works(join, groups, pool):
    a, b = join("a"), join("b")
    connect(pool, groups, agreed(a, b))
    assert list(pool.map(exchange, groups[:2])) == [(3, 1), (3, 0)]
    receiving = groups[0].recv(torch.zeros(1), src=1)
    c = join("c")
    with pytest.raises(GroupError):
        receiving.wait()
    wait_until(lambda: isinstance(groups[0].errored(), Aborted))
    connect(pool, groups, agreed(a, b, c))
    assert list(pool.map(exchange, groups[:3])) == [(6, 2), (6, 0), (6, 1)]


def test_the_end_of_a_quorum_aborts_the_wait_for_a_member_that_never_configures(join, groups, pool):
    _, second = agreed(a := join("a"), join("b"))
    waiting = pool.submit(groups[0].configure_from, second)
    wait_until(lambda: groups[0]._attempt)
    a.wait().end("enough")
    with pytest.raises(Aborted, match="enough"):
        waiting.result(20)
    with pytest.raises(Aborted, match="enough"):
        groups[0].configure_from(second)


def test_the_late_end_of_an_earlier_quorum_leaves_the_group_alone(join, groups, monkeypatch):
    """The callback has its own thread, which may run after the program has configured the group again."""
    a, callbacks = join("a"), []
    old = a.wait(timeout_s=30)
    monkeypatch.setattr(old, "on_end", callbacks.append)
    groups[0].configure_from(old)
    old.end()
    groups[0].configure_from(a.wait(timeout_s=30))
    callbacks[0]("late")
    assert groups[0].errored() is None


@pytest.mark.parametrize("peer", [0, 1, -1])
def test_a_send_or_receive_without_such_a_peer_is_refused(groups, peer):
    """A ring that has shrunk to one member sends to itself, on which gloo crashes."""
    groups[0].configure(HashStore(), "p", 0, 1)
    for call in (groups[0].send, groups[0].recv):
        with pytest.raises(ConfigError, match="name another rank"):
            call(torch.ones(1), peer)
    assert groups[0].errored() is None


def test_two_groups_share_a_quorum_under_different_prefixes(join, groups, pool):
    quorums = agreed(join("a"), join("b")) * 2
    list(pool.map(lambda group, quorum, name: group.configure_from(quorum, name), groups, quorums, "xxyy"))
    assert list(pool.map(exchange, groups)) == [(3, 1), (3, 0)] * 2


@pytest.mark.parametrize("form", ["address", "object", "prefixed"])
def test_ranks_meet_at_torchs_store_again_and_again(store, groups, pool, form):
    given = {"address": f"127.0.0.1:{store.port}", "object": store, "prefixed": PrefixStore("p", store)}[form]
    for size in (2, 3):
        list(pool.map(lambda r, size=size: groups[r].configure(given, f"of-{size}", r, size), range(size)))
        assert next(pool.map(exchange, groups[:size])) == (size * (size + 1) // 2, size - 1)


def test_torchs_store_names_a_missing_rank_and_refuses_a_used_prefix(groups):
    store = HashStore()
    with pytest.raises(GroupError, match=r"did not join within .* 1$"):
        groups[0].configure(store, "p", 0, 2, timeout_s=0.9)
    for rank, size in ((0, 2), (1, 3)):
        with pytest.raises(GroupError, match="use a new prefix"):
            groups[0].configure(store, "p", rank, size)


def test_an_abort_ends_the_wait_at_torchs_store(store, groups, pool):
    waiting = pool.submit(groups[0].configure, f"127.0.0.1:{store.port}", "p", 0, 2)
    wait_until(lambda: store.check(["ftkit/p/joined/0"]))
    groups[0].abort("enough")
    with pytest.raises(Aborted, match="enough"):
        waiting.result(20)
