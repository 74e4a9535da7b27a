"""Ordinary idioms of a training loop give plain torch's result through failed steps and resumes."""

import copy
import subprocess
import sys
from contextlib import nullcontext, suppress

import pytest
import torch
from torch import nn
from torch.nn.utils import prune
from torch.utils.data import DataLoader

import ftkit
from ftkit.errors import ConfigError, JobMismatch, Overtaken
from ftkit.loop import repeats
from ftkit.runtime.bootstrap import Bootstrap
from ftkit.runtime.checkpoints.contents import Reason
from tests.algorithms.conftest import replicas
from tests.support.loop_calls import save_and_crash, sgd, weights
from tests.support.loops import DATA, Crash, fail, once, run, script

__all__ = ["replicas", "script"]


def replace_head(net, optimizer):
    net[1] = nn.Linear(4, 1)
    optimizer.add_param_group({"params": net[1].parameters()})


HEADS = {
    "group": lambda net, optimizer: optimizer.add_param_group({"params": net[1].parameters(), "lr": 0.01}),
    "shrink": lambda net, _: net[0].weight.data.mul_(0.5),
    "momentum": lambda _, optimizer: optimizer.state.clear(),
    "prune": lambda net, _: prune.l1_unstructured(net[0], "weight", 1),
    "layer": replace_head,
    "peek": lambda net, optimizer: optimizer.add_param_group({"params": net[1].weight}),
}


def train_with_head(head, hook=None, **settings):
    torch.manual_seed(0)
    model = net = nn.Sequential(nn.Linear(1, 4), nn.Linear(4, 1))
    optimizer, loader = sgd(net[0]), DataLoader(DATA, 2)
    with ftkit.Manager(alone=True, **settings) if hook else nullcontext() as manager:
        if manager:
            model, optimizer, loader = ftkit.prepare(manager, net, optimizer, loader)
        for epoch in manager.epochs(3) if manager else range(3):
            if head == "peek":
                next(iter(loader))
            if epoch == 1:
                torch.manual_seed(1)
                HEADS[head](net, optimizer)
            for x in loader:
                run(model, optimizer, [x])
                if manager:
                    hook(manager, manager.current_step())
    return weights(net)


@pytest.mark.parametrize("head", HEADS)
def test_the_head_of_an_epoch_has_its_effect_once(head, tmp_path):
    with pytest.raises(Crash):
        train_with_head(head, once(6, do=save_and_crash), checkpoint_dir=tmp_path)
    assert train_with_head(head, once(do=fail), checkpoint_dir=tmp_path) == train_with_head(head)


@pytest.mark.parametrize("head", ["group", "shrink"])
def test_a_repeated_change_of_a_large_state_has_its_effect_once(head, tmp_path, monkeypatch):
    monkeypatch.setattr(repeats, "MOST_BYTES", 0)
    for _ in range(2):
        with suppress(Crash):
            found = train_with_head(head, once(6, do=save_and_crash), checkpoint_dir=tmp_path)
    assert found == train_with_head(head)


def train_and_report(manager, source, stops=False):
    """After each epoch, read what only the body of the data loop has assigned."""
    torch.manual_seed(0)
    net, stats = nn.Sequential(nn.Linear(1, 4), nn.BatchNorm1d(4), nn.Dropout()), {"ends": []}
    manager.register_state({"stats": stats})
    model, optimizer = ftkit.prepare(manager, net, sgd(net))
    if source == "ftkit":
        loader = ftkit.DataLoader(manager, DATA, 2)
    else:
        # Several replicas are threads here, and would disturb each other's draws from the global generator.
        generator = None if manager.settings.alone else torch.Generator().manual_seed(0)
        loader = ftkit.prepare(manager, DataLoader(DATA, 2, shuffle=True, generator=generator))
    endless = (x for _ in range(99) for x in loader)
    for epoch in manager.epochs(3):
        losses = []
        batches = (next(endless) for _ in manager.steps(3 * epoch + 3)) if source == "steps" else loader
        for x in batches:
            losses.append(model(x).square().mean())
            losses[-1].backward()
            optimizer.step()
            optimizer.zero_grad()
            if source == "break" and loader.is_at_end:
                break
        if stops and epoch == 1:
            assert manager._engine.checkpoints.save(Reason.VALIDATION)
            return manager._engine.leave(ended=False)
        means = manager.average_metrics({"loss": losses[-1], "writers": manager.is_checkpoint_writer()})
        stats["ends"].append(means["writers"] * manager.num_participants())
    return weights(net), stats, manager.current_step()


@pytest.mark.parametrize("source", ["torch", "break", "ftkit", "steps"])
def test_the_code_after_the_data_loop_finds_a_loss_after_a_resume(source, tmp_path):
    results = []
    for folder, stops in (("a", False), ("b", True), ("b", False)):
        with ftkit.Manager(alone=True, checkpoint_dir=tmp_path / folder) as manager:
            results.append(train_and_report(manager, source, stops))
    assert results[2] == results[0]


@pytest.mark.slow
def test_two_replicas_resume_at_the_end_of_an_epoch(replicas, tmp_path):
    replicas(2, lambda manager, _: train_and_report(manager, "torch", True), checkpoint_dir=tmp_path)
    found = replicas(2, lambda manager, _: train_and_report(manager, "torch")[1:], checkpoint_dir=tmp_path)
    assert found == [({"ends": [1, 1, 1]}, 6)] * 2


def train_in_turns(hook=None, count="iterations", skipped=(2, 3, 7), **settings):
    """Update two models in turn, each on a batch of its own."""
    torch.manual_seed(0)
    models = nets = [nn.Linear(1, 1), nn.Linear(1, 1)]
    optimizers, stats, loader = [*map(sgd, nets)], {"seen": []}, DataLoader(DATA.repeat(8, 1))
    average = nn.Linear(1, 1).requires_grad_(False)
    at = hook or (lambda *_: None)
    with ftkit.Manager(alone=True, state={"s": stats}, **settings) if hook else nullcontext() as manager:
        if manager:
            manager.register_state({"average": average})
            models = ftkit.prepare(manager, *nets)
            loader, *optimizers = ftkit.prepare(manager, loader, *optimizers)
        batches = iter(loader)
        for step in manager.steps(8, count=count) if manager else range(8):
            stats["seen"].append(step)
            at(manager, f"top {step}")
            for turn in () if step in skipped else (0, 1):
                optimizers[turn].zero_grad()
                x = next(batches)
                (models[turn](x) - nets[1 - turn].weight.detach() * step).square().mean().backward()
                at(manager, f"turn {step}.{turn}")
                optimizers[turn].step()
                if not manager or optimizers[turn].committed:
                    average.weight.lerp_(nets[turn].weight.detach(), 0.5)
            at(manager, f"end {step}")
    return weights(*nets, average), stats


@pytest.mark.parametrize("point", ["never", "turn 1.0", "turn 1.1", "top 3", "turn 4.1", "top 7"])
def test_a_loop_over_iterations_may_make_two_updates_or_none(point):
    assert train_in_turns(once(point, do=fail)) == train_in_turns()


def test_a_loop_over_iterations_resumes_at_its_iteration(tmp_path):
    with pytest.raises(Crash):
        train_in_turns(once("end 4", do=save_and_crash), checkpoint_dir=tmp_path)
    for done in ("top 4", "top 7"):
        assert train_in_turns(once(done, do=pytest.fail), checkpoint_dir=tmp_path) == train_in_turns()


def train_in_rounds(hook=None, lengths=(3, 3, 2, 3, 1), **settings):
    """Update one model several times on targets that it has computed itself, as PPO does."""
    torch.manual_seed(0)
    model = net = nn.Linear(1, 1)
    optimizer, at = sgd(net), hook or (lambda *_: None)
    prompts = ftkit.Lanes(lambda lane, num_lanes: iter(DATA), 1) if hook else DATA
    with ftkit.Manager(alone=True, **settings) if hook else nullcontext() as manager:
        if manager:
            model, optimizer, prompts = ftkit.prepare(manager, net, optimizer, DataLoader(prompts, None))
        batches = iter(prompts)
        for number in manager.steps(5, count="iterations") if manager else range(5):
            x = next(batches)
            target = net(x).detach() + 1
            for update in range(lengths[number]):
                optimizer.zero_grad()
                (model(x) - target).square().mean().backward()
                at(manager, f"{number}.{update}")
                optimizer.step()
    return weights(net)


@pytest.mark.parametrize("point", ["0.0", "0.2", "1.0", "1.1", "2.1", "3.2", "4.0"])
def test_an_iteration_with_several_updates_of_one_optimizer_is_repeated_as_a_whole(point):
    assert train_in_rounds(once(point, do=fail)) == train_in_rounds()


@pytest.mark.parametrize("point", ["1.1", "3.2"])
def test_no_checkpoint_divides_an_iteration_with_several_updates(point, tmp_path):
    def crash(_):
        raise Crash

    with pytest.raises(Crash):
        train_in_rounds(once(point, do=crash), checkpoint_dir=tmp_path, checkpoint_every=1)
    assert train_in_rounds(once("0.0", do=pytest.fail), checkpoint_dir=tmp_path) == train_in_rounds()


def test_a_loop_that_declares_its_updates_keeps_that_count(caplog):
    assert train_in_turns(once(do=fail), "updates", ())[1]["seen"] == [0, 2, 4, 6]
    assert 'count="iterations"' not in caplog.text
    with pytest.raises(ConfigError, match="not 'batches'"):
        train_in_turns(once(do=fail), "batches")


@pytest.mark.parametrize("used", ["prepared", "original", "new"])
def test_an_optimizer_that_is_not_prepared_is_named(script, caplog, used):
    model, prepared, loader = ftkit.prepare(*script, DataLoader(DATA, 2))
    optimizer = {"prepared": prepared, "original": script[2], "new": torch.optim.Adam(model.parameters())}
    with nullcontext() if used == "prepared" else pytest.raises(ConfigError, match="not prepared"):
        for _ in script[0].epochs(1):
            run(model, optimizer[used], loader)
    sgd(nn.Linear(1, 1)).step()
    assert caplog.text.count("is not prepared itself") == (used != "prepared")
    assert ("Adam" in caplog.text) == (used == "new")


def train_teacher(**settings):
    net = nn.Linear(1, 1)
    with ftkit.Manager(alone=True, **settings) as manager:
        model, optimizer = ftkit.prepare(manager, net, sgd(net))
        run(model, optimizer, (DATA for _ in manager.steps(3)))
    return net


def test_a_skipped_training_gives_its_result_or_a_model_that_refuses_to_run(tmp_path, monkeypatch):
    def overtake(*_):
        raise Overtaken("the peers are in the next training")

    trained = train_teacher(checkpoint_dir=tmp_path)
    monkeypatch.setattr(Bootstrap, "join", overtake)
    assert train_teacher(checkpoint_dir=tmp_path)(DATA).equal(trained(DATA))
    skipped = train_teacher()
    copied = copy.deepcopy(skipped)
    skipped.load_state_dict(trained.state_dict())
    skipped(DATA)
    with pytest.raises(JobMismatch, match="untrained"):
        copied(DATA)
    monkeypatch.undo()
    with ftkit.Manager(alone=True, state={"teacher": copied}) as manager:
        manager.join()
        copied(DATA)


@pytest.mark.slow
def test_an_epochs_metrics_cover_a_failed_step_and_a_replica_that_has_gone(replicas):
    library = pytest.importorskip("torchmetrics")

    def train(manager, rank):
        net, sums = nn.Linear(1, 1), {"total": 0.0}
        kinds = library.MeanMetric, library.MinMetric, library.CatMetric
        metrics = library.MetricCollection([kind() for kind in kinds], compute_groups=False)
        manager.register_state({"sums": sums, "never updated": library.SumMetric()})
        model, optimizer, _ = ftkit.prepare(manager, net, sgd(net), metrics)
        hook = once((1, 1), do=fail)
        for step in manager.steps(4):
            if (rank, step) == (0, 2):
                return manager._engine.leave(ended=False)
            model(DATA).mean().backward()
            metrics(float(10 * rank + step))
            sums["total"] += manager.average_metrics({"value": 10 * rank + step})["value"]
            hook(manager, (rank, step))
            optimizer.step()
        return {name: value.tolist() for name, value in metrics.compute().items()} | sums

    found = replicas(2, train, min_replicas=1, expected_replicas=2)[1]
    assert found.pop("CatMetric") == [0, 10, 1, 11, 12, 13]
    assert found == pytest.approx({"MeanMetric": 47 / 6, "MinMetric": 0, "total": 5 + 6 + 12 + 13})
    with ftkit.Manager(alone=True) as manager, pytest.raises(ConfigError, match="all_gather"):
        ftkit.prepare(manager, library.PearsonCorrCoef())


HELD_LOOP = """
import torch, ftkit
manager, model = ftkit.Manager(alone=True), torch.nn.Linear(1, 1)
model, optimizer = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters()))
epochs = manager.epochs(2)
for epoch in epochs:
    break
"""


@pytest.mark.extended
def test_a_loop_that_a_global_variable_holds_ends_without_a_traceback():
    """The script needs an interpreter of its own, whose end closes the loop."""
    done = subprocess.run([sys.executable, "-c", HELD_LOOP], capture_output=True, text=True, check=True)
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize("stop", [2, 4])
@pytest.mark.parametrize("count", [enumerate, ftkit.enumerate])
@pytest.mark.parametrize("ends", [False, True])
def test_a_short_count_that_misses_an_epochs_last_update_is_refused(stop, count, ends, tmp_path):
    """Many scripts accumulate across epochs by design, so only a loop that `ends` its steps is wrong."""

    def train(stop):
        with ftkit.Manager(alone=True, checkpoint_dir=tmp_path) as manager:
            net = nn.Linear(1, 1)
            model, optimizer, loader = ftkit.prepare(manager, net, sgd(net), DataLoader(torch.ones(5, 1)))
            for _ in manager.epochs(3):
                for index, x in count(loader):
                    model(x).sum().backward()
                    if index % 2 or (ends and index + 1 == len(loader)):
                        optimizer.step()
                        if manager.current_step() == stop:
                            save_and_crash(manager)

    with pytest.raises(Crash):
        train(stop)
    with (
        pytest.raises(ConfigError, match=r"ftkit\.enumerate")
        if ends and count is enumerate
        else nullcontext()
    ):
        train(None)


def test_a_new_optimizer_in_the_loop_is_refused_with_the_way_to_reset_one():
    with ftkit.Manager(alone=True) as manager:
        model = ftkit.prepare(manager, nn.Linear(1, 1))
        manager.join()
        with pytest.raises(ConfigError, match=r"too late.*optimizer\.state\.clear"):
            ftkit.prepare(manager, sgd(model))


@pytest.mark.slow
@pytest.mark.parametrize("steps_in_loop", [False, True])
def test_several_replicas_are_warned_of_a_step_after_the_data_loop(replicas, steps_in_loop, caplog):
    """If that step fails, the script has left the loop in which it could be repeated."""

    def train(manager, _):
        net = nn.Linear(1, 1)
        model, optimizer, loader = ftkit.prepare(manager, net, sgd(net), DataLoader(DATA, 2))
        for _ in manager.epochs(1):
            for x in loader:
                model(x).sum().backward()
                if steps_in_loop and loader.is_at_end:
                    optimizer.step()
            if not steps_in_loop:
                optimizer.step()

    replicas(2, train)
    assert ("spans the end of the data loop" in caplog.text) != steps_in_loop
