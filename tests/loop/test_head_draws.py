"""The head of an epoch draws the same numbers after a resume, as a recommender's negative samples need."""

import random

import numpy as np
import pytest
import torch

from tests.data.jobs import Script


@pytest.mark.parametrize("stop", [4, 6, 7])
def test_a_resumed_job_draws_in_each_head_what_an_undisturbed_one_draws(stop, tmp_path):
    def draws(**settings):
        for seed in (random.seed, np.random.seed, torch.manual_seed):
            seed(3)
        found = {}

        def head(_, epoch):
            found[epoch] = random.random(), np.random.rand(), torch.rand(()).item()

        Script(torch.utils.data.DataLoader(range(3)), **settings).run(4, head=head)
        return found

    expected = draws()
    draws(stop=stop, checkpoint_dir=tmp_path)
    assert draws(checkpoint_dir=tmp_path) == {epoch: expected[epoch] for epoch in range((stop - 1) // 3, 4)}
