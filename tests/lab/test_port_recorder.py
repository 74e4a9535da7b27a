"""The recorder of `ftkit check-port` finds the batch among a layer's inputs, and follows the seeds."""

import subprocess
import sys

import pytest
import torch

from ftkit.portcheck.recorder import UpdateRecorder
from ftkit.portcheck.records import RunKind, RunPlan


def test_the_tokens_stand_for_the_batch_even_if_the_model_embeds_their_positions_first(tmp_path, monkeypatch):
    """All batches would otherwise look equal, and wrong data would get the advice for another mistake."""
    monkeypatch.setattr(torch, "use_deterministic_algorithms", lambda *_, **__: None)

    def first(*inputs):
        recorder = UpdateRecorder(RunPlan(kind=RunKind.ABSENCE, limit=9), 0, tmp_path / "log")
        for one in inputs:
            recorder._before_forward(torch.nn.Embedding(9, 2), (one,))
        return recorder.update.batch[0]

    positions, tokens = torch.arange(3), torch.tensor([[4, 1, 7]])
    assert first(positions, tokens) == first(tokens, positions) == first(tokens) != first(positions)


SETUP = """
import pathlib, numpy as np, torch
from ftkit.portcheck.recorder import UpdateRecorder
from ftkit.portcheck.records import RunKind, RunPlan
from ftkit.runtime.state.generators import find_generators

weight = torch.nn.Parameter(torch.ones(1))
"""
REPLAY = """
UpdateRecorder(RunPlan(kind=RunKind.REFERENCE, limit=9, seeds={0: {0: 7}}), 0, pathlib.Path("log")).install()
torch.optim.SGD([weight], 0.1)
np.random.seed(3)
assert np.random.random() == np.random.RandomState(7).random()
"""
BORROW = """
UpdateRecorder(RunPlan(kind=RunKind.ABSENCE, limit=9), 0, pathlib.Path("log")).install()
optimizer, drawn = torch.optim.SGD([weight], 0.1), set()
generator = find_generators({}, lambda: None)["numpy"]
for replica in range(2):
    np.random.seed(replica)
    own = generator.get()
    generator.seed(0)
    generator.set(own)
    optimizer.step()
    drawn.add(np.random.random())
assert len(drawn) == 2
"""


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
@pytest.mark.parametrize("script", [REPLAY, BORROW], ids=["replay", "borrow"])
def test_ftkits_own_seeds_do_not_count_as_the_scripts(script, tmp_path):
    """The reference would recurse forever, and replicas with different seeds would get equal batches."""
    (tmp_path / "script.py").write_text(SETUP + script)
    subprocess.run([sys.executable, "script.py"], cwd=tmp_path, check=True)


AVERAGES = """
import torch
from ftkit.portcheck.state import Averages

weight, averages = torch.ones(2, 3), Averages()
moved, copied, constant = torch.zeros(3, 2, 3).unbind()
moved, copied, constant = moved.clone(), copied.clone(), constant.clone()
TABLE = {torch.add: "function", torch.Tensor.add: "method"}

class Tabled(torch.Tensor):
    @classmethod
    def __torch_function__(cls, function, types, args=(), kwargs=None):
        assert function is torch.add or function is torch.Tensor.add
        return TABLE[function]

averages.watch([weight])
tabled = weight.as_subclass(Tabled)
assert (torch.add(tabled, 1), weight + tabled) == ("function", "method")
assert not torch.overrides.has_torch_function((weight,))
moved.lerp_(weight, 0.5)
copied.copy_(0.75 * copied + 0.25 * weight)
constant.copy_(weight)
assert sorted(one.mean().item() for one in averages.tensors()) == [0.25, 0.5]

@torch.jit._script.script  # torch 2.16 has removed the public name.
def double(x):
    return torch.add(x, x)

assert torch.equal(double(weight), 2 * weight)
"""


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
def test_the_search_for_moving_averages_does_not_change_torchs_dispatch(tmp_path):
    """A script's branch for tensor subclasses may be broken, because no real run enters it."""
    (tmp_path / "script.py").write_text(AVERAGES)
    subprocess.run([sys.executable, "script.py"], cwd=tmp_path, check=True)
