"""The user learns who divides the data, and which data the loop leaves out."""

import logging
from functools import partial

import pytest
import torch
from torch.utils.data import DataLoader

import ftkit
from ftkit.cli.main import main
from ftkit.keeper.status_pipe import Remark
from ftkit.launcher.status import StatusTracker
from tests.algorithms.conftest import replicas
from tests.data.jobs import Script

__all__ = ["replicas"]

DATA = torch.arange(20)


@pytest.mark.parametrize(
    "loader",
    [DataLoader(DATA, 4), lambda manager: ftkit.DataLoader(manager, DATA, 4)],
    ids=["torch", "ftkit"],
)
def test_one_line_says_who_divides_the_data(loader, caplog):
    caplog.set_level(logging.INFO, "ftkit.data")
    Script(loader).run()
    assert caplog.text.count("(Tensor) among 1 rank(s)\n") == 1
    assert "without reading" not in caplog.text


def test_the_launcher_prints_that_line_once_for_all_groups():
    status = StatusTracker("job", ["a", "b"], 0.0)
    assert [status.receive(Remark("a line"), 1.0) for _ in "ab"] == [["a line"], []]


@pytest.mark.parametrize("before", [len, lambda loader: next(iter(loader))], ids=["length", "look"])
@pytest.mark.parametrize("epochs", [1, 3])
def test_a_loop_over_the_original_loader_gets_one_warning(before, epochs, caplog):
    original = DataLoader(DATA, 4)
    Script(original).run(epochs, before=before, wrap=lambda _: original)
    assert caplog.text.count("without reading") == 1
    assert ("trains on the dataset of the loader 'data0'" in caplog.text) == (before is len)


@pytest.mark.parametrize(("epochs", "steps"), [(1, 5), (3, 8)])
def test_a_loop_over_other_data_gets_one_warning(epochs, steps, caplog):
    Script(DataLoader(DATA, 4)).run(epochs, wrap=lambda _: DATA.split(4))
    assert caplog.text.count("without reading") == 1
    assert f"made {steps} steps without reading the prepared loader 'data0'" in caplog.text


@pytest.mark.parametrize(
    ("length", "interleave", "warns"), [(10**9, False, True), (10**9, True, False), (8, False, False)]
)
def test_lanes_that_wait_for_an_endless_one_are_named(length, interleave, warns, caplog):
    lanes = ftkit.Lanes(lambda *_: range(length), 3, interleave=interleave)
    script = Script(DataLoader(lanes, 4))
    with script.manager:
        batches = iter(script.loader)
        for _ in script.manager.steps(3):
            script.train(next(batches))
    assert (
        ("2 of the 3 lanes of the loader 'data0' were never trained" in caplog.text)
        == ("interleave" in caplog.text)
        == warns
    )


@pytest.mark.slow
def test_the_trained_share_counts_an_absent_replica_across_a_resume(replicas, tmp_path, capsys):
    def run(stop, manager, _):
        Script(DataLoader(torch.arange(400), 4), manager=manager, stop=stop).run(1)

    options = {"checkpoint_dir": str(tmp_path), "expected_replicas": 2}
    replicas(2, partial(run, 20), **options)
    replicas(1, partial(run, None), join_timeout=0.1, accept_changes=True, **options)
    main(["report", str(tmp_path)])
    assert "the steps trained 70.0 % of their planned batches" in capsys.readouterr().out
