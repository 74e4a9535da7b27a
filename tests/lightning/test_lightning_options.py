"""Lightning's distribution options work or are refused by name, and checkpoints are written atomically."""

from __future__ import annotations

import os
import shutil
from datetime import timedelta

import pytest
import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.utils.data import DataLoader, DistributedSampler

from ftkit.errors import ConfigError, Overtaken
from ftkit.lightning import FtkitStrategy, fabric, past
from ftkit.lightning.attributes import attributes_of_fit

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("default")]  # Lightning issues warnings

lightning = pytest.importorskip("lightning", reason="needs the extra `lightning`")

ROWS = torch.arange(16.0)[:, None]


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(1, 2), nn.BatchNorm1d(2))
        self.trained, self.validated = [], []

    def training_step(self, rows):
        self.trained += rows.flatten().tolist()
        return self.net(rows).exp().mean()

    def validation_step(self, rows):
        self.validated += self.all_gather(rows).flatten(0, 1).flatten().tolist()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def trainer_with(strategy=None, **options):
    quiet = dict.fromkeys(
        ["logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"], False
    )
    defaults = {"accelerator": "cpu", "max_epochs": 2, "num_sanity_val_steps": 0}
    return lightning.Trainer(strategy=strategy or FtkitStrategy(alone=True), **quiet | defaults | options)


@pytest.mark.parametrize("kind", [FtkitStrategy, fabric.FtkitStrategy])
@pytest.mark.parametrize(
    "option",
    [
        {"cluster_environment": object()},
        {"model_averaging_period": 4},
        {"start_method": "spawn"},
        {"process_group_backend": "mpi"},
        {"ddp_comm_wrapper": default_hooks.fp16_compress_wrapper},
        {"ddp_comm_state": object()},
    ],
    ids=lambda option: next(iter(option)),
)
def test_an_unsupported_argument_of_ddp_strategy_is_refused_by_name(kind, option):
    with pytest.raises(ConfigError, match=next(iter(option))):
        kind(**option)


def test_ddp_arguments_reach_the_model_and_the_timeout_reaches_the_manager():
    module = Module()
    module.unused = nn.Linear(1, 1)
    module.on_before_optimizer_step = lambda _: found.append(module.unused.weight.grad)
    found = []
    strategy = FtkitStrategy(
        alone=True, find_unused_parameters=True, timeout=timedelta(minutes=2), process_group_backend="gloo"
    )
    trainer_with(strategy).fit(module, DataLoader(ROWS, 8))
    assert found == [None] * 4
    assert strategy.manager.settings.timeout == 120
    for option in ({"process_group": object()}, {"ddp_comm_hook": lambda state, bucket: None}):
        with pytest.raises(ConfigError, match=r"process_group|hook"):
            trainer_with(FtkitStrategy(alone=True, **option)).fit(Module(), DataLoader(ROWS, 8))


def test_devices_and_nodes_must_match_the_size_of_the_job(etcd_url):
    strategy = FtkitStrategy(etcd=etcd_url, job=f"nodes{os.getpid()}", expected_replicas=3)
    with pytest.raises(ConfigError, match=r"devices=2 and num_nodes=2 ask for 4 processes.* expects 3"):
        trainer_with(strategy, devices=2, num_nodes=2).fit(Module(), DataLoader(ROWS, 8))


def test_a_training_step_that_draws_its_own_batches_is_refused():
    class Drawing(Module):
        def training_step(self, dataloader_iter):
            return super().training_step(next(dataloader_iter)[0])

    with pytest.raises(ConfigError, match="dataloader_iter"):
        trainer_with().fit(Drawing(), DataLoader(ROWS, 8))


def test_sync_batchnorm_converts_the_layers_for_the_duration_of_the_fit():
    module, found = Module(), []
    module.on_train_end = lambda: found.append(type(module.net[1]))
    trainer_with(sync_batchnorm=True).fit(module, DataLoader(ROWS, 8))
    assert found == [nn.SyncBatchNorm]
    assert not isinstance(module.net[1], nn.SyncBatchNorm)


def test_without_use_distributed_sampler_the_loader_is_read_as_it_is():
    module = Module()
    trainer_with(use_distributed_sampler=False).fit(module, DataLoader(ROWS, 4))
    assert module.trained == [*range(16)] * 2


def test_overfit_batches_trains_on_the_same_batches_in_each_epoch():
    module = Module()
    trainer_with(overfit_batches=2).fit(module, DataLoader(ROWS, 4, shuffle=True))
    assert module.trained == [*range(8)] * 2


def test_an_evaluation_covers_the_whole_dataset_despite_a_distributed_sampler():
    module, sampler = Module(), DistributedSampler(ROWS, 3, 1, shuffle=False)
    trainer_with().validate(module, DataLoader(ROWS, 4, sampler=sampler), verbose=False)
    assert module.validated == [*range(16)]
    assert (sampler.num_replicas, sampler.rank) == (3, 1)


def test_a_combined_loader_can_be_used_in_a_second_fit():
    class Paired(Module):
        def training_step(self, batch):
            return super().training_step(torch.cat(batch))

    loaders = [DataLoader(ROWS, 4), DataLoader(ROWS[:8], 4)]
    combined = lightning.pytorch.utilities.CombinedLoader(loaders, "min_size")
    for _ in range(2):
        trainer = trainer_with()
        trainer.fit(Paired(), combined)
        assert trainer.global_step == 4


def test_a_replica_that_skips_a_fit_gets_the_results_of_its_peer(tmp_path, monkeypatch):
    """The script may read the metrics and the best checkpoint of a fit that it did not run."""

    class Logged(Module):
        def on_train_epoch_end(self):
            self.log("score", float(self.current_epoch))

    class Late(Logged):
        def setup(self, stage):
            raise Overtaken("a peer is in the next fit", published)

    def fit(module):
        monkeypatch.setattr(past, "fits", [])
        best = lightning.pytorch.callbacks.ModelCheckpoint(tmp_path, monitor="score", mode="max")
        trainer = trainer_with(enable_checkpointing=True, callbacks=[best])
        trainer.fit(module, DataLoader(ROWS, 4))
        return trainer.callback_metrics, best.best_model_path, best.best_model_score

    monkeypatch.setattr(lightning.pytorch.utilities.rank_zero_only, "rank", 0)  # skipping changes the rank
    expected = fit(Logged())
    published, late = past.ended(), Late()
    assert fit(late) == expected == ({"score": 1.0}, str(tmp_path / "epoch=1-step=8.ckpt"), 1.0)
    assert not late.trained


@pytest.mark.parametrize("framework", ["trainer", "fabric"])
def test_a_save_that_stops_half_way_leaves_the_previous_checkpoint(framework, tmp_path, monkeypatch):
    """Between file systems, Lightning's last step is a copy; here that copy stops after a few bytes."""
    path, module = tmp_path / "last.ckpt", Module()
    if framework == "trainer":
        trainer = trainer_with()
        trainer.fit(module, DataLoader(ROWS, 8))
        save = trainer.save_checkpoint
    else:
        owner = lightning.Fabric(strategy=fabric.FtkitStrategy(alone=True), accelerator="cpu")
        owner.launch()

        def save(path):
            owner.save(path, {"model": module})

    save(path)
    before = path.read_bytes()

    def copy_partly(source, destination):
        os.remove(source)
        with open(destination, "wb") as file:
            file.write(before[:10])
        raise OSError("the copy was interrupted")

    monkeypatch.setattr(shutil, "move", copy_partly)
    with pytest.raises(OSError, match="interrupted"):
        save(path)
    assert path.read_bytes() == before
    assert [*tmp_path.iterdir()] == [path]
    if framework == "fabric":
        owner.strategy.teardown()


@pytest.mark.usefixtures("bucket_mount")
def test_a_checkpoint_is_replaced_where_files_cannot_be_renamed(tmp_path):
    """Lightning alone can save to a mounted bucket, so it must also do so with ftkit."""
    saves = lightning.pytorch.callbacks.ModelCheckpoint(tmp_path, save_last=True)
    trainer_with(enable_checkpointing=True, callbacks=[saves]).fit(Module(), DataLoader(ROWS, 8))
    steps = {path.name: torch.load(path)["global_step"] for path in tmp_path.iterdir()}
    assert steps == {"epoch=1-step=4.ckpt": 4, "last.ckpt": 4}


@pytest.mark.parametrize("framework", ["trainer", "fabric"])
def test_a_damaged_checkpoint_is_an_error_if_no_peer_holds_the_state(framework, tmp_path, etcd_url, caplog):
    path, module = tmp_path / "last.ckpt", Module()
    path.write_bytes(b"PK\x03\x04 half a file")
    settings = {"etcd": etcd_url, "job": f"damaged-{framework}{os.getpid()}", "lease_ttl": 30}
    if framework == "trainer":
        with pytest.raises(RuntimeError, match="zip archive"):
            trainer_with(FtkitStrategy(**settings)).fit(module, DataLoader(ROWS, 8), ckpt_path=path)
    else:
        owner = lightning.Fabric(strategy=fabric.FtkitStrategy(**settings), accelerator="cpu")
        owner.launch()
        model, optimizer = owner.setup(module.net, module.configure_optimizers())
        loader = owner.setup_dataloaders(DataLoader(ROWS, 8))
        owner.load(path, {"model": model, "optimizer": optimizer})
        with pytest.raises(RuntimeError, match="zip archive"):
            next(iter(loader))
        owner.strategy.teardown()
    assert not module.trained
    assert "trying to recover the state from the peers" in caplog.text


def test_only_changed_attributes_that_describe_no_cache_are_sent():
    module, trainer = Module(), trainer_with()
    trainer.strategy.connect(module)
    module.rank, module.weight, module.net[0].cached_length, module.net[0].cache = 1, 1.0, 0, None
    attributes, _ = attributes_of_fit(trainer)
    attributes.observe()
    module.weight, module.last_output, module.net[1].momentum = 0.5, torch.ones(1), 0.2
    module.net[0].cached_length, module.net[0].cache = 8, torch.ones(8)
    assert attributes.save() == {"module": {"weight": 0.5}, "layer net.1": {"momentum": 0.2}}
    module.weight = ((0.5,) * 100, 1)
    assert attributes.save()["module"] == {"weight": module.weight}
