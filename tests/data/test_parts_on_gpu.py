"""Several parts run in CUDA graphs, and each GPU of a model gets the seed of its batch."""

import os

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import ftkit
from tests.support.planned import ROWS, loss_of, network, plain_torch, train

pytestmark = [pytest.mark.gpu, pytest.mark.slow, pytest.mark.filterwarnings("default")]


def test_a_second_part_does_not_overwrite_the_gradients_in_a_cuda_graph():
    from torch._inductor import config

    net = network().cuda()
    in_warm_up = {"triton.force_cudagraphs_warmup": "EMULATED_NETWORK" in os.environ}  # It replays no graph.
    with config.patch(in_warm_up), ftkit.Manager(planned_world_size=2, alone=True) as manager:
        compiled = torch.compile(net, backend="cudagraphs")
        train(
            manager,
            compiled,
            DataLoader(ROWS, 4),
            body=lambda model, _, x: loss_of(model, x.cuda()).backward(),
        )
    expected = plain_torch(network(), [[*draw.split(4)] for draw in ROWS.split(8)])
    torch.testing.assert_close(net.state_dict(), expected, check_device=False)


def test_each_gpu_of_a_model_gets_a_seed_for_each_batch():
    if torch.cuda.device_count() < 2:
        pytest.skip("needs two GPUs")
    net = nn.ModuleList(nn.Linear(3, 1, device=f"cuda:{gpu}") for gpu in (1, 0))
    with ftkit.Manager(ftkit.ProcessGroupGloo(), planned_world_size=3, alone=True) as manager:
        _, loader = ftkit.prepare(manager, net, DataLoader(ROWS, 4))
        generators = torch.cuda.default_generators[:2]
        seeds = [one.initial_seed() for _ in ftkit.parts(next(iter(loader))) for one in generators]
    assert len(set(seeds)) == 6
