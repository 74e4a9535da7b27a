"""A loader's workers keep following the rank's seed after a resume."""

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

from tests.data.jobs import Script


class Noise:
    def __len__(self):
        return 4

    def __getitem__(self, index):
        return torch.rand(())


@pytest.mark.parametrize("has_generator", [False, True])
def test_workers_with_different_seeds_draw_different_numbers_after_a_resume(tmp_path, has_generator):
    """Otherwise all ranks would add the same noise, or draw the same negative samples."""

    def run(seed, stop):
        torch.manual_seed(0 if has_generator else seed)
        generator = torch.Generator().manual_seed(seed) if has_generator else None
        sampler = DistributedSampler(Noise(), 1, 0)
        loader = DataLoader(Noise(), sampler=sampler, num_workers=1, generator=generator)
        return Script(loader, stop=stop, checkpoint_dir=tmp_path / str(seed)).run(1)

    resumed = []
    for seed in (1, 2):
        run(seed, stop=2)
        resumed += run(seed, stop=None)
    assert len(set(resumed)) == len(resumed) == 4
