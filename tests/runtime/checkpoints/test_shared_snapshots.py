"""The ranks of a host divide a snapshot among themselves if they hold copies of the model."""

import shutil
from contextlib import closing, suppress

import pytest
import torch
from torch import nn

import ftkit
from ftkit.checkpoint import parts
from ftkit.checkpoint.leftovers import locked
from ftkit.core.model import Version
from ftkit.runtime.checkpoints import snapshots
from tests.algorithms.hsdp_world import World, manager

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

WIDTH, DEPTH = 256, 8
STATE = 2 * 4 * WIDTH * WIDTH * DEPTH
STEPS, CRASH_AT = 8, 7
"""Snapshots begin after the steps 2 and 5, because step 1 is stored and each stage takes one step."""


def train(place, settings, folder, hosts, crash_at=None, quirk=""):
    """Return the first step, the sum of the weights, and the size of each copy. A letter names a host."""
    net = nn.Sequential(nn.Dropout(), *(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(DEPTH)))
    torch.manual_seed(place.rank)
    steps, copied, staging = [], [], snapshots.Staging
    settings |= {
        "job": "shared",
        "alone": True,
        "etcd": None,
        "checkpoint_dir": folder / "stored",
        "snapshot_dir": folder / hosts[place.rank],
        "snapshot_interval": 1e-9,
    }

    def stage(share, *arguments):
        copied.append(share.nbytes)
        if quirk == "one error" and place.rank == 1 and len(copied) == 1:
            raise MemoryError
        return staging(share, *arguments)

    with pytest.MonkeyPatch.context() as patch, suppress(InterruptedError), manager(settings) as m:
        patch.setattr(snapshots, "Staging", stage)
        if quirk == "0.4.0":
            patch.setattr(snapshots.Snapshots, "_are_copies", False)
            patch.setattr(snapshots, "WRITERS", "unknown")
        elif quirk == "no room" and place.rank == 2:
            patch.setattr(parts, "available_memory", lambda: 1000)
        model, optimizer = ftkit.prepare(m, net, torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.5))
        for step in m.steps(STEPS):
            steps.append(step)
            checkpoints = m._engine.checkpoints
            checkpoints._saver.wait(60)
            if checkpoints.snapshots._thread.is_alive() and (quirk, step) != ("one error", 2):
                checkpoints.snapshots._thread.join(60)
            if step == crash_at:
                torch.distributed.barrier()
                raise InterruptedError
            optimizer.zero_grad()
            model(torch.ones(2, WIDTH)).square().sum().backward()
            optimizer.step()
    return steps[0], sum(p.double().sum().item() for p in net.parameters()), copied


@pytest.fixture(scope="module")
def group(tmp_path_factory, etcd_url):
    with closing(World(tmp_path_factory.mktemp("group"), etcd_url, groups=1, ranks=3)) as world:
        yield world


@pytest.fixture(scope="module")
def expected(group, tmp_path_factory):
    return group.run(train, tmp_path_factory.mktemp("undisturbed"), "aaa")[0][1]


def test_each_host_holds_the_state_once_and_each_rank_resumes_its_own_dropout(group, expected, tmp_path):
    """Eight whole copies would not fit into a host's memory."""
    copied = [max(rank[2]) / STATE for rank in group.run(train, tmp_path, "aab", CRASH_AT)]
    assert copied == pytest.approx([0.5, 0.5, 1], abs=0.05)
    files = sum(file.stat().st_size for file in (tmp_path / "a").rglob("*.safetensors"))
    assert files / STATE == pytest.approx(4, abs=0.2)
    shutil.rmtree(tmp_path / "a")
    assert {rank[:2] for rank in group.run(train, tmp_path, "aab")} == {(5, expected)}


@pytest.mark.parametrize(
    ("before", "quirk", "after"),
    [
        ("aab", "0.4.0", "ccb"),
        pytest.param("aaa", "", "bac", marks=pytest.mark.extended),
        pytest.param("aab", "", "cbc", marks=pytest.mark.extended),
        pytest.param("aab", "damage", "aab", marks=pytest.mark.extended),
    ],
)
def test_the_ranks_find_their_parts_on_any_host(group, expected, before, quirk, after, tmp_path):
    """In version 0.4.0, each rank wrote a whole part, which did not list its writers."""
    group.run(train, tmp_path, before, CRASH_AT, quirk)
    if quirk == "damage":
        (shard,) = tmp_path.glob("a/*/*-5/0/*/*writer1*.safetensors")
        shard.write_bytes(shard.read_bytes()[:-8] + b"damaged!")
    assert {rank[:2] for rank in group.run(train, tmp_path, after)} == {(5, expected)}


@pytest.mark.extended
def test_a_start_counts_once_although_several_ranks_load_the_part(group, tmp_path):
    group.run(train, tmp_path, "aaa", CRASH_AT)
    assert [group.run(train, tmp_path, "aaa", 5)[0][0] for _ in range(3)] == [5, 5, 2]


def test_no_rank_copies_its_state_if_one_lacks_the_room(group, expected, tmp_path):
    assert group.run(train, tmp_path, "aab", None, "no room") == [(0, expected, [])] * 3


@pytest.mark.extended
def test_the_first_writer_does_not_wait_for_a_rank_that_has_failed(group, expected, tmp_path):
    group.run(train, tmp_path, "aaa", CRASH_AT, "one error")
    assert {rank[:2] for rank in group.run(train, tmp_path, "aaa")} == {(5, expected)}


def test_only_the_last_rank_of_a_host_deletes_the_snapshots(tmp_path):
    """A rank that exits first must not delete the folder in which another one is still committing."""
    host = parts.HostParts(str(tmp_path), "stored", "trainer-0")
    host.make_folder(Version(1, 2))
    with locked(host.root):
        host.clear_if_unused()
        assert [*host.root.iterdir()]
    host.clear_if_unused()
    assert not [*host.root.iterdir()]
