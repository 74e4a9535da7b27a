"""The replicas skip the same batches, and an epoch that ends early keeps the queue of batches."""

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.utils.data import DataLoader, DistributedSampler

import ftkit
from ftkit.core.triage import Data
from ftkit.manager import passes_of
from tests.algorithms.conftest import replicas
from tests.data.jobs import Script
from tests.support.batches import CASES, case

__all__ = ["replicas"]

DATA = torch.arange(16)


def torchs(_=None):
    return DataLoader(DATA, 2, sampler=DistributedSampler(DATA, 1, 0))


def ftkits(manager):
    return ftkit.DataLoader(manager, DATA, 2)


@pytest.mark.slow
@pytest.mark.parametrize("make", [torchs, ftkits])
def test_all_replicas_skip_the_batch_that_one_of_them_names(replicas, make):
    def run(manager, rank):
        script, suspect = Script(make, manager=manager, fails=[1]), []
        loader = script.loader if make is ftkits else script.loader.batches
        for _ in manager.epochs(1):
            for batch in script.loader:
                if manager.current_step() == 1 and not suspect:
                    suspect = batch.tolist()
                    feed = loader._cursor if make is ftkits else loader._feed
                    assert feed.mobility() is Data.MOVABLE
                    feed.skip_batches_of(["r1"] if rank == 0 else [])
                script.train(batch)
        return script.seen, suspect, loader.num_skipped

    (first, _, count), (second, suspect, other_count) = replicas(2, run)
    assert sorted(first[:8] + second[:6] + suspect) == DATA.tolist()
    assert count == other_count == (2 if make is ftkits else 1)


@pytest.mark.parametrize(("framework", "name"), [one for one in CASES if "stream" not in one[1]])
def test_epochs_have_the_length_and_the_queue_of_ddp_through_an_absence(framework, name):
    job, expected = case(framework, name)
    found, length = [], len(expected[0])
    for step in range(4 * length):
        if step == 1:
            job.kill(1)
        if step == 2 * length + 1:
            job.join(1)
        found += [batch for batch in job.step() if batch is not None]
        for process in job.replicas.values():
            assert process.batches.index == step % length
            assert process.batches.is_at_end == ((step + 1) % length == 0)
    assert found == [batch for epoch in expected for step in epoch for batch in step][: len(found)]


@pytest.mark.slow
@pytest.mark.parametrize("stop", [3, 4, 6, 8])
@pytest.mark.parametrize("make", [torchs, ftkits])
def test_half_of_the_replicas_train_two_passes_in_four_epochs(tmp_path, monkeypatch, caplog, make, stop):
    def head(loader, epoch):
        assert len(loader) == 4
        if make is torchs:
            loader.sampler.set_epoch(10 + epoch)

    monkeypatch.setattr(ftkit.Manager, "planned_replicas", lambda _: 2)
    whole = Script(make, planned_batch=False)
    passes_of(whole.manager).planned.shrinks = False
    expected = whole.run(2, head=head)
    settings = {"planned_batch": False, "checkpoint_dir": tmp_path}
    seen = Script(make, stop=stop, **settings).run(4, head=head)
    assert seen + Script(make, fails=[7, 11], **settings).run(4, head=head) == expected
    assert " 32 samples" in caplog.messages[-1]


@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.parametrize("planned", [1, 2])
def test_a_strict_load_accepts_a_position_with_or_without_a_limit(tmp_path, monkeypatch, planned):
    monkeypatch.setattr(ftkit.Manager, "planned_replicas", lambda _: planned)
    first = Script(ftkits, stop=6, planned_batch=False, checkpoint_dir=tmp_path / "own")
    first.run()
    dcp.save({"data": first.loader}, checkpoint_id=tmp_path / "dcp", no_dist=True)
    with ftkit.Manager(alone=True, planned_batch=False) as manager:
        loader = ftkits(manager)
        dcp.load({"data": loader}, checkpoint_id=tmp_path / "dcp", no_dist=True)
        place = loader._cursor.ledger.place
        assert place == first.loader._cursor.ledger.place
        assert (place.within.position, place.loop, place.index) == (
            (12, 1, 2) if planned == 2 else (12, 0, 6)
        )


@pytest.mark.slow
@pytest.mark.parametrize("order", [1, -1])
def test_a_filler_from_one_loader_does_not_cancel_the_batch_from_another(replicas, order):
    """The weights are those of DDP, which pads the shorter loader with its first sample."""

    def run(manager, rank):
        model = torch.nn.Embedding.from_pretrained(torch.zeros(3, 1), freeze=False)
        parts = model, torch.optim.SGD(model.parameters(), 1), DataLoader([0]), DataLoader([1, 2])
        wrapped, optimizer, *loaders = ftkit.prepare(manager, *parts)
        for batches in zip(*loaders[::order], strict=True):
            wrapped(torch.cat(batches)).sum().backward()
            optimizer.step()
        return model.weight.flatten().tolist()

    assert replicas(2, run) == [[-1, -0.5, -0.5]] * 2
