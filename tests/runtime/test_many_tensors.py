"""The work for a model grows no faster than its number of tensors. These tests count calls, and not time."""

import copy
import sys

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

import ftkit
from ftkit.checkpoint.share import Share
from ftkit.checkpoint.store import CheckpointStore, checkpoint_name
from ftkit.runtime.state.digest import checksum, checksums
from ftkit.runtime.state.optimizer_state import load_optimizer_state
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.state.stacks import Stacks
from transport.state.encoded import decode, encode


def calls(action):
    """Return how many Python functions the action calls or resumes on this thread."""
    events = []
    before = sys.getprofile()
    sys.setprofile(lambda frame, event, _: events.append(event))
    try:
        action()
    finally:
        sys.setprofile(before)
    return events.count("call")


def train(model, optimizer):
    optimizer.zero_grad()
    model(torch.ones(2)).sum().backward()
    optimizer.step()


def trained(count):
    model = nn.Sequential(*(nn.Linear(2, 2, bias=False) for _ in range(count)))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    train(model, optimizer)
    return model, optimizer


def registered(count):
    registry = StateRegistry()
    registry.add_objects(dict(zip(("model", "optimizer"), trained(count), strict=True)))
    registry.declare_objects()
    return registry


def step(count, _):
    """Return the calls that ftkit adds to a step with two buckets."""
    model, optimizer = trained(count)
    plain = calls(lambda: train(model, optimizer))
    with ftkit.Manager(alone=True, handle_sigterm=False, state={"model": model}) as manager:
        model = ftkit.DistributedDataParallel(manager, model, bucket_cap_mb=12 * count / 2**20)
        optimizer = ftkit.Optimizer(manager, optimizer)
        return min(calls(lambda: train(model, optimizer)) for _ in range(5)) - plain


def checkpoint(count, folder):
    registry, store = registered(count), CheckpointStore(folder / str(count))
    name = checkpoint_name(1, "a")

    def save():
        share = Share(registry.save())
        share.stage()
        store.commit(name, [store.write(name, share)])

    return calls(save)


def heal(count, _):
    source, joiner = registered(count), registered(count)
    return calls(lambda: joiner.load(decode(encode(source.save()).tobytes(), joiner.save())))


@pytest.mark.slow
@pytest.mark.parametrize(("work", "limit"), [(step, 3), (checkpoint, 300), (heal, 800)])
def test_each_further_parameter_costs_the_same_few_calls(work, limit, tmp_path):
    """A mixture of experts has thousands of parameters, and AdamW adds three tensors to each."""
    _, small, medium, large = (work(count, tmp_path) for count in (4, 20, 120, 420))  # The first one imports.
    each = (large - medium) / 300
    assert each <= 1.1 * (medium - small) / 100 + 1
    assert each <= limit


def operators(action):
    """Return how many of torch's operators the action runs. Most would launch a kernel on a GPU."""
    seen = []

    class Counter(TorchDispatchMode):
        def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
            seen.append(operator)
            return operator(*args, **(kwargs or {}))

    with Counter():
        action()
    return len(seen)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("counter", "is_frozen", "limit"),
    [(calls, False, 1), (calls, True, 0), (operators, False, 0), (operators, True, 0)],
)
def test_a_usual_step_adds_only_one_hook_per_small_trained_tensor(counter, is_frozen, limit, tmp_path):
    """The buffer and the checkpoints turn on the checks that look at all modules and all weights."""

    def added(count):
        model, optimizer = trained(count)
        model.register_buffer("constant", torch.ones(2))
        model[2:].requires_grad_(not is_frozen)
        plain = min(counter(lambda: train(model, optimizer)) for _ in range(2))
        with ftkit.Manager(alone=True, handle_sigterm=False, checkpoint_dir=tmp_path / str(count)) as manager:
            prepared = ftkit.prepare(manager, model, optimizer)
            return min(counter(lambda: train(*prepared)) for _ in range(7)) - plain

    assert (added(210) - added(10)) / 200 < limit + 0.5  # A report to the keeper may add a few calls.


def test_stacks_have_a_bounded_size_and_ignore_autocast():
    """One stack of all experts would be a copy of the model. A forward pass may sum its weights."""
    tensors = [torch.full((16000,), number, dtype=torch.float16) for number in range(200)]
    with torch.autocast("cpu", torch.bfloat16):
        stacks = [rows for _, rows in Stacks(tensors)]
    assert max(rows.nbytes for rows in stacks) <= 4 << 20
    assert torch.cat(stacks).equal(torch.stack(tensors))


def test_loading_an_optimizer_does_not_search_all_parameters_for_each_tensor():
    """The search is in torch, and takes most of the time of a load with thousands of parameters."""
    compared = []

    class Id(int):
        __hash__ = int.__hash__

        def __eq__(self, other):
            compared.append(other)
            return int(self) == int(other)

    source, optimizer = trained(100)[1], trained(100)[1]
    state = copy.deepcopy(source.state_dict())
    state["param_groups"][0]["params"] = [Id(number) for number in range(100)]
    load_optimizer_state(optimizer, state)
    assert len(compared) < 20 * 100
    torch.testing.assert_close(optimizer.state_dict()["state"], source.state_dict()["state"], rtol=0, atol=0)


def test_tensors_that_are_summed_together_get_the_checksums_that_they_have_alone():
    tensors = [
        torch.rand(shape).mul(9).to(dtype)
        for shape in [(), (0,), (3,), (4, 4), (4, 4), (200, 100)]
        for dtype in (torch.float32, torch.bfloat16, torch.int64, torch.bool, torch.complex64)
    ]
    image = torch.rand(2, 4, 2, 2).to(memory_format=torch.channels_last)
    tensors += [image, image, torch.rand(4, 4).t(), torch.eye(4).to_sparse(), nn.Parameter(torch.rand(4, 4))]
    assert checksums(tensors) == [checksum([tensor]) for tensor in tensors]
