"""Ranks that hold copies of the model store their common state once, and each gets its own state back."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from ftkit.checkpoint.manifest import rank_name
from ftkit.checkpoint.share import Share
from ftkit.checkpoint.store import CheckpointStore, checkpoint_name
from ftkit.errors import CheckpointDamaged
from ftkit.groups.ballots import BallotBox
from ftkit.groups.store import RendezvousStore
from ftkit.runtime.checkpoints.ranks import differing, hashes_of
from tests.generated import render
from tests.generated.judge import judge
from tests.generated.spec import Fault, Spec

WEIGHT = torch.arange(100_000.0)
OWN = {
    "number": lambda rank: rank / 2,
    "permutation": lambda rank: torch.arange(9).roll(rank),
    "signs": lambda rank: torch.ones(4, dtype=torch.float64) * (-1) ** rank,
    "shape": lambda rank: torch.zeros(rank, 2),
    "only the first": lambda rank: None if rank else {"ema": torch.ones(3)},
    "only the last": lambda rank: torch.ones(3) if rank == 2 else None,
    "tied on one": lambda rank: [one := torch.ones(3), one if rank == 1 else one.clone()],
}


def save(folder, states):
    store, name, size = CheckpointStore(folder), checkpoint_name(1, "a"), len(states)
    meeting, boxes = RendezvousStore(), [BallotBox(timeout_s=60, hostname="127.0.0.1") for _ in states]

    def write(rank):
        boxes[rank].configure(meeting.address, "ranks", rank, size, timeout_s=60)
        names = differing(boxes[rank], hashes_of(states[rank], ()))
        share = Share(states[rank], writer=rank, writers=size, differing=names, name=rank_name(rank, size))
        return store.write(name, share)

    with ThreadPoolExecutor(size) as pool:
        receipts = [*pool.map(write, range(size))]
    for one in (*boxes, meeting):
        one.close()
    return store, store.commit(name, receipts)


@pytest.mark.parametrize("kind", OWN)
def test_each_rank_reads_its_own_state_from_a_copy_of_the_checkpoint(tmp_path, kind):
    states = [{"weight": WEIGHT, "own": OWN[kind](rank)} for rank in range(3)]
    source, checkpoint = save(tmp_path / "run", states)
    source.copy(checkpoint, store := CheckpointStore(tmp_path / "copy"))
    (first,) = store.checkpoints()
    others = [replace(first, manifest=store.reader(first).of_rank(rank_name(rank, 3))) for rank in (1, 2)]
    torch.testing.assert_close([store.read(one) for one in (first, *others)], states, rtol=0, atol=0)
    assert sum(shard.size for shard in first.manifest.shards.values()) < 1.1 * WEIGHT.nbytes


def test_equal_ranks_store_nothing_of_their_own(tmp_path):
    _, checkpoint = save(tmp_path, [{"weight": WEIGHT.clone(), "best": 0.5} for _ in range(2)])
    assert {chunk.tensor for chunk in checkpoint.manifest.ranks[0].chunks} == {"weight"}


@pytest.mark.parametrize("name", ["ftkit rank 1 of 2", "ftkit rank 1 of 2/own"])
def test_damage_to_a_ranks_own_state_is_found(tmp_path, name):
    store, checkpoint = save(tmp_path, [{"own": torch.ones(3) + rank} for rank in range(2)])
    (chunk,) = (one for one in checkpoint.manifest.ranks[0].chunks if one.tensor == name)
    with (tmp_path / chunk.shard).open("r+b") as file:
        file.seek(chunk.position)
        file.write(b"x")
    with pytest.raises(CheckpointDamaged):
        store.reader(checkpoint).verify()


@pytest.mark.slow
@pytest.mark.usefixtures("changed_command")
def test_every_rank_ends_as_under_ddp_after_a_restart(cluster, etcd_url, tmp_path):
    """The ranks start from different seeds, and compare their digests in each step."""
    saved = tmp_path / "saved"
    c = cluster(etcd_url, expected_replicas=1, digest_every=1, checkpoint_dir=saved, checkpoint_every=6)
    c.trainer = Path(__file__).parents[1] / "own_state_trainer.py"
    expected = c.wait_end(c.start_ranks("trainer-0", "original"))
    ranks = c.start_ranks("trainer-0", "dies")
    c.wait(lambda: any(saved.glob("step-*/committed")), "a checkpoint", ranks)
    for rank in ranks:
        rank.process.kill()
    ranks = c.start_ranks("trainer-0")
    torch.testing.assert_close(c.wait_end(ranks), expected, rtol=0, atol=0)
    logs = [rank.stderr().replace("differs from the checkpoint's command", "") for rank in ranks]  # `dies`
    assert all("resumed at step 6" in log and "differ" not in log for log in logs)


@pytest.mark.extended
@pytest.mark.timeout(400)
def test_a_joining_group_receives_an_object_that_its_first_rank_lacks(etcd_url, tmp_path):
    spec = Spec(ranks=2, samples=64, waits=True, faults=(Fault("kill", 5, victim=1),))
    setup = 'last = {"steps": 0} if manager.settings.group_rank else None\n'
    setup += 'manager.register_state({"last": last})\n'
    source = render.port(spec).replace("for epoch in", f"{setup}for epoch in")
    source = source.replace("optimizer.step()", 'if last: last["steps"] += 1\n        optimizer.step()')
    verdict = judge(spec, tmp_path, etcd_url, f'{source}assert last in (None, {{"steps": 12}}), last\n')
    assert (verdict.outcome, verdict.survived) == ("equal", ("kill",)), verdict
