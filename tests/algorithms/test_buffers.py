"""Buffers, SyncBatchNorm and weights that a forward pass writes to behave as they do under torch's DDP."""

from __future__ import annotations

import copy
import io
import threading
from contextlib import nullcontext
from functools import partial

import pytest
import torch
from torch import nn

import ftkit
from ftkit.algorithms import buffer_table, buffers
from ftkit.errors import ConfigError, StateDiffers
from ftkit.manager import passes_of, state_of
from ftkit.runtime.state.registry import STRUCTURE
from ftkit.runtime.state.tree import tensors_in

PATIENT = {"lease_ttl": 30}


def data(rank, step, rows=6):
    generator = torch.Generator().manual_seed(100 * step + rank)
    return torch.randn(rows, 4, generator=generator, dtype=torch.double) + 3 * rank


class Centered(nn.Module):
    """Subtracts a moving average of its inputs, which it writes through `.data` from call `start` on."""

    def __init__(self, start=0):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(4, dtype=torch.double))
        self.register_buffer("center", torch.zeros(4, dtype=torch.double))
        self.register_buffer("table", torch.ones(5000))
        self.register_buffer("absent", None)
        self.start = start

    def forward(self, x, call=0):
        loss = ((x - self.center) * self.weight).square().mean()
        if self.training and call >= self.start:
            self.center.data.lerp_(x.mean(0), 0.5)
        return loss


def prepare(manager, model, **options):
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.5)
    manager.register_state({"model": model, "optimizer": optimizer})
    return ftkit.DistributedDataParallel(manager, model, **options), ftkit.Optimizer(manager, optimizer)


def simulate_ddp(model, steps, passes, *, no_sync, broadcasts=True):
    """Apply DDP's documented rule to two copies of a model in one process."""
    models = [copy.deepcopy(model) for _ in range(2)]
    optimizers = [torch.optim.SGD(m.parameters(), 0.01, momentum=0.5) for m in models]
    for call in range(steps * passes):
        if broadcasts and (call % passes == 0 or not no_sync):
            models[1].center.copy_(models[0].center)
        for rank, m in enumerate(models):
            m(data(rank, call), call).backward()
        if call % passes == passes - 1:
            mean = (models[0].weight.grad + models[1].weight.grad) / 2
            for m, optimizer in zip(models, optimizers, strict=True):
                m.weight.grad = mean.clone()
                optimizer.step()
                optimizer.zero_grad()
    return [m.state_dict() for m in models]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start", "passes", "no_sync", "broadcasts"),
    [(0, 2, False, True), (0, 2, True, True), (3, 1, False, True), (0, 1, False, False)],
    ids=["two passes", "no_sync", "starts late", "no broadcast"],
)
def test_buffers_follow_ddp_also_when_steps_are_repeated(replicas, start, passes, no_sync, broadcasts):
    def train(manager, rank):
        ddp, optimizer = prepare(manager, Centered(start), broadcast_buffers=broadcasts)
        failing = {0, 4}
        while manager.current_step() < 6:
            step = optimizer.zero_grad()
            for call in range(step * passes, (step + 1) * passes):
                with ddp.no_sync() if no_sync and call % passes == 0 else nullcontext():
                    ddp(data(rank, call), call).backward()
            if step in failing and rank == 1:
                failing.remove(step)
                manager.report_error(RuntimeError("the step fails"))
            optimizer.step()
            if rank == 0:  # one replica may evaluate alone
                with torch.no_grad():
                    ddp.eval()(data(0, 0))
                ddp.train()
        return ddp.module.state_dict()

    wanted = simulate_ddp(Centered(start), 6, passes, no_sync=no_sync, broadcasts=broadcasts)
    torch.testing.assert_close(replicas(2, train, **PATIENT), [wanted[0], wanted[0 if broadcasts else 1]])


def test_constant_buffers_cost_no_message_and_are_not_read(replicas, monkeypatch):
    def train(manager, rank):
        ddp, optimizer = prepare(manager, Centered(start=99))
        engine, counts = manager._engine, []
        for step in range(5):
            optimizer.zero_grad()
            rounds, read = engine.connections.votes._number, len(summed)
            ddp(data(rank, step)).backward()
            optimizer.step()
            ballots = engine.connections.votes._number - rounds
            counts.append((engine.step.collectives.num_begun, ballots, len(summed) - read))
        return counts

    summed, checksums = [], buffer_table.checksums
    monkeypatch.setattr(buffer_table, "checksums", lambda *given: summed.append(1) or checksums(*given))
    for counts in replicas(2, train, **PATIENT):
        assert counts[0][2] > 0
        assert counts[2:] == [(1, 1, 0)] * 3


def test_a_cache_whose_shape_differs_between_replicas_stays_local(replicas, caplog):
    class Caching(Centered):
        def forward(self, x):
            self.absent = torch.arange(len(x))
            return super().forward(x)

    def train(manager, rank):
        ddp, optimizer = prepare(manager, Caching())
        for step in range(4):
            optimizer.zero_grad()
            ddp(data(rank, step, rows=3 + rank * step)).backward()
            optimizer.step()
            assert optimizer.committed
        return ddp.module

    first, second = replicas(2, train, **PATIENT)
    assert (len(first.absent), len(second.absent)) == (3, 6)
    assert torch.equal(first.center, second.center)
    assert "not broadcast: absent" in caplog.text


def test_ignored_parameters_and_buffers_stay_local(replicas):
    def train(manager, rank):
        model = nn.Sequential(nn.Linear(4, 4).double(), Centered())
        model[1].weight.data.fill_(rank + 1)
        model._ddp_params_and_buffers_to_ignore = ["1.weight", "1.center"]
        ddp, optimizer = prepare(manager, model)
        optimizer.zero_grad()
        assert model[1].weight.eq(rank + 1).all()
        ddp(data(rank, 0)).backward()
        optimizer.step()
        assert optimizer.committed
        return model

    first, second = replicas(2, train, **PATIENT)
    assert torch.equal(first[0].weight, second[0].weight)
    assert not torch.equal(first[1].weight.grad, second[1].weight.grad)
    assert not torch.equal(first[1].center, second[1].center)


@pytest.mark.parametrize("momentum", [0.1, None])
def test_sync_batchnorm_equals_batchnorm_on_the_concatenated_batch(replicas, momentum):
    plain = nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3, momentum=momentum), nn.Tanh()).double()
    rows = (1, 5)

    def train(manager, rank):
        ddp, optimizer = prepare(manager, nn.SyncBatchNorm.convert_sync_batchnorm(copy.deepcopy(plain)))
        fails = rank == 1
        while manager.current_step() < 3:
            step = optimizer.zero_grad()
            manager.set_weight(rows[rank])
            loss = (ddp(data(rank, step, rows[rank])) - 1).square().mean()
            if fails and step == 1:
                fails = False
                manager.report_error(RuntimeError("the step fails between forward and backward"))
            loss.backward()
            optimizer.step()
        file = io.BytesIO()
        torch.save(ddp.module[1], file)
        assert b"ftkit" not in file.getvalue()
        copied = copy.deepcopy(ddp.module)
        assert copied[1].forward.args[0] is copied[1]
        return ddp.module.state_dict()

    found = replicas(2, train, **PATIENT)
    optimizer = torch.optim.SGD(plain.parameters(), 0.01, momentum=0.5)
    for step in range(3):
        optimizer.zero_grad()
        (plain(torch.cat([data(r, step, rows[r]) for r in range(2)])) - 1).square().mean().backward()
        optimizer.step()
    torch.testing.assert_close(found, [plain.state_dict()] * 2)


def test_sync_batchnorm_pairs_the_last_micro_batches_of_replicas_that_have_different_numbers(replicas):
    def train(manager, rank):
        model = nn.SyncBatchNorm(4).double()
        ddp, optimizer = prepare(manager, model)
        optimizer.zero_grad()
        for left in reversed(range(1 + 2 * rank)):
            passes_of(manager).begin_batch(is_last=not left, stands_in=False)
            y = ddp(data(rank, left).requires_grad_())
            y.pow(3).mean().backward()
        optimizer.step()
        assert optimizer.committed
        return y.detach()

    wanted = nn.BatchNorm1d(4).double()(torch.cat([data(0, 0), data(1, 0)]))
    torch.testing.assert_close(torch.cat(replicas(2, train, **PATIENT)), wanted)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # torch.compile warns about this at a graph break
def test_a_compiled_replica_keeps_the_same_buffers_as_an_eager_one(replicas):
    def train(manager, rank):
        model = nn.Sequential(nn.Linear(4, 4), nn.SyncBatchNorm(4), nn.BatchNorm1d(4), Centered()).double()
        ddp, optimizer = prepare(manager, model)
        called = torch.compile(ddp, backend="eager") if rank else ddp
        for step in range(4):
            optimizer.zero_grad()
            called(data(rank, step)).backward()
            optimizer.step()
            assert optimizer.committed
        return model.state_dict()

    torch.testing.assert_close(*replicas(2, train, collective_timeout=90, **PATIENT), rtol=0, atol=0)


class Reviving(nn.Module):
    """Writes a sample into its own weight through `.data` in some steps."""

    def __init__(self):
        super().__init__()
        self.codes, self.out = nn.Parameter(torch.ones(4, dtype=torch.double)), nn.Linear(4, 1).double()

    def forward(self, x, writes):
        if writes:
            self.codes.data.copy_(x[0])
        return self.out(x * self.codes).tanh().square().mean()


@pytest.mark.parametrize(
    ("steps", "num_heals"), [({0}, 0), ({3, 5, 7, 9}, 1)], ids=["at the start", "now and then"]
)
def test_a_module_that_writes_its_weights_trains_to_the_end(replicas, caplog, steps, num_heals):
    def train(manager, rank):
        ddp, optimizer = prepare(manager, Reviving())
        while manager.current_step() < 11:
            step = optimizer.zero_grad()
            ddp(data(rank, step), step in steps).backward()
            optimizer.step()
        return ddp.module

    first, second = replicas(2, train, digest_every=2, **PATIENT)
    assert torch.equal(first.out.weight, second.out.weight)
    assert not torch.equal(first.codes, second.codes)
    assert caplog.text.count("tensors that differ: codes") == 2 * num_heals


@pytest.mark.parametrize(
    ("start", "is_shared", "digest_every"),
    [(0, False, 1), (3, False, 1), (3, True, 1), (3, False, 50)],
    ids=["from the start", "after a warm-up", "same update on all replicas", "rare comparisons"],
)
def test_a_joiner_notices_that_forward_writes_a_large_frozen_weight(replicas, start, is_shared, digest_every):
    """A replica that trains alone does not notice a late write, so it cannot tell the joiner about it."""
    has_trained = threading.Event()

    class Codebook(Reviving):
        def __init__(self):
            super().__init__()
            self.book = nn.Parameter(torch.ones(8192, 4, dtype=torch.double), requires_grad=False)

        def forward(self, x, writes):
            if writes:
                self.book.data[4096] += 1 if is_shared else x[0]
            return super().forward(x, False)

    def train(manager, rank):
        ddp, optimizer = prepare(manager, Codebook())
        assert rank == 0 or has_trained.wait(60)
        together = []
        while len(together) < 3:
            step = optimizer.zero_grad()
            ddp(data(rank, step), step >= start).backward()
            optimizer.step()
            if step > 3:
                has_trained.set()
            if manager.is_participating() and len(manager.members()) == 2:
                together.append(optimizer.committed)
        return together

    assert replicas(2, train, min_replicas=1, digest_every=digest_every, **PATIENT) == [[True] * 3] * 2


def test_a_module_that_replaces_a_parameter_in_forward_trains_to_the_end(replicas):
    class Replacing(Reviving):
        def forward(self, x):
            self.codes = nn.Parameter(self.codes.detach().lerp(x[0], 0.5), requires_grad=False)
            return super().forward(x, False)

    def train(manager, rank):
        model = Replacing()
        optimizer = torch.optim.SGD(model.out.parameters(), 0.01)
        manager.register_state({"model": model})
        ddp, optimizer = ftkit.DistributedDataParallel(manager, model), ftkit.Optimizer(manager, optimizer)
        for step in range(7):
            optimizer.zero_grad()
            ddp(data(rank, step)).backward()
            optimizer.step()
            assert optimizer.committed
        return model

    first, second = replicas(2, train, digest_every=3, **PATIENT)
    assert torch.equal(first.out.weight, second.out.weight)
    assert not torch.equal(first.codes, second.codes)


@pytest.mark.parametrize("kind", [torch.optim.SparseAdam, partial(torch.optim.SGD, momentum=0.9)])
def test_sparse_optimizers_train_as_in_one_process_also_after_a_heal(replicas, kind):
    plain = nn.Embedding(9, 2, sparse=True).double()

    def loss(model, rank, step):
        return model(torch.tensor([rank + step, 8])).square().sum()

    def train(manager, rank):
        model = copy.deepcopy(plain)
        inner = kind(model.parameters(), 0.1)
        manager.register_state({"model": model, "optimizer": inner})
        ddp, optimizer = ftkit.DistributedDataParallel(manager, model), ftkit.Optimizer(manager, inner)
        diverges = rank == 1
        while manager.current_step() < 5:
            step = optimizer.zero_grad()
            if diverges and step == 2:
                diverges = False
                model.weight.data += 1
            loss(ddp, rank, step).backward()
            optimizer.step()
        return model.weight

    found = replicas(2, train, digest_every=1, **PATIENT)
    optimizer = kind(plain.parameters(), 0.1)
    for step in range(5):
        optimizer.zero_grad()
        ((loss(plain, 0, step) + loss(plain, 1, step)) / 2).backward()
        optimizer.step()
    torch.testing.assert_close(found, [plain.weight] * 2)


def test_a_weight_that_changes_outside_forward_is_reported_by_name(replicas):
    def train(manager, rank):
        ddp, optimizer = prepare(manager, Reviving())
        expelled = pytest.raises(StateDiffers, match=r"Tensors that differ: out\.bias\.")
        with expelled if rank else nullcontext():
            while manager.current_step() < 8:
                step = optimizer.zero_grad()
                ddp.module.out.bias.data += rank
                ddp(data(rank, step), False).backward()
                optimizer.step()

    replicas(2, train, digest_every=2, min_replicas=1, expected_replicas=2, join_timeout=60, **PATIENT)


class Counting(nn.Module):
    """Counts its tokens for a bias that balances the load, as a mixture of experts does."""

    def __init__(self):
        super().__init__()
        self.norm, self.weight = nn.BatchNorm1d(4).double(), nn.Parameter(torch.ones(4, dtype=torch.double))
        self.register_buffer("tokens", torch.zeros(2000))
        self.register_buffer("last", torch.zeros(4, dtype=torch.double), persistent=False)

    def forward(self, x):
        loss = (self.norm(x) * self.weight - self.last).square().mean()
        if self.training:
            self.tokens[-1] += len(x)
            self.last = x[0]
        return loss


@pytest.mark.parametrize("place", ["pre_hook", "post_hook", "after the step"])
@pytest.mark.parametrize("through_data", [False, True])
def test_a_replica_keeps_its_own_buffers_until_its_next_forward_pass(replicas, place, through_data):
    """The script reads and resets its count. An evaluation has that reset, and the first one's `last`."""

    def train(manager, rank):
        model, counts, means, losses = Counting(), [], [], []
        ddp, optimizer = prepare(manager, model)

        def read(*_):
            counts.append(model.tokens[-1].item())
            assert torch.equal(model.last, data(rank, step)[0])
            (model.tokens.data if through_data else model.tokens).zero_()

        optimizer.register_step_post_hook(lambda *_: means.append(model.norm.running_mean.clone()))
        if place != "after the step":
            getattr(optimizer, f"register_step_{place}")(read)
        fails = rank == 1
        while (step := manager.current_step()) < 5:
            optimizer.zero_grad()
            ddp(data(rank, step)[: 3 + rank]).backward()
            if fails and step == 3:
                fails = False
                manager.report_error(RuntimeError("the step fails"))
            optimizer.step()
            if optimizer.committed:
                if place == "after the step":
                    read()
                means.append(model.norm.running_mean.clone())
                with torch.no_grad():
                    losses.append(ddp.eval()(data(0, 0)).item())
                assert not model.tokens.any()
                ddp.train()
        return counts, means, losses

    first, second = replicas(2, train, **PATIENT)
    assert (first[0], second[0]) == ([3] * 5, [4] * 5)
    assert [*map(torch.equal, first[1], second[1])] == [False, True] * 5
    assert first[2] == second[2]


def test_every_replica_saves_the_first_ones_buffers(replicas):
    def train(manager, rank):
        model, in_update = Counting(), []
        ddp, optimizer = prepare(manager, model)
        optimizer.register_step_pre_hook(lambda *_: in_update.append(model.state_dict()["tokens"][-1].item()))
        for step in range(3):
            optimizer.zero_grad()
            ddp(data(rank, step, rows=3 + rank)).backward()
            optimizer.step()
        saved = state_of(manager).save()  # A heal or a checkpoint does not disturb the script.
        assert saved["user"]["model"]["tokens"][-1] == 9
        assert [tensor.tolist() for tensor in tensors_in(saved[STRUCTURE])] == [data(0, 2, 3)[0].tolist()]
        file = io.BytesIO()
        torch.save([*model._state_dict_pre_hooks.values()], file)
        assert b"ftkit" not in file.getvalue()
        return in_update, model.tokens[-1].item(), model.state_dict()["tokens"][-1].item()

    assert replicas(2, train, **PATIENT) == [([3, 6, 9], 9, 9), ([4, 7, 10], 10, 9)]


@pytest.mark.parametrize("size", [4, 5000])
def test_a_late_change_of_a_buffer_is_undone_or_restarts_the_replica(size):
    model, fails = nn.Linear(1, 1), True
    model.register_buffer("count", torch.zeros(size))
    outcome = pytest.raises(ftkit.FtkitError, match=r"restart.*count") if size == 5000 else nullcontext()
    with outcome, ftkit.Manager(alone=True) as manager:
        ddp, optimizer = prepare(manager, model)
        for step in manager.steps(4):
            ddp(torch.ones(1)).backward()
            if step == 3:
                model.count += 1
                if fails:
                    fails = False
                    manager.report_error(RuntimeError("the step fails"))
            optimizer.step()
    assert model.count[0] == 1


@pytest.mark.parametrize("differs", [False, True])
def test_a_write_that_only_the_periodic_check_finds_is_refused_if_it_differs(replicas, monkeypatch, differs):
    monkeypatch.setattr(buffers, "REVIEW_EVERY", 4)

    def train(manager, rank):
        ddp, optimizer = prepare(manager, Centered())
        for step in manager.steps(5):
            ddp(data(rank, step)).backward()
            ddp.module.table.data[-1] += (step == 3) * (1 + rank * differs)
            optimizer.step()

    with pytest.raises(ConfigError, match="between the replicas: table") if differs else nullcontext():
        replicas(2, train, **PATIENT)
