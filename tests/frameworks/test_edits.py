"""Scripts of the frameworks resume after an edit, and from the framework's newer checkpoint."""

from __future__ import annotations

import shutil

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import ftkit
from ftkit.cli.main import main
from ftkit.errors import CheckpointDirInUse
from tests.frameworks.crashes import Crash
from tests.support.edited_script import Script
from tests.support.hugging_face import make_trainer

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")]

DATA = torch.linspace(0, 1, 4).reshape(4, 1)


def setup_of(model, rate, epochs):
    optimizer = torch.optim.AdamW(model.parameters(), rate)
    return optimizer, torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, 2 * epochs)


def with_lightning(folder, rate, epochs, note):
    import lightning

    from ftkit.lightning import FtkitStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(1, 1)

        def configure_optimizers(self):
            optimizer, scheduler = setup_of(self, rate, epochs)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

        def training_step(self, batch):
            return self.layer(batch).square().mean()

        def on_before_optimizer_step(self, optimizer):
            note(self.global_step, optimizer)

    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar"), False)
    strategy = FtkitStrategy(alone=True, checkpoint_dir=folder)
    lightning.Trainer(strategy=strategy, max_epochs=epochs, **quiet).fit(Module(), DataLoader(DATA, 2))


def with_accelerate(folder, rate, epochs, note):
    from ftkit.accelerate import Accelerator

    accelerator, model = Accelerator(cpu=True, alone=True, checkpoint_dir=folder), nn.Linear(1, 1)
    optimizer, scheduler = setup_of(model, rate, epochs)
    with accelerator.manager as manager:
        model, optimizer, scheduler, data = accelerator.prepare(
            model, optimizer, scheduler, DataLoader(DATA, 2)
        )
        for _ in accelerator.epochs(epochs):
            for batch in data:
                note(manager.current_step(), optimizer)
                accelerator.backward(model(batch).square().mean())
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()


def with_trainer(folder, rate, epochs, note):
    from transformers import TrainerCallback

    from ftkit.transformers import FtkitCallback

    class Watch(TrainerCallback):
        def on_pre_optimizer_step(self, args, state, control, optimizer, **_):
            note(state.global_step, optimizer)

    callbacks = [FtkitCallback(alone=True, checkpoint_dir=folder), Watch()]
    options = {"learning_rate": rate, "max_steps": 2 * epochs, "save_strategy": "no"}
    make_trainer(folder / "output", plain=True, callbacks=callbacks, **options).train()


def with_prepare(folder, rate, epochs, note):
    model = nn.Linear(1, 1)
    with ftkit.Manager(alone=True, checkpoint_dir=folder) as manager:
        parts = model, *setup_of(model, rate, epochs), DataLoader(DATA, 2)
        model, optimizer, scheduler, data = ftkit.prepare(manager, *parts)
        for _ in manager.epochs(epochs):
            for batch in data:
                note(manager.current_step(), optimizer)
                optimizer.zero_grad()
                model(batch).square().mean().backward()
                optimizer.step()
                scheduler.step()


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("saved", [3, 4], ids=["within an epoch", "at the end"])
@pytest.mark.parametrize("train", [with_prepare, with_lightning, with_accelerate, with_trainer])
def test_a_new_rate_and_a_longer_schedule_apply_once_they_are_accepted(tmp_path, monkeypatch, train, saved):
    rates = {}

    def note(step, optimizer):
        rates[step] = optimizer.param_groups[0]["lr"]

    monkeypatch.setenv("FTKIT_CHECKPOINT_EVERY", "3")
    train(tmp_path, 0.1, 2, note)
    for folder in tmp_path.glob("step-*4-*") if saved == 3 else ():
        shutil.rmtree(folder)
    rates.clear()
    with pytest.raises(CheckpointDirInUse, match=r"lr of AdamW is 0\.01 here"):
        train(tmp_path, 0.01, 4, note)
    monkeypatch.setenv("FTKIT_ACCEPT_CHANGES", "1")
    train(tmp_path, 0.01, 4, note)
    assert rates == pytest.approx({step: 0.01 * (1 - step / 8) for step in range(saved, 8)})


def test_the_trainers_newer_checkpoint_wins_only_if_this_job_has_written_it(tmp_path):
    from transformers import TrainerCallback

    from ftkit.transformers import FtkitCallback

    def train(folder, last, **options):
        ours, steps = FtkitCallback(alone=True, checkpoint_dir=tmp_path / folder), []

        class Watch(TrainerCallback):
            def on_step_end(self, args, state, control, **_):
                steps.append(state.global_step)
                if state.global_step == 2:
                    assert ours.manager.save_checkpoint()
                if state.global_step == last:
                    raise Crash

        trainer = make_trainer(tmp_path / "output", plain=True, callbacks=[ours, Watch()], max_steps=9)
        with pytest.raises(Crash):
            trainer.train(**options)
        return steps

    assert train("job", 5) == [1, 2, 3, 4, 5]
    assert train("job", 3, resume_from_checkpoint=False) == [3]
    assert train("job", 7) == [5, 6, 7]
    shutil.copytree(tmp_path / "job", tmp_path / "branch")
    assert train("branch", 3) == [3]
    shutil.rmtree(tmp_path / "job")
    assert train("job", 3) == [1, 2, 3]
    assert train("job", 3) == [3]


def test_the_trainer_makes_its_epochs_over_a_dataset_that_has_grown(tmp_path, caplog):
    from transformers import TrainerCallback

    from ftkit.transformers import FtkitCallback

    class Leave(TrainerCallback):
        def on_epoch_end(self, *_, **__):
            raise SystemExit(0)

    def make(*callbacks):
        ours = FtkitCallback(alone=True, checkpoint_dir=tmp_path / "job")
        options = {"max_steps": -1, "num_train_epochs": 2, "save_strategy": "no"}
        return make_trainer(tmp_path / "output", plain=True, callbacks=[ours, *callbacks], **options)

    with pytest.raises(SystemExit):
        make(Leave()).train()
    trainer = make()
    trainer.train_dataset = trainer.train_dataset * 2
    assert trainer.train().global_step == 32
    assert "the data makes 32 steps instead of 16" in caplog.text


@pytest.mark.parametrize("options", [{}, {"use_dora": True, "bias": "lora_only", "modules_to_save": ["3"]}])
def test_an_exported_adapter_equals_the_one_that_peft_saves(tmp_path, capsys, options):
    import peft
    from safetensors.torch import load_file

    script = Script()
    script.model = peft.get_peft_model(script.net, peft.LoraConfig(r=2, target_modules=["0", "2"], **options))
    script.optimizer = torch.optim.AdamW(script.model.parameters())
    script.state = {"model": script.model, "optimizer": script.optimizer}
    script.train(tmp_path / "job", 3).model.save_pretrained(tmp_path / "theirs")
    command = ["checkpoint", "export", str(tmp_path / "job"), str(tmp_path / "ours"), "--adapter"]
    assert main([*command, "other"]) == 2
    assert "its adapters are ['default']" in capsys.readouterr().err
    assert main(command) == 0
    ours, theirs = (load_file(tmp_path / name / "adapter_model.safetensors") for name in ("ours", "theirs"))
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0)
    loaded = peft.PeftModel.from_pretrained(Script().net, tmp_path / "ours")
    torch.testing.assert_close(loaded.train()(DATA.expand(4, 4)), script.model(DATA.expand(4, 4)))
