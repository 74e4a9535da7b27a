"""The user learns who divides the data, and which data the loop leaves out."""

import logging

import pytest
import torch
from torch.utils.data import DataLoader

import ftkit
from ftkit.keeper.status_pipe import Remark
from ftkit.launcher.status import StatusTracker
from tests.data.jobs import Script

DATA = torch.arange(20)


@pytest.mark.parametrize(
    "loader",
    [DataLoader(DATA, 4), lambda manager: ftkit.DataLoader(manager, DATA, 4)],
    ids=["torch", "ftkit"],
)
def test_one_line_says_who_divides_the_data_and_how_long_an_epoch_is(loader, caplog):
    caplog.set_level(logging.INFO, "ftkit.data")
    Script(loader).run()
    assert caplog.text.count("(Tensor) among 1 rank(s); an epoch has 5 steps") == 1
    assert "without reading" not in caplog.text


def test_the_launcher_prints_that_line_once_for_all_groups():
    status = StatusTracker("job", ["a", "b"], 0.0)
    assert [status.receive(Remark("a line"), 1.0) for _ in "ab"] == [["a line"], []]


@pytest.mark.parametrize("before", [len, lambda loader: next(iter(loader))], ids=["length", "look"])
@pytest.mark.parametrize(("epochs", "steps"), [(1, 5), (3, 8)])
def test_a_loop_over_the_original_loader_gets_one_warning(before, epochs, steps, caplog):
    original = DataLoader(DATA, 4)
    Script(original).run(epochs, before=before, wrap=lambda _: original)
    assert caplog.text.count("without reading") == 1
    assert f"made {steps} steps without reading the prepared loader 'data0'" in caplog.text
