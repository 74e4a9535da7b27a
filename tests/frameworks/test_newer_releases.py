"""A release that has renamed a private name is refused at setup, instead of failing later or silently."""

import linecache
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import ftkit
from ftkit.algorithms.torch_inside import shard_groups
from ftkit.errors import ConfigError
from ftkit.process.private_names import NAMES, TESTED, check_once, check_private_names
from tests.support.dedicated_files import DEDICATED
from tests.support.private_uses import FTKIT, INHERITED, USED, private_uses

UNCHECKED = {
    "They are Python's.": "_exit _getframe _popen _py_warnings _start_method _target",
    "They only identify optional features of torch.": "_in_backward_optimizers _init_optim_state",
    "Without it, gRPC only polls more often.": "_common",
    "Only NCCL needs them, so they must not refuse a job with gloo.": (
        "_comm_ptr _end_coalescing _is_initialized _start_coalescing"
    ),
    "Only `batch_rebalance` needs them, which older releases lack.": "_assign _yield_global_batch",
    "Older releases lack them, and ftkit works without them.": (
        "_current_train_step_time _entropy_window_stats _initial_global_step"
    ),
}
"""The private names that the table leaves out, by the reason."""
DATA_LIBRARIES = {"datasets", "litdata", "streaming", "webdataset"}
"""ftkit names no oldest release of these, so a check could refuse one that works."""


def unchecked(project, used):
    """Return the private names in the text `used` that are neither in a project's tables nor excepted."""
    tables = [(name, table) for name, table in NAMES.items() if name.partition(".")[0] == project]
    return {*re.findall(r"\b_[a-zA-Z]\w*", used)} - {*re.findall(r"\w+", f"{tables} {[*UNCHECKED.values()]}")}


@pytest.mark.parametrize(
    "file",
    [
        "../transport/torch_inside.py",
        *sorted(DEDICATED - {"portcheck/torch_inside.py", "checkpoint/s3fs_inside.py"}),
    ],
)
def test_each_private_name_of_torch_that_a_training_uses_is_checked(file):
    """The port check is a tool, whose names must not refuse a training. s3fs is no part of torch."""
    assert not unchecked("torch", " ".join(private_uses((FTKIT / file).read_text(encoding="utf-8"))))


def test_each_private_name_that_an_adapter_uses_is_checked():
    for files in (*USED.values(), INHERITED):
        for file, names in files.items():
            project = file.partition("/")[0]
            assert project in DATA_LIBRARIES or not unchecked(project, names), file
    assert unchecked("torch", "_version _restart_stage") == {"_restart_stage"}


@pytest.mark.extended
@pytest.mark.timeout(300)
def test_the_check_imports_nothing():
    script = (
        "import sys, ftkit.manager; before = {*sys.modules}; ftkit.manager.check_private_names('torch'); "
        "print(*sys.modules.keys() - before)"
    )
    assert not subprocess.check_output([sys.executable, "-c", script], text=True).split()


@pytest.mark.extended
@pytest.mark.parametrize("use", ["ftkit.Manager", "import ftkit.accelerate"])
def test_a_name_that_ftkit_needs_for_its_own_import_is_named(use):
    script = f"import torch, ftkit; del torch._make_per_tensor_quantized_tensor; {use}"
    ran = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)
    assert re.search(r"ConfigError: .*_make_per_tensor_quantized_tensor, .*tested with torch", ran.stderr)


@pytest.mark.slow
def test_a_change_of_fsdp_refuses_only_a_sharded_model(monkeypatch):
    from torch.distributed.fsdp import FSDPModule

    monkeypatch.delattr(FSDPModule, "_get_fsdp_state")
    check_once.cache_clear()
    model = torch.nn.Linear(1, 1)
    assert not shard_groups(model)
    model.__class__ = type("Sharded", (FSDPModule, torch.nn.Linear), {})  # `fully_shard` does the same.
    with pytest.raises(ConfigError, match=r"FSDPModule\._get_fsdp_state, .*tested with torch 2"):
        shard_groups(model)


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
