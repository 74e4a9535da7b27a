"""Options and checkpoints of the Hugging Face adapters, in a single process."""

from __future__ import annotations

import copy
import os
import re
from datetime import timedelta
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader

from ftkit.errors import ConfigError, FtkitError
from tests.frameworks.crashes import Crash, crash_at
from tests.support.hugging_face import SAMPLES, Model, make_trainer

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("auto_find_batch_size", True),
        ("save_on_each_node", True),
        ("enable_jit_checkpoint", True),
        ("optim", "galore_adamw_layerwise"),
        ("ddp_backend", "mpi"),
        ("deepspeed", "config.json"),
    ],
)
def test_the_trainer_refuses_an_unsupported_argument_by_name(name, value, tmp_path):
    from transformers import Trainer

    from ftkit.transformers import FtkitCallback

    arguments = make_trainer(tmp_path, plain=True).args
    setattr(arguments, name, value)  # the constructor of the arguments would look for the other libraries
    with pytest.raises(ConfigError, match=name):
        Trainer(Model(), arguments, callbacks=[FtkitCallback(alone=True)])


def test_a_schedule_free_optimizer_trains_on_after_an_evaluation_with_a_planned_batch(tmp_path):
    """Its `train()` moves the weights back, which must not count as a change within a part."""
    pytest.importorskip("schedulefree")
    from ftkit.transformers import FtkitCallback

    def weights(**options):
        free = {"optim": "schedule_free_adamw", "lr_scheduler_type": "constant", "save_strategy": "no"}
        trainer = make_trainer(tmp_path, plain=True, **free, **options)
        trainer.eval_dataset = SAMPLES
        trainer.args.eval_strategy, trainer.args.eval_steps = "steps", 2
        trainer._get_train_sampler = lambda *_: range(len(SAMPLES))
        trainer.train()
        assert sum("eval_runtime" in line for line in trainer.state.log_history) == 2
        return trainer.model.state_dict()

    found = weights(callbacks=[FtkitCallback(alone=True, planned_world_size=2)])
    torch.testing.assert_close(found, weights(gradient_accumulation_steps=2))


def test_a_search_is_refused_because_each_replica_would_draw_its_own_trials(tmp_path):
    from ftkit.transformers import FtkitCallback

    with pytest.raises(ConfigError, match="does not support hyperparameter_search"):
        make_trainer(tmp_path, plain=True, callbacks=[FtkitCallback()]).hyperparameter_search()


def test_the_accelerator_refuses_an_unsupported_argument_by_name():
    from accelerate import utils

    from ftkit.accelerate import Accelerator

    power_sgd = utils.DistributedDataParallelKwargs(comm_hook=utils.DDPCommunicationHookType.POWER_SGD)
    cases = {
        "fsdp_plugin": {"fsdp_plugin": object()},
        "rng_types": {"rng_types": ["torch"]},
        "comm_hook": {"kwargs_handlers": [power_sgd]},
        "init_method": {"kwargs_handlers": [utils.InitProcessGroupKwargs(init_method="file:///store")]},
        "backend": {"kwargs_handlers": [utils.InitProcessGroupKwargs(backend="mpi")]},
        "save_on_each_node": {"project_config": utils.ProjectConfiguration(save_on_each_node=True)},
        "use_stateful": {"dataloader_config": utils.DataLoaderConfiguration(use_stateful_dataloader=True)},
    }
    for name, arguments in cases.items():
        with pytest.raises(ConfigError, match=name):
            Accelerator(alone=True, **arguments)


def test_the_timeout_of_the_process_group_reaches_the_manager(tmp_path):
    from accelerate.utils import InitProcessGroupKwargs

    from ftkit.accelerate import Accelerator
    from ftkit.transformers import FtkitCallback

    trainer = make_trainer(tmp_path, ddp_timeout=77, max_steps=1)
    trainer.train()
    assert trainer.pop_callback(FtkitCallback).manager.settings.timeout == 77
    handler = InitProcessGroupKwargs(timeout=timedelta(seconds=88))
    accelerator = Accelerator(alone=True, kwargs_handlers=[handler])
    assert accelerator.manager.settings.timeout == 88
    accelerator.end_training()


def test_a_timeout_that_means_never_trains_with_a_warning_unless_ftkit_has_its_own(
    tmp_path, monkeypatch, caplog
):
    from ftkit.transformers import FtkitCallback

    def timeout_of_training():
        trainer = make_trainer(tmp_path, ddp_timeout=180_000_000, max_steps=1)
        trainer.train()
        return trainer.pop_callback(FtkitCallback).manager.settings.timeout

    assert timeout_of_training() == 180_000_000
    monkeypatch.setenv("FTKIT_TIMEOUT", "45")
    assert timeout_of_training() == 45
    assert caplog.text.count("a replica that hangs stalls the job") == 1


def test_a_finished_run_that_gets_a_further_epoch_keeps_that_epochs_head(tmp_path):
    from transformers import TrainerCallback

    from ftkit.transformers import FtkitCallback

    class Shrink(TrainerCallback):
        def on_epoch_begin(self, *_, model, **__):
            model.weight.data.mul_(0.5)

    def train(epochs, *more):
        options = {"max_steps": -1, "num_train_epochs": epochs, "save_strategy": "no", "learning_rate": 0.0}
        trainer = make_trainer(tmp_path / "own", plain=True, callbacks=[*more, Shrink()], **options)
        trainer.train()
        return trainer.model.weight.item(), trainer.state.global_step

    for epochs in (1, 3):
        assert train(epochs, FtkitCallback(alone=True, checkpoint_dir=tmp_path / "ours")) == train(epochs)


def test_a_schedule_free_optimizer_trains_as_without_ftkit(tmp_path):
    options = {"optim": "schedule_free_adamw", "lr_scheduler_type": "constant", "save_strategy": "no"}
    ours, plain = (make_trainer(tmp_path, plain=plain, **options) for plain in (False, True))
    ours.train(), plain.train()
    torch.testing.assert_close(ours.model.state_dict(), plain.model.state_dict(), rtol=0, atol=0)


def test_creating_the_state_of_a_schedule_free_optimizer_counts_no_step():
    from schedulefree import AdamWScheduleFree

    from ftkit.runtime.state.optimizer_state import materialize_optimizer_state

    optimizer = AdamWScheduleFree([{"params": [parameter]} for parameter in Model().parameters()])
    optimizer.train()
    before = copy.deepcopy(optimizer.state_dict()["param_groups"])
    materialize_optimizer_state(optimizer)
    assert len(optimizer.state) == 2
    assert optimizer.state_dict()["param_groups"] == before


@pytest.mark.parametrize(
    "case", ["next step", pytest.param("same step", marks=pytest.mark.extended), "same step in a bucket"]
)
def test_a_crash_at_any_point_of_a_trainer_save_leaves_a_checkpoint(case, tmp_path, monkeypatch, request):
    from transformers import TrainerCallback

    from ftkit.transformers.checkpoints import candidates

    same_step = case.startswith("same")
    if case.endswith("bucket"):
        request.getfixturevalue("bucket_mount")

    class Crashes(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if state.global_step == 4 and not same_step:
                crash_at(patch, number)

        def on_epoch_end(self, args, state, control, **_):
            if same_step:
                control.should_save = True
                crash_at(patch, number)

    for number in range(100):
        folder = tmp_path / str(number)
        trainer = make_trainer(folder, save_total_limit=1, callbacks=[Crashes()])
        with monkeypatch.context() as patch:
            try:
                trainer.train()
                break
            except Crash:
                pass
        newest = candidates(True, str(folder))[0]
        assert {"model.safetensors", "optimizer.pt", "scheduler.pt", "ftkit.json"} <= set(os.listdir(newest))
        assert newest.name.endswith("4" if same_step else ("2", "4"))
    assert 5 < number < 99
    assert os.listdir(folder) == ["checkpoint-4"]


@pytest.mark.parametrize("name", ["model.safetensors", "optimizer.pt", "trainer_state.json", "ftkit.json"])
def test_the_trainer_falls_back_from_a_damaged_checkpoint(name, tmp_path):
    first = make_trainer(tmp_path)
    first.train()
    os.truncate(tmp_path / "checkpoint-4" / name, 10)
    resumed = make_trainer(tmp_path)
    resumed.train(resume_from_checkpoint=True)
    assert resumed.model.num_forwards == 2
    torch.testing.assert_close(resumed.model.state_dict(), first.model.state_dict())


def test_the_trainer_does_not_start_over_if_no_checkpoint_can_be_read(tmp_path):
    make_trainer(tmp_path, max_steps=2).train()
    os.truncate(tmp_path / "checkpoint-2" / "optimizer.pt", 10)
    with pytest.raises(FtkitError, match="checkpoint-2 cannot be loaded"):
        make_trainer(tmp_path).train(resume_from_checkpoint=True)


class Loop:
    """An Accelerate script with one model."""

    def __init__(self, **options):
        from ftkit.accelerate import Accelerator

        self.accelerator = Accelerator(alone=True, cpu=True, **options)
        model = Model()
        self.model, self.optimizer, loader = self.accelerator.prepare(
            model, torch.optim.Adam(model.parameters()), DataLoader(SAMPLES, 2)
        )
        self.batches = iter(loader)

    def step(self):
        self.accelerator.backward(self.model(**next(self.batches))["loss"])
        self.optimizer.step()
        self.optimizer.zero_grad()
        return self.model.weight.item()

    def end(self):
        self.batches.close()
        self.accelerator.end_training()


@pytest.mark.parametrize("naming", ["automatic", "numbered", "same", "same in a bucket"])
def test_a_crash_at_any_point_of_save_state_leaves_a_checkpoint(naming, tmp_path, monkeypatch, request):
    from accelerate.utils import ProjectConfiguration

    if naming.endswith("bucket"):
        request.getfixturevalue("bucket_mount")
    for number in range(100):
        root = tmp_path / str(number)
        names = {"automatic": [None] * 2, "numbered": [root / "step_1", root / "step_2"], "same": [root] * 2}
        first, second = names[naming.split()[0]]
        project = ProjectConfiguration(str(root), automatic_checkpoint_naming=first is None, total_limit=1)
        loop = Loop(project_config=copy.copy(project))
        weights = {1: loop.step()}
        loop.accelerator.save_state(first)
        weights[2] = loop.step()
        with monkeypatch.context() as patch:
            crash_at(patch, number)
            try:
                has_crashed = loop.accelerator.save_state(second) is None
            except Crash:
                has_crashed = True
        loop.end()
        resumed = Loop(project_config=project)
        resumed.accelerator.load_state(second if second and second.exists() else first)
        step = resumed.accelerator.manager.current_step()
        assert resumed.model.weight.item() == weights[step]
        assert resumed.optimizer.state_dict()["state"][0]["step"] == step
        resumed.end()
        if not has_crashed:
            break
    assert (5 < number < 99, step) == (True, 2)


def test_load_state_does_not_start_over_if_no_checkpoint_can_be_read(tmp_path: Path):
    loop = Loop()
    loop.step()
    loop.accelerator.save_state(tmp_path / "last")
    loop.end()
    os.truncate(tmp_path / "last" / "optimizer.bin", 10)
    resumed = Loop()
    with pytest.raises(FtkitError, match=re.escape("last cannot be loaded")):
        resumed.accelerator.load_state(tmp_path / "last")
    resumed.end()
