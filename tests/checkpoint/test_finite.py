"""A checkpoint records whether training has produced NaN or infinite values, and tolerates harmless ones."""

import math

import pytest
import torch

from ftkit.checkpoint.finite import FINITE, INFINITE, NAN, worst_value
from ftkit.cli.main import main
from tests.checkpoint.helpers import resume, save


@pytest.mark.parametrize("name", ["float16", "bfloat16", "float32", "float64", "complex64", "complex128"])
def test_the_scan_finds_nan_and_infinity_of_either_sign_and_accepts_the_largest_numbers(name):
    dtype = getattr(torch, name)
    cases = {torch.finfo(dtype).max: FINITE, 0.0: FINITE, math.inf: INFINITE, math.nan: NAN}
    for value, expected in cases.items():
        for others in (1.0, -1.0):
            for signed in (value, -value):
                tensor = torch.tensor([others, signed, others], dtype=dtype)
                assert worst_value(memoryview(tensor.view(torch.uint8).numpy()), name) == expected


def saved(store, step, **values):
    """Save a state with one unusual value in each named tensor, and return the tensors that are reported."""
    tensors = {name: torch.full((600,), float(step)) for name in ("weight", "buffer", "moment", "best")}
    for name, value in values.items():
        tensors[name][-1] = value
    model = {"0.weight": tensors["weight"], "0.buffer": tensors["buffer"]}
    optimizer = {"state": {0: tensors["moment"]}, "param_groups": []}
    state = {"model": model, "optimizer": optimizer, "best": tensors["best"], "loss": math.inf}
    return save(store, state, step, writers=2, learned=[tensors["weight"], tensors["moment"]]).non_finite


@pytest.mark.parametrize(
    ("first", "later", "expected"),
    [
        ({}, {"weight": math.nan}, ("model/0.weight",)),
        ({}, {"weight": -math.inf}, ("model/0.weight",)),
        ({}, {"moment": math.inf}, ("optimizer/state/0",)),
        ({}, {"buffer": math.nan}, ("model/0.buffer",)),
        ({"weight": -math.inf}, {"weight": math.nan}, ("model/0.weight",)),
        ({"weight": -math.inf}, {"weight": -math.inf}, ()),
        ({"buffer": math.nan}, {"buffer": math.nan}, ()),
        ({}, {"buffer": -math.inf, "best": math.nan}, ()),
    ],
)
def test_only_values_that_training_has_spoiled_make_a_checkpoint_non_finite(store, first, later, expected):
    assert saved(store, 1, **first) == ()
    assert saved(store, 2, **later) == saved(store, 3, **later) == expected


def test_a_directory_without_a_finite_checkpoint_is_pruned_and_resumes_with_a_warning(store, caplog):
    for step in (1, 2, 3):
        assert saved(store, step, weight=math.nan)
        store.prune(2)
    assert [one.step for one in store.checkpoints()] == [3, 2]
    assert resume(store)[0] == 3
    assert "no finite checkpoint is usable" in caplog.text


def test_the_commands_name_a_non_finite_checkpoint_and_export_the_finite_one(store, tmp_path, capsys):
    saved(store, 1)
    saved(store, 2, weight=math.nan)
    for words, code in ((["list"], 0), (["verify"], 1), (["export", str(tmp_path / "out")], 0)):
        assert main(["checkpoint", words[0], str(tmp_path), *words[1:]]) == code
        said = "".join(capsys.readouterr())
        assert "NaN or infinite values in model/0.weight" in said
    assert "at step 1 to" in said


@pytest.mark.parametrize("name", ["running_var", "exp_avg_sq"])
def test_an_infinite_moving_average_is_a_failure_even_in_the_first_checkpoint(store, name):
    spoiled = {name: torch.full((600,), math.inf)}
    state = {"model": {"weight": torch.ones(600), **spoiled}}
    if name == "exp_avg_sq":
        state = {"inner": {"state": {0: spoiled}, "param_groups": []}}
    (found,) = save(store, state, 1).non_finite
    assert found.endswith(name)


def test_the_commands_name_a_checkpoint_that_has_lost_its_manifest(store, tmp_path, capsys):
    saved(store, 1)
    saved(store, 2)
    next(tmp_path.glob("step-000000002-*/manifest.json")).unlink()
    for words, code in ((["list"], 0), (["verify"], 1), (["copy", str(tmp_path / "out")], 0)):
        assert main(["checkpoint", words[0], str(tmp_path), *words[1:]]) == code
        said = "".join(capsys.readouterr())
        assert "manifest.json is missing" in said
    assert "copied the checkpoint of step 1" in said
