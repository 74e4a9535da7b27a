"""The recorder of `ftkit check-port` finds the batch among the inputs of a model's layers."""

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
