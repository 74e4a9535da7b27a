"""A release that has renamed a private name is refused at setup, instead of failing later or silently."""

import linecache
import re
from pathlib import Path

import pytest
import torch

import ftkit
from ftkit.errors import ConfigError
from ftkit.runtime.private_names import NAMES, TESTED, check_private_names


def test_the_error_names_the_releases_that_the_tests_use():
    pins = dict(re.findall(r"(\S+)==(\S+)", (Path(__file__).parents[2] / "constraints.txt").read_text()))
    assert TESTED.items() <= pins.items()


@pytest.mark.slow
@pytest.mark.filterwarnings("default")
@pytest.mark.parametrize("framework", NAMES)
def test_the_installed_releases_pass(framework):
    check_private_names(framework, "lightning.pytorch" if framework == "lightning" else None)


def test_the_manager_checks_torch(monkeypatch):
    monkeypatch.delattr(torch.autograd, "_is_checkpoint_valid")
    with pytest.raises(ConfigError, match=r"torch\.autograd\._is_checkpoint_valid, .*tested with torch 2"):
        ftkit.Manager(alone=True)


@pytest.mark.slow
def test_a_renamed_method_of_the_trainer_is_named(monkeypatch):
    from ftkit.transformers import FtkitCallback

    monkeypatch.delattr("transformers.Trainer._track_num_input_tokens")
    with pytest.raises(ConfigError, match=r"Trainer\._track_num_input_tokens, .*tested with transformers"):
        FtkitCallback()


@pytest.mark.slow
def test_a_renamed_attribute_that_ftkit_only_assigns_is_named(monkeypatch):
    from ftkit.lightning import FtkitStrategy, _strategy_of

    read = linecache.getlines
    monkeypatch.setattr(
        linecache, "getlines", lambda *file: [x.replace("._restart_stage", "._stage") for x in read(*file)]
    )
    _strategy_of.cache_clear()
    with pytest.raises(ConfigError, match=r"_FitLoop\._restart_stage, .*tested with lightning"):
        FtkitStrategy()
