"""In one process, the frameworks train on each sample once per epoch, also with gradient accumulation."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from ftkit.errors import ConfigError

SAMPLES = [{"number": torch.tensor([float(i)])} for i in range(32)]


class Model(nn.Module):
    """A model that records the samples on which it is trained."""

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Linear(1, 1)
        self.seen: list[int] = []

    def forward(self, number: torch.Tensor) -> dict[str, torch.Tensor]:
        self.seen += [int(i) for i in number]
        return {"loss": self.net(number / 32).square().mean()}


@pytest.mark.slow
@pytest.mark.parametrize("accumulate", [2, 4])
def test_transformers_trains_on_each_sample_once_and_resumes_in_an_epoch(
    accumulate: int, tmp_path: Path
) -> None:
    from transformers import Trainer, TrainingArguments  # takes seconds

    from ftkit.transformers import FtkitCallback

    model = Model()
    arguments = TrainingArguments(
        str(tmp_path),
        per_device_train_batch_size=2,
        gradient_accumulation_steps=accumulate,
        num_train_epochs=2,
        save_strategy="steps",
        save_steps=3,
        report_to="none",
        use_cpu=True,
    )
    num_steps = 2 * 32 // 2 // accumulate

    def train(model: Model, checkpoint: Path | bool) -> None:
        callback = FtkitCallback(alone=True, min_replicas=1)
        trainer = Trainer(model, arguments, train_dataset=SAMPLES, callbacks=[callback])
        assert trainer.train(checkpoint if checkpoint is True else str(checkpoint)).global_step == num_steps
        final = tmp_path / f"final-{len(model.seen)}"
        trainer.save_model(str(final))
        assert (final / "model.safetensors").exists()

    train(model, True)  # there is no checkpoint yet
    assert sorted(model.seen) == sorted(2 * list(range(32)))
    resumed = Model()
    train(resumed, tmp_path / "checkpoint-3")  # in the middle of an epoch
    assert resumed.seen == model.seen[3 * 2 * accumulate :]
    train(Model(), tmp_path / f"checkpoint-{num_steps}")  # no step is left, but the model is saved


@pytest.mark.slow
@pytest.mark.filterwarnings("default")  # Lightning emits warnings
@pytest.mark.parametrize(("limit", "num_seen"), [(1.0, 64), (0.75, 48), (12, 48)])
def test_lightning_limits_each_epoch(limit: float, num_seen: int) -> None:
    """Each epoch trains on distinct samples, and `limit_train_batches` shortens all epochs equally."""
    model, trainer = fit(accumulate_grad_batches=2, limit_train_batches=limit)
    assert len(model.seen) == num_seen
    assert len(set(model.seen[: num_seen // 2])) == len(set(model.seen[num_seen // 2 :])) == num_seen // 2
    assert trainer.global_step == num_seen // 4


@pytest.mark.slow
@pytest.mark.filterwarnings("default")  # Lightning emits warnings
def test_lightning_refuses_unsupported_options(caplog: pytest.LogCaptureFixture) -> None:
    from lightning.pytorch.callbacks import LearningRateFinder

    with pytest.raises(ConfigError, match="max_time"):
        fit(accumulate_grad_batches=2, max_time={"hours": 1})
    with pytest.raises(ConfigError, match="a Trainer without FtkitStrategy"):
        fit(callbacks=[LearningRateFinder()])
    _, trainer = fit(max_time={"hours": 1}, devices=2)
    assert trainer.global_step == 32
    assert "start the processes with `ftkit launch --groups 2`" in caplog.text


@pytest.mark.slow
@pytest.mark.filterwarnings("default")  # Lightning emits warnings
def test_lightning_keeps_the_log_of_a_writer_that_died(tmp_path: Path) -> None:
    """The new writer chose the same log folder when it started, and Lightning would empty that folder."""
    import lightning
    from lightning.pytorch.loggers import CSVLogger

    log = tmp_path / "lightning_logs" / "version_0" / "metrics.csv"

    class AnotherWrites(lightning.Callback):
        def on_train_start(self, trainer: lightning.Trainer, *_: object) -> None:
            assert not trainer.is_global_zero
            log.parent.mkdir(parents=True)
            log.write_text("theirs", encoding="utf-8")

    _, trainer = fit(
        "trainer-1", logger=CSVLogger(tmp_path), callbacks=[AnotherWrites()], log_every_n_steps=1
    )
    assert trainer.is_global_zero
    assert log.read_text(encoding="utf-8") == "theirs"
    assert (tmp_path / "lightning_logs" / "version_1" / "metrics.csv").exists()


@pytest.mark.slow
@pytest.mark.filterwarnings("default")  # Lightning emits warnings
def test_a_new_writer_keeps_the_log_version_that_the_script_has_chosen(tmp_path: Path) -> None:
    from lightning.pytorch.loggers import CSVLogger

    class OwnLogger(CSVLogger):
        """Stands for the loggers that, unlike `CSVLogger`, add to an existing version."""

    fit("trainer-1", logger=OwnLogger(tmp_path, "run", version=3), log_every_n_steps=1)
    assert [path.name for path in (tmp_path / "run").iterdir()] == ["version_3"]


def fit(name: str = "trainer-0", **arguments: Any) -> tuple[Model, Any]:
    import lightning  # takes seconds

    from ftkit.lightning import FtkitStrategy

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = Model()

        def training_step(self, batch: dict[str, torch.Tensor], batch_idx: int) -> torch.Tensor:
            loss: torch.Tensor = self.model(**batch)["loss"]
            self.log("loss", loss)
            return loss

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.SGD(self.parameters(), lr=0.1)

    module = Module()
    trainer = lightning.Trainer(
        strategy=FtkitStrategy(alone=True, min_replicas=1, replica_id=name),
        accelerator="cpu",
        max_epochs=2,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        **{"logger": False} | arguments,
    )
    trainer.fit(module, torch.utils.data.DataLoader(SAMPLES, batch_size=2, shuffle=True))
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL, "as before the fit"
    return module.model, trainer


@pytest.mark.slow
@pytest.mark.filterwarnings("default")  # TRL emits warnings
def test_trl_counts_the_steps_and_epochs_of_sft(tmp_path: Path) -> None:
    """SFTTrainer is a subclass of Trainer, and takes the callback in the same way."""
    datasets = pytest.importorskip("datasets", reason="comes with trl")
    trl = pytest.importorskip("trl", reason="a framework of its own")
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast

    from ftkit.transformers import FtkitCallback

    words = {word: i for i, word in enumerate(["<end>", "<unknown>", *map(str, range(32))])}
    tokenizer = Tokenizer(models.WordLevel(words, unk_token="<unknown>"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    trainer = trl.SFTTrainer(
        GPT2LMHeadModel(GPT2Config(vocab_size=34, n_positions=16, n_embd=16, n_layer=1, n_head=2)),
        trl.SFTConfig(
            str(tmp_path),
            per_device_train_batch_size=2,
            gradient_accumulation_steps=2,
            num_train_epochs=2,
            max_length=16,
            logging_steps=1,
            report_to="none",
            use_cpu=True,
            bf16=False,
        ),
        train_dataset=datasets.Dataset.from_dict({"text": [f"{i} {i} {i}" for i in range(32)]}),
        processing_class=PreTrainedTokenizerFast(
            tokenizer_object=tokenizer, eos_token="<end>", pad_token="<end>"
        ),
        callbacks=[FtkitCallback(alone=True, min_replicas=1)],
    )
    assert trainer.train().global_step == 16
    assert [row["epoch"] for row in trainer.state.log_history if "loss" in row] == [
        i / 8 for i in range(1, 17)
    ]


@pytest.mark.slow
def test_more_replicas_than_expected_cause_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    """Without the warning, three epochs would silently make six passes over the data."""
    from ftkit.transformers.run import warn_of_passes

    caplog.clear()  # transformers imports libraries that log warnings of their own
    assert not warn_of_passes(3.0, 2, 2)
    assert not caplog.records
    assert warn_of_passes(3.0, 4, 2)
    assert "num_train_epochs=3 makes 6 passes over the data. Set expected_replicas=4" in caplog.text


def test_accelerate_numbers_its_checkpoints_on_one_replica(tmp_path: Path) -> None:
    """The numbers continue when the script is restarted."""
    from accelerate.utils import ProjectConfiguration

    from ftkit.accelerate import Accelerator

    for number in (0, 1):
        names = ProjectConfiguration(str(tmp_path), automatic_checkpoint_naming=True)
        accelerator = Accelerator(project_config=names, alone=True)
        assert Path(accelerator.save_state()) == tmp_path / "checkpoints" / f"checkpoint_{number}"
        accelerator.end_training()
    second = Accelerator(project_config=names, alone=True, replica_id="trainer-1")
    assert second.save_state() is None
    second.end_training()


def test_checkpoint_scores_are_sent_as_numbers() -> None:
    """A replica that rejoins may know other checkpoints than its peers do."""
    from ftkit.lightning.progress import pack_scores, unpack_scores

    state = {"best": {"epoch=1.ckpt": torch.tensor(0.1)}, "wait": 2, "all": [torch.tensor(3), torch.ones(2)]}
    packed = pack_scores(state)
    assert packed["best"] == {"epoch=1.ckpt": {"score": pytest.approx(0.1), "dtype": "float32"}}
    found = unpack_scores(packed)
    assert found["best"]["epoch=1.ckpt"].equal(torch.tensor(0.1))
    assert found["all"][0].equal(torch.tensor(3))
