"""With `planned_batch`, one replica of Lightning or a Trainer trains the model of two, or gets an error."""

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import ftkit
from ftkit.errors import ConfigError
from tests.support.lightning_module import lightning

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("default")]  # Lightning issues warnings

ROWS = torch.randn(32, 3, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


@pytest.fixture
def for_two(etcd_url, job, fork_server):
    """Return the settings of one replica that stands in for two."""
    plan = {"planned_batch": True, "expected_replicas": 2, "min_replicas": 1, "join_timeout": 0.2}
    return plan | {"etcd": etcd_url, "job": job, "handle_sigterm": False}


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1)).double()

    def on_after_batch_transfer(self, batch, _):
        return 2 * batch

    def training_step(self, batch):
        loss = (self.net(batch) - batch[:, :1]).square().mean()
        self.log("loss", loss, sync_dist=True)
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)


class Editing(Module):
    def on_train_batch_start(self, batch, _):
        batch.mul_(2)


class Gathering(Module):
    def training_step(self, batch):
        return self.all_gather(super().training_step(batch), sync_grads=True).mean()


class Manual(Module):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch):
        self.manual_backward(super().training_step(batch))
        self.optimizers().step()


def loader_of(rows, batch_size):
    return DataLoader(rows, batch_size, sampler=DistributedSampler(rows, 1, 0, shuffle=False))


def fit(module, batch_size, settings=None, loaders=lambda size: loader_of(ROWS, size), **options):
    from ftkit.lightning import FtkitStrategy

    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    strategy = FtkitStrategy(**settings) if settings else "auto"
    trainer = lightning.Trainer(accelerator="cpu", strategy=strategy, max_epochs=2, **quiet, **options)
    trainer.fit(module, loaders(batch_size))
    return module.state_dict()


@pytest.mark.parametrize("accumulate", [1, 2])
def test_lightning_clips_the_gradient_of_all_planned_batches(for_two, accumulate):
    options = {"gradient_clip_val": 0.5, "accumulate_grad_batches": accumulate}
    found = fit(Module(), 4, for_two, **options)
    torch.testing.assert_close(found, fit(Module(), 8, **options), rtol=0, atol=1e-12)


@pytest.mark.parametrize(
    ("kind", "words"),
    [(Editing, "must not edit the batch"), (Gathering, "cannot run within"), (Manual, "read only within")],
)
def test_lightning_refuses_before_its_first_update(for_two, kind, words):
    module = kind()
    with pytest.raises(ConfigError, match=words):
        fit(module, 4, for_two)
    torch.testing.assert_close(module.state_dict(), Module().state_dict(), rtol=0, atol=0)


def planned(size):
    return {"alone": True, "planned_world_size": size, "handle_sigterm": False}


class TwoTasks(Module):
    def on_after_batch_transfer(self, batch, _):
        return batch

    def training_step(self, batch):
        return self.net(batch["long"]).square().mean() + (self.net(batch["short"][0]) - 1).square().mean()


@pytest.mark.parametrize("mode", ["max_size_cycle", "min_size"])
def test_each_part_has_a_batch_from_each_of_lightnings_loaders(mode):
    def loaders(size):
        both = {"long": loader_of(ROWS, size), "short": [loader_of(ROWS[:16] + 1, size)]}
        return lightning.pytorch.utilities.CombinedLoader(both, mode)

    found = fit(TwoTasks(), 2, planned(4), loaders)
    torch.testing.assert_close(found, fit(TwoTasks(), 8, None, loaders), rtol=0, atol=1e-12)


class Gan(Module):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False
        self.maker = nn.Linear(3, 3).double()

    def training_step(self, item):
        for optimizer, sign in zip(self.optimizers(), (1, -1), strict=True):
            self.toggle_optimizer(optimizer)
            optimizer.zero_grad()
            for batch in ftkit.parts(item):
                loss = sign * (self.net(self.maker(batch)) - self.net(batch)).sigmoid().mean()
                self.log(f"loss{sign}", loss, sync_dist=True)
                self.manual_backward(loss)
            optimizer.step()
            self.untoggle_optimizer(optimizer)

    def configure_optimizers(self):
        return [torch.optim.SGD(net.parameters(), lr=0.1) for net in (self.net, self.maker)]


@pytest.mark.parametrize("compiles", [False, True])
def test_a_module_with_manual_optimization_opens_its_parts(compiles):
    ours, plain = Gan(), Gan()
    if compiles:  # The optimizer's step, and so the vote, is then within the compiled code.
        ours.log = torch.compiler.disable(ours.log)  # torch fails to trace Lightning's own method.
        ours.training_step = torch.compile(ours.training_step, backend="aot_eager")
    torch.testing.assert_close(fit(ours, 2, planned(4)), fit(plain, 8), rtol=0, atol=1e-12)
    torch.testing.assert_close(ours.trainer.callback_metrics, plain.trainer.callback_metrics)


class Logging(Module):
    def __init__(self):
        super().__init__()
        self.mean, self.seen = pytest.importorskip("torchmetrics").MeanMetric(), []

    def training_step(self, batch):
        for name in ("mean", "sum", "max"):
            value = getattr(batch, name)()
            self.log(name, value, on_step=True, on_epoch=True, sync_dist=True, reduce_fx=name)
        self.mean.update(batch)
        self.log("metric", self.mean, on_step=False, on_epoch=True)
        return super().training_step(batch)

    def on_train_batch_end(self, *_):
        if not self.trainer.fit_loop._should_accumulate():
            self.seen.append(dict(self.trainer.callback_metrics))

    def on_train_epoch_end(self):
        self.seen.append(dict(self.trainer.callback_metrics))
        self.size = self.trainer.world_size


@pytest.mark.parametrize("accumulate", [1, 2])
def test_lightnings_logs_and_size_are_those_of_the_planned_job(accumulate):
    ours, plain = Logging(), Logging()
    fit(ours, 2, planned(4), accumulate_grad_batches=accumulate)
    fit(plain, 8, accumulate_grad_batches=accumulate)
    assert {"mean_step", "sum_epoch", "max_epoch", "metric"} < plain.seen[-1].keys()
    torch.testing.assert_close(ours.seen, plain.seen)
    assert ours.size == 4


class Tokens(nn.Module):
    """Divides its loss by the Trainer's count of labels, as a language model does."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.logits = nn.Embedding(8, 8).double()

    def forward(self, input_ids, labels, **kwargs):
        loss = nn.functional.cross_entropy(self.logits(input_ids).mT, labels, reduction="sum")
        return {"loss": loss / kwargs["num_items_in_batch"]}


def train(folder, batch_size, settings=None, **options):
    from transformers import Trainer, TrainingArguments

    from ftkit.transformers import FtkitCallback

    tokens = torch.randint(8, (16, 6), generator=torch.Generator().manual_seed(0))
    # The samples have one to six labels, so the batches count unequally.
    data = [
        {"input_ids": row, "labels": row.flip(0).where(torch.arange(6) <= number % 6, -100)}
        for number, row in enumerate(tokens)
    ]
    quiet = {"report_to": "none", "use_cpu": True, "disable_tqdm": True, "save_strategy": "no"}
    usual = {"optim": "sgd", "learning_rate": 0.5, "train_sampling_strategy": "sequential", "max_steps": 4}
    usual |= {"logging_steps": 2, "include_num_input_tokens_seen": "all"}
    arguments = TrainingArguments(folder, per_device_train_batch_size=batch_size, **quiet, **usual, **options)
    callbacks = [FtkitCallback(**settings)] if settings else []
    trainer = Trainer(Tokens(), arguments, train_dataset=data, callbacks=callbacks)
    loss = trainer.train().training_loss
    logs = [(log["loss"], log["num_input_tokens_seen"]) for log in trainer.state.log_history if "loss" in log]
    return loss, trainer.model.state_dict(), logs


@pytest.mark.parametrize("accumulate", [1, 2])
def test_a_trainer_divides_its_loss_by_the_labels_of_all_planned_batches(for_two, accumulate, tmp_path):
    found = train(tmp_path, 2, for_two, gradient_accumulation_steps=accumulate)
    expected = train(tmp_path, 4, gradient_accumulation_steps=accumulate)
    torch.testing.assert_close(found[1], expected[1], rtol=0, atol=1e-12)
    assert found[0] == pytest.approx(expected[0])
    torch.testing.assert_close(found[2], expected[2], rtol=1e-6, atol=0)


def test_a_trainer_refuses_a_mean_per_batch_of_tokens(for_two, tmp_path):
    with pytest.raises(ConfigError, match="average_tokens_across_devices"):
        train(tmp_path, 2, for_two, average_tokens_across_devices=False)
