"""A job with one copy of the model has no buckets, and never waits for its GPU."""

import logging
import math
from contextlib import contextmanager

import pytest
import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.utils.data import DataLoader

import ftkit
from tests.emulator.control import host_syncs
from tests.support.compiling import IS_EMULATED

WIDTH = 256


def build(device):
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(16))).to(device)


@contextmanager
def training(net, plan=1, **options):
    """Yield a function that trains one step, with a factor for its loss."""
    x = torch.ones(1, WIDTH, device=net[0].weight.device)
    with ftkit.Manager(alone=True, planned_world_size=plan, handle_sigterm=False) as manager:
        inner = torch.optim.SGD(net.parameters(), 0.0)
        model, optimizer, loader = ftkit.prepare(manager, net, inner, DataLoader(range(99)), **options)
        items = iter(loader)

        def step(factor=1.0):
            item = next(items)
            optimizer.zero_grad()
            for _ in ftkit.parts(item):
                (model(x).sum() * factor).backward()
            optimizer.step()

        step.model = model
        yield step


def test_the_gradients_stay_where_autograd_has_put_them():
    net, addresses = build("cpu"), {}
    for weight in net.parameters():
        weight.register_post_accumulate_grad_hook(lambda one: addresses.update({one: one.grad.data_ptr()}))
    with training(net) as step:
        step()
    assert addresses == {weight: weight.grad.data_ptr() for weight in net.parameters()}


def test_a_compressing_hook_rounds_the_gradients_as_under_ddp():
    net, plain = build("cpu"), build("cpu")
    plain(torch.ones(1, WIDTH)).sum().backward()
    with training(net) as step:
        step.model.register_comm_hook(None, bf16_compress_hook)
        step()
    for ours, theirs in zip(net.parameters(), plain.parameters(), strict=True):
        assert ours.grad.equal(theirs.grad.bfloat16().float())


@pytest.mark.gpu
@pytest.mark.slow
def test_a_step_needs_no_more_memory_than_plain_torch():
    def peak(step):
        step()
        torch.cuda.reset_peak_memory_stats()
        step()
        return torch.cuda.max_memory_allocated()

    net = build("cuda")
    plain = peak(lambda: (net.zero_grad(), net(torch.ones(1, WIDTH, device="cuda")).sum().backward()))
    with training(net) as step:
        ours = peak(step)
    print(f"peak bytes: {ours} with ftkit, {plain} with plain torch")
    assert ours - plain < net[0].weight.nbytes


@contextmanager
def lagging_gpu():
    """Keep the GPU behind the CPU during the block, and fail if the CPU waits for it."""
    if IS_EMULATED:
        before = host_syncs()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(torch.cuda.Event, "query", lambda _: False)
            yield
        assert host_syncs() == before
    else:
        torch.cuda._sleep(6 * 10**9)
        slept = torch.cuda.current_stream().record_event()
        yield
        assert not slept.query()
    torch.cuda.synchronize()


@pytest.mark.gpu
@pytest.mark.slow
@pytest.mark.parametrize(("plan", "options"), [(1, {}), (2, {}), (1, {"find_unused_parameters": True})])
def test_the_cpu_runs_ahead_and_still_names_the_step_of_a_bad_gradient(plan, options, caplog):
    with caplog.at_level(logging.WARNING), training(build("cuda")[:2], plan, **options) as step:
        for _ in range(35):  # The first steps have checks of their own, and load the kernels.
            step()
        with lagging_gpu():
            for factor in (1.0, math.nan, 1.0):
                step(factor)
        assert "not finite" not in caplog.text
        step()
    assert "are not finite in step 37;" in caplog.text
