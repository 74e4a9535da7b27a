"""The recorder of `ftkit check-port` finds the batch among a layer's inputs, and follows the seeds."""

import subprocess
import sys

import pytest
import torch

from ftkit.lab.port.recorder import Recorder
from ftkit.lab.port.records import Kind, Plan


def test_the_tokens_stand_for_the_batch_even_if_the_model_embeds_their_positions_first(tmp_path, monkeypatch):
    """All batches would otherwise look equal, and wrong data would get the advice for another mistake."""
    monkeypatch.setattr(torch, "use_deterministic_algorithms", lambda *_, **__: None)

    def first(*inputs):
        recorder = Recorder(Plan(kind=Kind.ABSENCE, limit=9), 0, tmp_path / "log")
        for one in inputs:
            recorder._before_forward(torch.nn.Embedding(9, 2), (one,))
        return recorder.update.batch[0]

    positions, tokens = torch.arange(3), torch.tensor([[4, 1, 7]])
    assert first(positions, tokens) == first(tokens, positions) == first(tokens) != first(positions)


SETUP = """
import pathlib, numpy as np, torch
from ftkit.lab.port.recorder import Recorder
from ftkit.lab.port.records import Kind, Plan
from ftkit.runtime.state.generators import find_generators

weight = torch.nn.Parameter(torch.ones(1))
"""
REPLAY = """
Recorder(Plan(kind=Kind.REFERENCE, limit=9, seeds={0: {0: 7}}), 0, pathlib.Path("log")).install()
torch.optim.SGD([weight], 0.1)
np.random.seed(3)
assert np.random.random() == np.random.RandomState(7).random()
"""
BORROW = """
Recorder(Plan(kind=Kind.ABSENCE, limit=9), 0, pathlib.Path("log")).install()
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
