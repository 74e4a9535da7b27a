"""The port check gives a script and its loader's wrapper the same numbers, however ftkit reads the data."""

import sys

import torch

from ftkit.portcheck.recorder import UpdateRecorder
from ftkit.portcheck.records import RunPlan


class Noisy:
    def __init__(self, recorder):
        self.recorder = recorder

    def __iter__(self):
        for batch in torch.arange(8).split(2):
            self.recorder._on_batch(batch, True)  # as the hook in torch's loader does
            yield torch.rand(()).item()


def draws(log, *, reads_ahead):
    """Return the wrapper's random number and the script's for each step."""
    recorder = UpdateRecorder(RunPlan(limit=9, groups=1, ranks=1), 0, log)
    batches = iter([*Noisy(recorder)] if reads_ahead else Noisy(recorder))
    found = []
    for step in range(4):
        recorder.begin(step)
        found += [next(batches), torch.rand(()).item()]
    return found


def test_reading_ahead_changes_neither_the_wrappers_numbers_nor_the_scripts(tmp_path):
    usual = draws(tmp_path / "log", reads_ahead=False)
    assert draws(tmp_path / "log", reads_ahead=True) == usual
    assert len(set(usual)) == 8
    assert sys.getprofile() is None


def test_a_script_draws_the_same_noise_if_its_loader_has_private_generators(tmp_path):
    """ftkit reads an endless sampler in this way, and a diffusion model draws noise for each micro-batch."""
    recorder = UpdateRecorder(RunPlan(limit=9, groups=1, ranks=1), 0, tmp_path / "log")
    usual = [torch.rand(()).item() for _ in Noisy(recorder)]
    batches = iter(Noisy(recorder))

    def draw(loader):
        with torch.random.fork_rng([]):
            return next(loader)

    for noise in usual:
        before = recorder.num_indexed
        recorder.note_prepared(batches, draw(batches), before)
        assert torch.rand(()).item() == noise
