"""With `planned_batch`, the replicas that are present train the model of all planned ones, or get an error.

`tests/generated/planned.py` compares whole jobs through faults, also under the frameworks.
"""

import copy
import io
import random
from contextlib import suppress

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

import ftkit
from ftkit.config import Settings
from ftkit.core.draw import BatchRule
from ftkit.errors import ConfigError, StepFailed
from tests.algorithms.conftest import replicas
from tests.support.planned import (
    ROWS,
    THREE,
    Augmented,
    among,
    assert_equal,
    loss_of,
    network,
    plain_torch,
    train,
)

__all__ = ["replicas"]


@pytest.mark.parametrize(
    ("planned", "present", "size"), [(3, 1, 1), (3, 2, 1), (5, 3, 1), (8, 6, 2), (6, 6, 2)]
)
def test_each_rank_has_its_own_batch_and_the_extra_ones_go_round(planned, present, size):
    draws = [
        [BatchRule(planned).taker_of(draw, slot, present) for slot in range(planned)]
        for draw in range(present)
    ]
    assert all(takers[:present] == [*range(present)] for takers in draws)
    assert {sum(takers.count(rank) for takers in draws) for rank in range(present)} == {planned}
    # FSDP2's ranks must make equally many passes.
    assert all(takers.count(rank) == takers.count(rank - rank % size) for takers in draws for rank in takers)


@pytest.mark.parametrize("present", [1, 2, 3])
@pytest.mark.parametrize(("accumulate", "syncs"), [(1, True), (2, True), (2, False)])
def test_any_number_of_replicas_trains_the_model_of_the_planned_ones(replicas, present, accumulate, syncs):
    start = network(nn.BatchNorm1d(4))

    def run(manager, _):
        loader = DataLoader(ROWS, 4, sampler=DistributedSampler(ROWS, 1, 0, shuffle=False))
        state = train(manager, copy.deepcopy(start), loader, accumulate=accumulate, syncs=syncs)
        return state, manager.batches_committed()

    found = replicas(present, run, **among(present))
    draws = zip(*(ROWS[rank::3].split(4) for rank in range(3)), strict=True)
    expected = plain_torch(start, draws, accumulate)
    for state, num_batches in found:
        assert_equal(state, expected)
        assert num_batches == 3 * 4 // accumulate


class Stream(IterableDataset):
    def __iter__(self):
        return iter(ROWS[:40])


@pytest.mark.parametrize("data", [ROWS[:40], Stream()], ids=["indexed", "stream"])
def test_a_short_last_draw_is_padded(replicas, data):
    [found] = replicas(1, lambda manager, _: train(manager, network(), DataLoader(data, 4)), **THREE)
    batches = [*ROWS[:40].split(4)]
    assert_equal(found, plain_torch(network(), [batches[:3], batches[3:6], batches[6:9], batches[9:] * 3]))


@pytest.mark.parametrize("present", [1, 2])
def test_a_planned_rank_without_a_lane_shares_one_and_adds_nothing_when_all_have_ended(replicas, present):
    lanes, start = [ROWS[:16], ROWS[16:24], ROWS[24:28]], network(nn.BatchNorm1d(4))

    def run(manager, _):
        loader = DataLoader(ftkit.Lanes(lambda lane, _: lanes[lane], 3), 4)
        return train(manager, copy.deepcopy(start), loader)

    found = replicas(present, run, **among(present))
    a, b, c = (lane.split(4) for lane in lanes)
    draws = [[a[0], b[0], c[0]], [a[1], b[1], a[2]], [a[3]]]
    assert_equal(found[0], plain_torch(start, draws))


def test_an_extra_batch_leaves_no_trace_in_the_models_attributes(replicas):
    class Counting(nn.Identity):
        calls = None

        def __init__(self):
            super().__init__()
            self.calls = 0

        def forward(self, x):
            self.calls += 1
            return x

    net = network(Counting())
    replicas(1, lambda manager, _: train(manager, net, DataLoader(ROWS, 4)), **THREE)
    assert net[1].calls == 4


class AugmentedStream(IterableDataset):
    def __iter__(self):
        return map(Augmented().__getitem__, torch.randperm(len(ROWS)))


class Prefetcher:
    """Wraps a loader, as timm's default loader does."""

    def __init__(self, loader):
        self.loader = loader

    def __len__(self):
        return len(self.loader)

    def __iter__(self):
        yield from self.loader


class Crash(Exception):
    pass


@pytest.mark.parametrize(
    "loader",
    [
        lambda: DataLoader(Augmented(), 8, shuffle=True),
        lambda: DataLoader(Augmented(), 8, shuffle=True, num_workers=2),
        lambda: DataLoader(
            Augmented(),
            8,
            True,
            generator=torch.Generator().manual_seed(1),
            num_workers=1,
            persistent_workers=True,
        ),
        lambda: DataLoader(AugmentedStream(), 8, num_workers=1),
        lambda: Prefetcher(DataLoader(Augmented(), 8, shuffle=True, num_workers=1, persistent_workers=True)),
    ],
    ids=["no workers", "workers", "persistent workers", "stream", "wrapped persistent workers"],
)
@pytest.mark.parametrize("stop", [6, 8])
def test_one_group_resumes_exactly_without_parts(loader, stop, tmp_path):
    def run(seed, folder, stop=None):
        net = network(nn.Dropout(0.5))
        for set_seed in (torch.manual_seed, random.seed, np.random.seed):
            set_seed(seed)
        with suppress(Crash), ftkit.Manager(alone=True, planned_batch=True, checkpoint_dir=folder) as manager:
            optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
            model, optimizer, batches = ftkit.prepare(manager, net, optimizer, loader())
            for _ in manager.epochs(3):
                for batch in batches:
                    optimizer.zero_grad()
                    loss_of(model, batch).backward()
                    optimizer.step()
                    if manager.current_step() == stop:
                        assert manager.save_checkpoint()
                        raise Crash
        return net.state_dict()

    expected = run(1, None)
    run(1, tmp_path, stop)
    assert_equal(run(2, tmp_path), expected)  # The checkpoint has the job's seed.
    assert not torch.allclose(run(2, None)["0.weight"], expected["0.weight"])


def test_each_batch_and_each_pass_over_it_draw_other_numbers(replicas):
    def run(manager, _):
        net, drawn = network(), []
        model, optimizer, loader = ftkit.prepare(
            manager, net, torch.optim.SGD(net.parameters()), DataLoader(ROWS, 4)
        )
        for _ in manager.epochs(2):
            for item in loader:
                for batch in (part for _ in range(2) for part in ftkit.parts(item)):
                    drawn += torch.rand(1, dtype=torch.float64).item(), random.random(), np.random.rand()
                    loss_of(model, batch).backward()
                optimizer.step()
        return drawn

    [drawn] = replicas(1, run, **THREE)
    assert len(set(drawn)) == len(drawn) == 2 * 12 * 2 * 3


def test_the_jobs_seed_is_the_scripts_whichever_replica_has_called_seed_first(etcd_url, job, fork_server):
    def run(replica_id, base):
        place = {"etcd": etcd_url, "job": f"{job}-{replica_id}-{base}", "replica_id": replica_id}
        with ftkit.Manager(handle_sigterm=False, **place, **THREE) as manager:
            net = network(nn.Dropout(0.5))
            manager.seed(base)
            return train(manager, net, DataLoader(Augmented(), 4, shuffle=True))

    expected = run("a", 1)
    assert_equal(run("b", 1), expected)
    assert not torch.allclose(run("a", 2)["0.weight"], expected["0.weight"])


def _then(action):
    def body(model, optimizer, batch):
        loss_of(model, batch).backward()
        action(model, optimizer)

    return body


def _reset_first(model, _, batch):
    model.zero_grad()
    loss_of(model, batch).backward()


def _assign(model, _, batch):
    for weight, gradient in zip(
        model.parameters(), torch.autograd.grad(loss_of(model, batch), [*model.parameters()]), strict=True
    ):
        weight.grad = gradient


MISTAKES = {
    "clipping": (_then(lambda model, _: nn.utils.clip_grad_norm_(model.parameters(), 1e9)), "the gradients"),
    "clamping through data": (
        _then(lambda model, _: model.module[0].weight.grad.data.clamp_(0)),
        "the gradients",
    ),
    "a reset before the pass": (_reset_first, "the gradients"),
    "assigned gradients": (_assign, "the gradients"),
    "a constraint": (
        _then(lambda model, _: model.module[0].weight.data.clamp_(0)),
        "no parameter may change",
    ),
    "the update": (_then(lambda _, optimizer: optimizer.step()), "an optimizer's step"),
    "a metric": (_then(lambda _, optimizer: optimizer._manager.average_metrics({"a": 1})), "a collective"),
    "an all-reduce": (
        _then(lambda _, optimizer: optimizer._manager.allreduce(torch.ones(1))),
        "an all-reduce",
    ),
    "a gather": (
        _then(lambda _, optimizer: ftkit.all_gather(optimizer._manager, torch.ones(1))),
        "cannot run",
    ),
    "a weight": (_then(lambda _, optimizer: optimizer._manager.set_weight(2)), "set_weight"),
}


@pytest.mark.parametrize("name", MISTAKES)
@pytest.mark.parametrize("present", [1, 2])
def test_what_would_be_wrong_only_during_a_fault_is_refused_in_the_first_step(replicas, name, present):
    body, words = MISTAKES[name]

    def run(manager, _):
        with pytest.raises(ConfigError, match=words):
            train(manager, network(), DataLoader(ROWS, 4), body=body)
        return manager.current_step()

    settings = THREE | {"expected_replicas": 2, "join_timeout": 30 if present == 2 else 0.2}
    assert replicas(present, run, **settings) == [0] * present


def test_sync_batchnorm_is_refused_even_on_a_replica_without_peers(replicas):
    with pytest.raises(ConfigError, match="SyncBatchNorm"):
        replicas(
            1, lambda manager, _: train(manager, network(nn.SyncBatchNorm(4)), DataLoader(ROWS, 4)), **THREE
        )


@pytest.mark.parametrize(
    "use",
    [
        lambda model, item: model(item),
        lambda model, item: [*item],
        lambda model, item: dict(**item),
        lambda model, item: item.cuda(),
        lambda model, item: torch.save({"batch": item}, io.BytesIO()),
        lambda model, item: copy.deepcopy(item),
        lambda model, item: model(copy.copy(item)),
    ],
)
def test_a_script_without_parts_is_told_to_use_them(replicas, use):
    def run(manager, _):
        model, loader = ftkit.prepare(manager, network(), DataLoader(ROWS, 4))
        use(model, next(iter(loader)))

    with pytest.raises(ConfigError, match=r"ftkit\.parts"):
        replicas(1, run, **THREE)


@pytest.mark.parametrize("is_wrapped", [True, False])
def test_a_step_on_the_scripts_own_batches_is_refused(replicas, is_wrapped):
    def run(manager, _):
        net = network()
        optimizer = ftkit.prepare(manager, torch.optim.SGD(net.parameters()))
        model = ftkit.prepare(manager, net) if is_wrapped else net
        for _ in manager.steps(2):
            loss_of(model, ROWS).backward()
            optimizer.step()

    with pytest.raises(ConfigError, match=r"ftkit\.parts"):
        replicas(1, run, **THREE)


def test_a_step_whose_parts_are_left_early_is_never_committed(replicas):
    def run(manager, _):
        net = network()
        model, optimizer, loader = ftkit.prepare(
            manager, net, torch.optim.SGD(net.parameters()), DataLoader(ROWS, 4)
        )
        for item in loader:
            for batch in ftkit.parts(item):
                loss_of(model, batch).backward()
                break
            optimizer.step()
            assert not optimizer.committed

    with pytest.raises(StepFailed, match=r"left `ftkit\.parts` early"):
        replicas(1, run, max_retries=1, **THREE)


def test_a_dataset_with_a_generator_of_its_own_is_refused(replicas):
    class Private(Augmented):
        dice = random.Random(0)

        def __getitem__(self, index):
            return ROWS[index] + self.dice.random()

    with pytest.raises(ConfigError, match="twice with the same seeds"):
        replicas(1, lambda manager, _: train(manager, network(), DataLoader(Private(), 4)), **THREE)


def test_other_ways_to_train_are_refused(replicas):
    def run(manager, _):
        net = network()
        with pytest.raises(ConfigError, match="global_batch_size"):
            ftkit.DataLoader(manager, ROWS, 4)
        with (
            pytest.raises(ConfigError, match="planned_batch"),
            ftkit.LocalSGD(manager, net, torch.optim.SGD(net.parameters()), sync_every=2),
        ):
            pass

    replicas(1, run, **THREE)


def test_a_shallow_copy_of_an_item_has_its_parts():
    with ftkit.Manager(alone=True, planned_world_size=2) as manager:
        _, loader = ftkit.prepare(manager, network(), DataLoader(ROWS, 4))
        item = next(iter(loader))
        copied, original = ([*ftkit.parts(one)] for one in (copy.copy(item), item))
    assert len(copied) == 2
    torch.testing.assert_close(copied, original)


def test_further_replicas_are_spares():
    assert Settings.resolve({}, planned_batch=True, expected_replicas=3).max_replicas == 3
    with pytest.raises(ConfigError, match=r"planned_batch .* max_replicas"):
        Settings.resolve({}, planned_batch=True, expected_replicas=3, max_replicas=4)


@pytest.mark.parametrize(("present", "warnings"), [(1, 0), (2, 1)])
def test_the_price_is_named_once_if_passes_idle(replicas, caplog, present, warnings):
    start = network()

    def run(manager, _):
        train(manager, copy.deepcopy(start), DataLoader(ROWS, 1))
        return manager.goodput().trained_share

    assert replicas(present, run, **among(present)) == [1.0] * present
    assert caplog.text.count("25 % of the passes are idle. A larger planned_world_size") == warnings
    assert caplog.text.count("are idle") == warnings


def test_without_the_setting_a_batch_is_its_only_part():
    assert [*ftkit.parts(ROWS)] == [ROWS]
