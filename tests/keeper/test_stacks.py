"""Tests of `ftkit stack` with real keepers and rank processes."""

import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from ftkit.cli.main import main
from ftkit.cli.stack import _ask
from ftkit.etcd.stacks import MOST_BYTES, pack, unpack
from ftkit.keeper.processes import process_state
from tests.conftest import wait_until


def stack(world, name, *words):
    return main(["stack", name, "--etcd", world.urls[0], "--job", world.job, *words])


@pytest.mark.slow
def test_stacks_come_from_all_nodes_even_if_the_gil_is_held(world, capsys):
    """Ranks 2 and 3 claim another pid namespace, so the keeper cannot send them a signal."""
    settings = {"group_world_size": 5, "incarnation": "i", "freeze_grace": 60}
    ranks = [world.start("a", **settings)]
    address = ranks[0].wait("up")["value"]["address"]
    for rank in (1, 2, 3, 4):
        elsewhere = {"pids": "another node"} if rank in (2, 3) else {}
        ranks.append(world.start("a", rank=rank, more={"address": address, **elsewhere}, **settings))
    for rank in ranks:
        rank.wait("Welcome")
    for rank in (1, 3):
        ranks[rank].do("hold the GIL")
        ranks[rank].wait("holding")
    ranks[4].keeper_pid()  # The rank has opened its connections once it reads commands.
    ranks[4].kill(signal.SIGSTOP)
    wait_until(lambda: process_state(ranks[4].process.pid) == "T")
    before = {kv.key for kv in world.etcd.list(world.keys.prefix)[0]}

    def gil_is_reported():
        assert stack(world, "a", "--json") == 0
        texts = [rank["stacks"] for rank in json.loads(capsys.readouterr().out)["ranks"]]
        return texts if all("holding the GIL" in texts[rank] for rank in (1, 3)) else None

    texts = wait_until(gil_is_reported)
    assert ["in main" in text for text in texts] == [True, True, True, True, False]
    assert ["in hold_the_gil" in text for text in texts] == [False, True, False, True, False]
    assert "suspended" in texts[4]
    assert all(rank.process.poll() is None for rank in ranks)
    left = {kv.key for kv in world.etcd.list(world.keys.prefix)[0]} - before
    left = {key for key in left if not key.startswith(world.keys.log)}  # It records the suspension.
    assert left <= {world.keys.stats_of("a")}, "neither the request nor the answer stays"


@pytest.mark.slow
def test_a_new_keeper_answers_several_operators_at_once(world, capsys):
    (rank,) = world.train("a")
    os.kill(rank.keeper_pid(), signal.SIGKILL)
    rank.wait("Welcome")
    wait_until(lambda: stack(world, "a") == 0 and "Thread 'MainThread'" in capsys.readouterr().out)
    lease = world.etcd.grant(60)
    with ThreadPoolExecutor(3) as pool:
        answers = list(pool.map(lambda _: _ask(world.etcd, world.keys, "a", lease, 30), range(3)))
    assert all("in main" in texts[0] for texts in answers)


def test_an_unknown_or_silent_replica_is_an_error_and_leaves_no_request(world, capsys):
    world.etcd.put(world.keys.member_of("silent"), b"{}")
    assert stack(world, "b") == 1
    assert "the live replicas are: silent" in capsys.readouterr().err
    assert stack(world, "silent", "--timeout", "0.1") == 1
    assert "did not send its stacks" in capsys.readouterr().err
    assert not world.etcd.list(world.keys.control)[0]


def test_a_large_answer_is_truncated_and_keeps_every_rank():
    texts = [f"rank {rank} {os.urandom(20_000).hex()}" for rank in range(16)]
    packed = pack(texts)
    assert len(packed) <= MOST_BYTES
    assert [text.split()[1] for text in unpack(packed)] == [str(rank) for rank in range(16)]
