"""After an edit, a resumed job has the code of the script and the numbers of the checkpoint."""

from __future__ import annotations

import copy
import logging
import re
from collections.abc import Callable
from operator import methodcaller
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.utils import prune
from torch.optim import lr_scheduler

import ftkit
from ftkit.errors import CheckpointDirInUse, CheckpointMismatch
from ftkit.runtime.checkpoints.contents import Contents
from tests.support.checkpoint_job import Job
from tests.support.edited_script import Net, Script, nothing

pytestmark = pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")


@pytest.fixture
def warned(caplog: pytest.LogCaptureFixture) -> Callable[[], str]:
    """Return a function that returns the only warning about differences since its last call, or ""."""

    def take() -> str:
        found = [one for one in caplog.records if "differs from the checkpoint" in one.getMessage()]
        caplog.clear()
        assert [one.levelno for one in found] in ([], [logging.WARNING])
        return "".join(one.getMessage() for one in found)

    return take


def assert_same(one: Script, other: Script) -> None:
    first, second = ([*script.net.parameters(), *script.net.buffers()] for script in (one, other))
    torch.testing.assert_close(first, second, rtol=0, atol=0)


def freeze(net: Net) -> None:
    net[0].requires_grad_(False)


def compiled(net: Net) -> nn.Module:
    return torch.compile(net, backend="eager")


def compile_layer(net: Net) -> None:
    net[2] = torch.compile(net[2], backend="eager")


EDITS = {
    "requires_grad of model.0.weight, model.0.bias": freeze,
    "eval mode of model.3": lambda net: net[3].eval(),
    "module class of model.1": lambda net: net.__setitem__(1, nn.GELU()),
    "buffer of model.scale": lambda net: net.scale.fill_(3),
    "buffer of model.2.extra": lambda net: net[2].register_buffer("extra", torch.ones(3)),
    "buffer of model.spare": lambda net: net.register_buffer("spare", torch.zeros(2), persistent=False),
}


@pytest.mark.parametrize("is_undone", [False, True])
@pytest.mark.parametrize("listed", EDITS)
def test_an_edit_applies_as_it_does_when_plain_torch_loads_the_numbers(
    tmp_path: Path, warned: Any, listed: str, is_undone: bool
) -> None:
    first, second = (EDITS[listed], nothing)[:: 1 if is_undone else -1]
    old, expected = Script(first).train(tmp_path, 3), Script(second)
    expected.net.load_state_dict(old.net.state_dict(), strict=False)
    for theirs, mine in zip(old.net.parameters(), expected.net.parameters(), strict=True):
        if theirs.requires_grad and mine.requires_grad:
            expected.optimizer.state[mine] = old.optimizer.state[theirs]
    assert_same(Script(second).train(tmp_path, 5), expected.train_plainly(range(3, 5)))
    assert f"These edits apply: {listed}" in warned()
    assert_same(Script(second).train(tmp_path, 6), expected.train_plainly(range(5, 6)))
    assert not warned()


def change_in_training(script: Script, step: int) -> None:
    if step == 2:
        prune.l1_unstructured(getattr(script.net[2], "_orig_mod", script.net[2]), "weight", 0.5)
        script.net[0].bias.requires_grad_(False)
        script.net.scale.mul_(2)


@pytest.mark.filterwarnings("ignore:.*(script_method|compile)")
@pytest.mark.parametrize(
    "edits", [(nothing, nothing), (nothing, compiled), (compiled, nothing), (compiled, compile_layer)]
)
def test_the_changes_of_training_are_repeated_with_and_without_compile(
    tmp_path: Path, warned: Any, edits: Any
) -> None:
    with torch.compiler.set_stance("force_eager"):
        Script(edits[0], change_in_training).train(tmp_path, 3)
        resumed = Script(edits[1], change_in_training).train(tmp_path, 5)
    assert_same(resumed, Script(nothing, change_in_training).train_plainly(range(5)))
    assert bool(re.search(r"apply: torch.compile\. See", warned())) == (edits[0] is not edits[1])


def test_the_checkpoint_wins_where_an_edit_would_discard_its_numbers(tmp_path: Path, warned: Any) -> None:
    Script(nothing, change_in_training).train(tmp_path, 3)
    assert Script(lambda net: net.scale.fill_(3)).train(tmp_path, 4).net.scale.tolist() == [2] * 4
    assert "overrides the script: buffer of model.scale" in warned()
    assert Script(lambda net: setattr(net, "spare", torch.ones(5))).train(tmp_path, 5).net.spare.shape == (2,)
    assert "model.spare" in warned().partition("overrides")[2]


def test_a_checkpoint_that_does_not_record_its_start_is_restored_whole(
    tmp_path: Path, warned: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Earlier releases wrote such checkpoints."""
    with monkeypatch.context() as patch:
        patch.setattr(Contents, "record_setup", lambda *_, **__: None)
        Script(nothing, change_in_training).train(tmp_path, 3)
    add = EDITS["buffer of model.2.extra"]
    assert_same(Script(add).train(tmp_path, 5), Script(add, change_in_training).train_plainly(range(5)))
    assert re.search("apply: buffer of model.2.extra.*overrides.*requires_grad of model.0.bias", warned())


def test_objects_can_be_added_and_removed(tmp_path: Path, warned: Any) -> None:
    old, new = Script(), Script()
    old.state["teacher"] = nn.Linear(2, 2)
    new.state["ema"] = copy.deepcopy(new.net)
    old.train(tmp_path, 3)
    assert_same(new.train(tmp_path, 5), Script().train_plainly(range(5)))
    torch.testing.assert_close(new.state["ema"].state_dict(), Net().state_dict())
    assert re.search("'ema' is new.*'teacher' is no longer", warned())


@pytest.mark.parametrize(
    ("edit", "message"),
    [
        (lambda net: net.append(nn.Linear(4, 4)), r"model\.4\.weight"),
        (lambda net: prune.identity(net[0], "weight"), "pruning or parametrization of model.0"),
        (lambda net: setattr(net[2], "weight", net[0].weight), "weight tying of model.2.weight"),
        (nothing, "it has model, but the script has net instead"),
    ],
)
def test_a_model_that_the_weights_do_not_fit_is_refused(tmp_path: Path, edit: Any, message: str) -> None:
    Script().train(tmp_path, 2)
    new = Script(edit)
    if edit is nothing:
        new.state["net"] = new.state.pop("model")
    with pytest.raises(CheckpointMismatch, match=message):
        new.train(tmp_path, 3)


def test_a_larger_dataset_continues_at_the_same_place_in_the_epoch(tmp_path: Path, warned: Any) -> None:
    drawn: list[int] = []
    for length, steps in ((6, 4), (10, 100)):
        script = Script()
        with ftkit.Manager(state=script.state, alone=True, checkpoint_dir=tmp_path) as manager:
            optimizer = ftkit.Optimizer(manager, script.optimizer)
            for batch in ftkit.DataLoader(manager, range(length), 2, shuffle=False, epochs=2):
                script.backward(optimizer.zero_grad())
                optimizer.step()
                drawn += batch.tolist() if optimizer.committed else []
                if manager.current_step() == steps:
                    break
    assert drawn == [*range(6), *range(10)]
    assert "'data' has length 10 instead of 6" in warned()


SCHEDULES = {
    "cosine": lr_scheduler.CosineAnnealingLR,
    "linear": lambda optimizer, steps: lr_scheduler.LinearLR(optimizer, 1.0, 0.0, steps),
    "one cycle": lambda optimizer, steps: lr_scheduler.OneCycleLR(optimizer, 0.1, steps),
    "chain": lambda optimizer, steps: lr_scheduler.SequentialLR(
        optimizer, [lr_scheduler.LinearLR(optimizer), lr_scheduler.CosineAnnealingLR(optimizer, steps)], [2]
    ),
}


def scheduled(kind: str, length: int, **options: Any) -> Script:
    script = Script(during=lambda script, _: script.state["schedule"].step(), **options)
    script.state["schedule"] = SCHEDULES[kind](script.optimizer, length)
    return script


@pytest.mark.parametrize("kind", SCHEDULES)
@pytest.mark.filterwarnings("ignore:The epoch parameter")  # from the SequentialLR of torch 2.7
def test_an_accepted_schedule_gives_the_rates_that_it_would_have_given_from_the_start(
    tmp_path: Path, warned: Any, kind: str
) -> None:
    for steps in (3, 4):
        scheduled(kind, 6).train(tmp_path / "job", steps)
    assert not warned(), "the schedule alone has moved the rate"
    new = scheduled(kind, 9, lr=0.01).train(tmp_path / "job", 6, accept_changes=True)
    later = scheduled(kind, 9, lr=0.01).train(tmp_path / "job", 8)
    assert not warned()
    assert new.rates + later.rates == scheduled(kind, 9, lr=0.01).train(tmp_path / "fresh", 8).rates[4:]


def test_a_new_rate_is_refused_before_any_harm_and_applies_once_it_is_accepted(tmp_path: Path) -> None:
    old = Script().train(tmp_path, 2)
    folders = set(tmp_path.glob("step-*"))
    refused = Script(lr=1e-4, weight_decay=0.5)
    with pytest.raises(CheckpointDirInUse, match=r"lr of AdamW is 0\.0001 here, and 0\.1 .*--accept-changes"):
        refused.train(tmp_path, 9, checkpoint_every=1)
    assert (refused.rates, set(tmp_path.glob("step-*"))) == ([], folders)
    Script(lr=1e-4, weight_decay=0.5).train(tmp_path, 3, accept_changes=True)
    old.optimizer.param_groups[0].update(lr=1e-4, weight_decay=0.5)
    assert_same(Script(lr=1e-4, weight_decay=0.5).train(tmp_path, 5), old.train_plainly(range(2, 5)))


def test_a_branch_trains_at_its_own_rate(tmp_path: Path) -> None:
    Script().train(tmp_path / "spike", 2)
    assert Script(lr=0.01).train(tmp_path / "calm", 3, resume_from=tmp_path / "spike").rates == [0.01]


def test_an_accepted_rate_applies_if_a_schedule_is_added_or_removed_too(tmp_path: Path) -> None:
    Script().train(tmp_path, 2)
    assert scheduled("linear", 4, lr=0.4).train(tmp_path, 4, accept_changes=True).rates == pytest.approx(
        [0.4, 0.3]
    )
    assert Script(lr=0.05).train(tmp_path, 5, accept_changes=True).rates == [0.05]


@pytest.mark.parametrize("kind", ["by hand", "plateau", "own functions", "tensor"])
def test_a_rate_that_training_has_lowered_stays_as_far_below_an_accepted_one(
    tmp_path: Path, kind: str
) -> None:
    def train(folder: str, steps: int, rate: float) -> list[float]:
        script = Script(lr=torch.tensor(rate) if kind == "tensor" else rate)
        optimizer, prepare, rates = script.optimizer, nothing, []
        if kind == "plateau":
            schedule = script.state["schedule"] = lr_scheduler.ReduceLROnPlateau(optimizer, "max", 0.5, 0)
        elif kind == "own functions":
            schedule = lr_scheduler.LambdaLR(optimizer, lambda step: 0.5**step)
            functions = (lambda state: schedule.load_state_dict(state)), (lambda: schedule.state_dict())
            prepare = methodcaller("register_state_dict_fn", "schedule", *functions)

        def lower(_: Script, step: int) -> None:
            rates.append(float(optimizer.param_groups[0]["lr"]))
            if kind in ("by hand", "tensor"):
                optimizer.param_groups[0]["lr"] /= 2
            else:
                schedule.step(*[-step] * (kind == "plateau"))

        script.during = lower
        script.train(tmp_path / folder, steps, prepare, accept_changes=True)
        return rates

    train("job", 3, 0.1)
    assert train("job", 5, 0.4) + train("job", 6, 0.4) == pytest.approx(train("fresh", 6, 0.4)[3:])


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["plain", pytest.param("hsdp", marks=pytest.mark.extended)])
@pytest.mark.usefixtures("changed_command")
def test_the_replicas_and_a_joiner_of_an_edited_job_agree(cluster: Any, etcd_url: str, kind: str) -> None:
    """The edit freezes the first layer, and adds an object that each process initializes differently."""
    job = Job(cluster(etcd_url), etcd_url)
    job.cluster.trainer = Path(__file__).parents[1] / "edited_trainer.py"
    before = job.cluster.wait_end(job.start(1, kind))[0]
    job.empty_etcd()
    groups = job.start(3, kind, "edited", min_replicas=2, join_timeout=1, digest_every=0)
    job.wait_step(groups[:1], 5)
    (job.cluster.folder / "checkpoints.join").touch()
    first, *others = job.cluster.wait_end(groups)
    assert all(other == first for other in others)
    assert first["frozen"] == before["frozen"]
    assert first["trained"] != before["trained"]
    assert not groups[-1].events("resumed")


@pytest.mark.parametrize("has_schedule", [False, True])
def test_local_training_names_the_rate_that_a_checkpoint_overrides(tmp_path, caplog, has_schedule):
    for rate in (0.5, 0.5, 0.25):
        assert "overrides" not in caplog.text
        model = nn.Linear(1, 1)
        inner = torch.optim.SGD(model.parameters(), rate)
        schedulers = [torch.optim.lr_scheduler.CosineAnnealingLR(inner, int(4 / rate))] * has_schedule
        state = {} if has_schedule else {"optimizer": inner}
        with (
            ftkit.Manager(state=state, alone=True, checkpoint_dir=tmp_path) as manager,
            ftkit.DiLoCo(manager, model, inner, sync_every=2, schedulers=schedulers),
        ):
            for _ in range(2):
                model(torch.ones(1)).backward()
                inner.step()
    assert "lr is 0.5, not 0.25" in caplog.text
    assert ("T_max is 8, not 16" in caplog.text) == has_schedule


@pytest.mark.parametrize("has_schedule", [False, True])
def test_local_training_takes_an_accepted_inner_rate(tmp_path, caplog, has_schedule):
    def train(folder, rate, steps):
        model, rates = nn.Linear(1, 1), []
        inner = torch.optim.SGD(model.parameters(), rate)
        schedulers = [lr_scheduler.LambdaLR(inner, lambda step: 1 / (1 + step))] * has_schedule
        settings = {"alone": True, "checkpoint_dir": tmp_path / folder, "accept_changes": True}
        with (
            ftkit.Manager(state={"optimizer": inner}, **settings) as manager,
            ftkit.DiLoCo(manager, model, inner, sync_every=2, schedulers=schedulers),
        ):
            for _ in range(steps):
                rates.append(inner.param_groups[0]["lr"])
                model(torch.ones(1)).backward()
                inner.step()
        return rates

    train("job", 0.5, 2)
    assert train("job", 0.25, 2) + train("job", 0.25, 2) == pytest.approx(train("fresh", 0.25, 6)[2:])
    assert "overrides" not in caplog.text


def test_a_finished_local_training_trains_on_after_its_epochs_are_raised(tmp_path):
    def train(epochs):
        model, seen = nn.Linear(1, 1), []
        inner = torch.optim.SGD(model.parameters(), 0.1)
        with (
            ftkit.Manager(alone=True, checkpoint_dir=tmp_path) as manager,
            ftkit.DiLoCo(manager, model, inner, sync_every=2),
        ):
            for batch in ftkit.DataLoader(manager, range(6), 2, epochs=epochs):
                model(torch.ones(1)).backward()
                inner.step()
                seen += batch.tolist()
        return sorted(seen)

    assert [train(1), train(1), train(3)] == [[*range(6)], [], sorted([*range(6)] * 2)]


@pytest.mark.parametrize("decay", [0.01, 0.5])
@pytest.mark.parametrize("passes_start", [False, True])
def test_the_scripts_own_resume_is_no_edit_and_hides_none(tmp_path, warned, passes_start, decay):
    """The script's file is older than the checkpoint, so its optimizer has an earlier learning rate."""
    own = {}
    for steps in (3, 5, 7):
        script = Script()
        if own:
            script.optimizer.load_state_dict(own)
            script.optimizer.param_groups[0]["weight_decay"] = decay
        with ftkit.Manager(alone=True, checkpoint_dir=tmp_path) as manager:
            _, optimizer = ftkit.prepare(manager, script.net, script.optimizer)
            for step in manager.steps(steps, start=(steps - 3) * passes_start):
                own = copy.deepcopy(script.optimizer.state_dict())
                optimizer.param_groups[0]["lr"] = 0.1 / (1 + step)
                optimizer.zero_grad()
                script.backward(step)
                optimizer.step()
        assert re.findall(r"optimizer's (\w+)", warned()) == ["weight_decay"] * (steps > 3 and decay == 0.5)
