"""Ordinary scripts run in parts: nothing fails only during an absence, and an extra part leaves no trace."""

import copy
import weakref
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

import ftkit
from ftkit.errors import ConfigError
from ftkit.runtime.state.seeds import JobSeed
from tests.algorithms.conftest import replicas
from tests.support.planned import ROWS, assert_equal, loss_of, network, plain_torch, train

__all__ = ["replicas"]

TWO = {"planned_world_size": 2, "min_replicas": 1}
PAIRS = [[*draw.split(4)] for draw in ROWS.split(8)]


def of_two(replicas, present, run):
    return replicas(present, run, expected_replicas=present, **TWO)


def alone(plan, **settings):
    return ftkit.Manager(alone=True, planned_world_size=plan, handle_sigterm=False, **settings)


# -- the trial -----------------------------------------------------------------------------------------


def test_only_the_first_step_has_a_trial_and_it_changes_no_result(replicas):
    start = network(nn.BatchNorm1d(4))

    def run(manager, _):
        seen = []

        def body(model, _, batch):
            seen.append((manager.current_step(), manager.iteration_counts()))
            loss_of(model, batch.mul_(2)).backward()  # The trial must get a batch of its own.

        return train(manager, copy.deepcopy(start), DataLoader(ROWS / 2, 4), body=body), seen

    found = of_two(replicas, 2, run)
    expected = plain_torch(start, PAIRS)
    for state, seen in found:
        assert_equal(state, expected)
        assert seen == [(0, False), *((step, True) for step in range(6))]


class Rows:
    def __init__(self, rows):
        self.nested = {"rows": [rows]}


def test_the_trial_copies_a_slice_and_not_the_corpus_behind_it(replicas):
    """A corpus of tokens is often larger than the memory."""

    def run(manager, _):
        sizes = []

        def body(model, _, batch):
            [rows] = batch.nested["rows"]
            sizes.append(rows.untyped_storage().nbytes())
            loss_of(model, rows).backward()

        loader = DataLoader(ROWS.split(4), batch_size=None, collate_fn=Rows)
        train(manager, network(), loader, body=body)
        return sizes[:2]

    assert of_two(replicas, 2, run) == [[ROWS[:4].nbytes, ROWS.nbytes]] * 2


class WithoutGradient(torch.autograd.Function):
    @staticmethod
    def forward(_, x, gain):
        return x * gain

    @staticmethod
    def backward(_, gradient):
        return gradient, None


def test_the_trial_accepts_a_function_that_gives_a_parameter_no_gradient(replicas):
    start = network()

    def run(manager, _):
        def body(model, _, batch):
            WithoutGradient.apply(loss_of(model, batch), model.module.gain).backward()

        net = copy.deepcopy(start)
        net.gain = nn.Parameter(torch.ones((), dtype=torch.float64))
        return train(manager, net, DataLoader(ROWS, 4), body=body)

    for state in of_two(replicas, 2, run):
        assert state.pop("gain") == 1
        assert_equal(state, plain_torch(copy.deepcopy(start), PAIRS))


def test_inference_tensors_may_be_in_a_batch_and_in_a_teacher():
    """They have no version counter."""
    with torch.inference_mode():
        teacher = network().requires_grad_(False)
    collate = torch.inference_mode()(torch.stack)
    with alone(2, state={"teacher": teacher}) as manager:
        loader = DataLoader(ROWS, 4, collate_fn=collate)
        found = train(
            manager, network(), loader, body=lambda model, _, x: loss_of(model, x.clone()).backward()
        )
    assert_equal(found, plain_torch(network(), PAIRS))


def test_a_gan_that_reuses_its_fakes_is_refused_although_nobody_is_absent(replicas):
    def run(manager, _):
        maker, critic = nn.Linear(3, 3).double(), nn.Linear(3, 1).double()
        optimizers = [torch.optim.SGD(net.parameters(), 0.1) for net in (maker, critic)]
        maker, critic, for_maker, for_critic, loader = ftkit.prepare(
            manager, maker, critic, *optimizers, DataLoader(ROWS, 4)
        )
        item = next(iter(loader))
        for real in ftkit.parts(item):
            fake = maker(real)
            critic(fake.detach()).mean().backward()
        for_critic.step()
        with pytest.raises(ConfigError, match="make new fakes"):  # noqa: PT012
            for _ in ftkit.parts(item):
                critic(fake).mean().backward()
        return for_maker.committed

    of_two(replicas, 2, run)


def test_a_second_pass_through_a_parts_own_graph_gets_torchs_error():
    def body(model, _, batch):
        loss = loss_of(model, batch)
        loss.backward()
        loss.backward()

    with alone(2) as manager, pytest.raises(RuntimeError, match="retain_graph") as caught:
        train(manager, network(), DataLoader(ROWS, 4), body=body)
    assert not isinstance(caught.value, ConfigError)


# -- sums ----------------------------------------------------------------------------------------------


def per_positive(model, batch):
    """Return a loss that is summed over some of a batch's numbers, and their count."""
    return ((model(batch) - batch).square() * (batch > 0)).sum(), (batch > 0).sum()


def with_sum_before(manager, model, item):
    count = ftkit.PlannedSum(manager)
    for batch in ftkit.parts(item):
        count.add((batch > 0).sum())
    total = int(count.total())
    for batch in ftkit.parts(item):
        (per_positive(model, batch)[0] * manager.planned_world_size / total).backward()


def with_sum_after(manager, model, item):
    count = ftkit.PlannedSum(manager)
    for batch in ftkit.parts(item):
        loss, number = per_positive(model, batch)
        count.add(number)
        loss.backward()
    rescale(model, manager.planned_world_size / int(count.total()))


def with_own_sum(manager, model, item):
    """A script of 0.8.0, whose variable counts the trial too."""
    count = 0
    for batch in ftkit.parts(item):
        loss, number = per_positive(model, batch)
        count += int(number)
        loss.backward()
    mean = manager.average_metrics({"count": count})["count"]
    rescale(model, manager.planned_world_size / (mean * manager.num_participants()))


def with_weighted_mean(manager, model, item):
    """The weight is 1 whenever a rank has one part, and the mean is right all the same."""
    count = num_parts = 0
    for batch in ftkit.parts(item):
        loss, number = per_positive(model, batch)
        count += int(number)
        num_parts += 1
        loss.backward()
    rescale(model, 1 / manager.average_metrics({"count": count / num_parts}, weight=num_parts)["count"])


def rescale(model, factor):
    for parameter in model.parameters():
        parameter.grad.mul_(factor)


@pytest.mark.parametrize("present", [1, 2])
@pytest.mark.parametrize("passes", [with_sum_before, with_sum_after, with_own_sum, with_weighted_mean])
def test_a_loss_per_token_equals_that_of_one_large_batch(replicas, present, passes):
    expected = network()
    start = copy.deepcopy(expected)

    def run(manager, _):
        net, failures = copy.deepcopy(start), []
        manager.on_abort(lambda step: failures.append(step))
        optimizer = torch.optim.SGD(net.parameters(), 0.1)
        model, optimizer, loader = ftkit.prepare(manager, net, optimizer, DataLoader(ROWS, 4))
        for _ in manager.epochs(1):
            for item in loader:
                optimizer.zero_grad()
                passes(manager, model, item)
                optimizer.step()
        return net.state_dict(), failures

    found = of_two(replicas, present, run)
    optimizer = torch.optim.SGD(expected.parameters(), 0.1)
    for batch in ROWS.split(8):
        optimizer.zero_grad()
        torch.div(*per_positive(expected, batch)).backward()
        optimizer.step()
    for state, failures in found:
        assert_equal(state, expected.state_dict())
        assert failures == ([0] if passes in (with_own_sum, with_weighted_mean) and present == 2 else [])


def test_a_sum_is_refused_where_it_would_miss_batches():
    with alone(2) as manager:
        _, loader = ftkit.prepare(manager, network(), DataLoader(ROWS, 4))
        item, count = next(iter(loader)), ftkit.PlannedSum(manager)
        with pytest.raises(ConfigError, match="within `for batch in"):
            count.add(1)
        with pytest.raises(ConfigError, match=r"total\(\) cannot run within"):
            [count.total() for _ in ftkit.parts(item)]


# -- traces --------------------------------------------------------------------------------------------


class Meter:
    def __init__(self):
        self.values = []

    def state_dict(self):
        return {"values": self.values}

    def load_state_dict(self, state):
        self.values = state["values"]


class Counting(nn.Identity):
    """Counts its calls in each way that a module can."""

    def __init__(self):
        super().__init__()
        self.number, self.history, self.array = 0, [], np.zeros(1)
        self.tensor, self.nested = torch.zeros(()), {"inner": (torch.zeros(()),)}
        self.large, self.constant = torch.zeros(2**19), torch.zeros(2**19)
        self.register_buffer("buffer", torch.zeros(2**19))

    def forward(self, x):
        self.number += 1
        self.history.append(1)
        self.late = getattr(self, "late", 0) + 1
        for one in (self.array, self.tensor, self.nested["inner"][0], self.large.data, self.buffer):
            one += 1
        return x

    def counts(self):
        tensors = self.array[0], self.tensor, self.nested["inner"][0], self.large[-1], self.buffer[-1]
        return [self.number, len(self.history), self.late, *map(int, tensors)]


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("present", [1, 2])
def test_each_count_ends_as_if_only_the_own_batches_had_run(replicas, present, fails):
    def run(manager, _):
        net, seen, meter, teacher = network(Counting()), {"n": 0, "t": torch.zeros(())}, Meter(), Counting()
        for name, item in {"seen": seen, "meter": meter, "teacher": teacher}.items():
            manager.register_state({name: item})
        failures = [3] if fails else []

        def body(model, _, batch):
            loss_of(model, teacher(batch)).backward()
            seen["n"] += 1
            seen["t"].add_(1)
            meter.values.append(1)

        def fail():
            if failures == [manager.current_step()]:
                manager.report_error(RuntimeError(failures.pop()), at_once=False)

        manager.on_vote(fail)
        train(manager, net, DataLoader(ROWS, 4), body=body)
        return [*net[1].counts(), *teacher.counts(), seen["n"], int(seen["t"]), len(meter.values)]

    assert of_two(replicas, present, run) == [[6] * 19] * present


# -- what the watch must let pass ----------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.filterwarnings("default")
@pytest.mark.parametrize("compiled", ["model", "step"])
def test_a_compiled_model_or_step_trains_in_parts(compiled):
    def step(model, optimizer, item):
        optimizer.zero_grad()
        batches = ftkit.PlannedSum(manager)
        for batch in ftkit.parts(item):
            loss_of(model, batch).backward()
            batches.add(1)
        assert batches.total() == 2
        nn.utils.clip_grad_norm_(net.parameters(), 0.5)
        optimizer.step()

    torch.compiler.reset()
    net = network()
    with alone(2) as manager:
        optimizer = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)
        model = torch.compile(net, backend="aot_eager") if compiled == "model" else net
        model, optimizer, loader = ftkit.prepare(manager, model, optimizer, DataLoader(ROWS, 4))
        run = torch.compile(step, backend="aot_eager") if compiled == "step" else step
        for item in loader:
            run(model, optimizer, item)
    assert_equal(net.state_dict(), plain_torch(network(), PAIRS))


def test_a_frozen_parameter_may_be_cast_but_not_changed():
    class Casting(nn.Linear):
        step = 0

        def forward(self, x):
            self.bias.data = self.bias.data.to(x.dtype) + self.step
            return x + self.bias

    def run(step):
        net = network(Casting(4, 4).requires_grad_(False))
        net[1].float().step = step
        with alone(2) as manager:
            train(manager, net, DataLoader(ROWS, 4))

    run(0)
    with pytest.raises(ConfigError, match="no parameter may change"):
        run(1)


def test_a_cast_does_not_hide_the_change_of_another_frozen_parameter():
    class Casting(nn.Linear):
        def forward(self, x):
            if self.bias.dtype != x.dtype:
                self.bias.data = self.bias.data.to(x.dtype)
                self.weight.data.copy_(x.mean())
            return x + self.bias

    net = network(Casting(4, 4).requires_grad_(False))
    net[1].bias.data = net[1].bias.data.float()
    with alone(2) as manager, pytest.raises(ConfigError, match="no parameter may change"):
        train(manager, net, DataLoader(ROWS, 4))


def test_gradients_may_have_a_type_of_their_own(replicas):
    def run(manager, _):
        net = network().bfloat16()
        for parameter in net.parameters():
            parameter.grad_dtype = torch.float32
        train(manager, net, DataLoader(ROWS.bfloat16(), 4))
        return manager.current_step()

    if not hasattr(torch.Tensor, "grad_dtype"):
        pytest.skip("needs torch 2.10")
    assert of_two(replicas, 2, run) == [6, 6]


# -- random numbers ------------------------------------------------------------------------------------


@pytest.mark.parametrize(("differs", "draws"), [(True, True), (True, False), (False, True)])
def test_numbers_before_the_parts_are_refused_only_if_the_seeds_differ(differs, draws):
    refused = pytest.raises(ConfigError, match="draws random numbers between its loader")
    with refused if differs and draws else nullcontext(), alone(2) as manager:
        net = network()
        if differs:
            manager.seed(0)
        optimizer = torch.optim.SGD(net.parameters(), 0.1)
        model, optimizer, loader = ftkit.prepare(manager, net, optimizer, DataLoader(ROWS, 4, shuffle=True))
        for item in loader:
            noise = np.random.rand() if draws and manager.current_step() > 2 else 0
            for batch in ftkit.parts(item):
                loss_of(model, batch + noise + torch.rand(())).backward()
            optimizer.step()
            torch.rand(())  # All ranks should draw the same number here.


@pytest.mark.parametrize("count", ["steps", "iterations"])
def test_a_repeated_step_draws_the_same_numbers_before_its_loader(count):
    """A loop over steps may begin with an evaluation on random batches, which decides on the best model."""
    drawn = []
    with alone(2) as manager:
        net = network()
        optimizer = torch.optim.SGD(net.parameters(), 0.1)
        model, optimizer, loader = ftkit.prepare(manager, net, optimizer, DataLoader(ROWS, 4))
        items = iter(loader)
        for step in manager.steps(4, **({"count": count} if count == "iterations" else {})):
            drawn.append((step, float(torch.rand(()))))
            for batch in ftkit.parts(next(items)):
                loss_of(model, batch).backward()
            if len(drawn) == 3:
                manager.report_error(RuntimeError("a fault"), at_once=False)
            optimizer.step()
    assert [step for step, _ in drawn] == [0, 1, 2, 2, 3]
    assert len(set(drawn)) == len({number for _, number in drawn}) == 4


@pytest.mark.parametrize(
    ("seeds", "variants"),
    [("aaaa", ["", "", "", ""]), ("abcd", ["", "/1", "/2", "/3"]), ("aabb", ["", "", "/2", "/2"])],
)
def test_ranks_that_share_a_batch_get_equal_keys_only_if_their_seeds_were_equal(seeds, variants):
    """Pipeline stages need different dropout, and tensor-parallel ranks the same, also after a restart."""
    first = JobSeed(0)
    first.adopt([[one.encode() for one in seeds]], 4)
    first.settle()
    restarted = [JobSeed(rank) for rank in range(4)]
    for seed in restarted:
        seed.load_state_dict(first.state_dict())
    assert [seed.variant(4) for seed in restarted] == variants


def test_ranks_with_batches_of_their_own_keep_the_keys_of_0_8_0():
    seed = JobSeed(1)
    seed.adopt([[b"a", b"b"]], 1)
    assert seed.variant(1) == ""


# -- memory --------------------------------------------------------------------------------------------


class Large(Dataset):
    """Each batch has 3 MiB."""

    def __len__(self):
        return 24

    def __getitem__(self, index):
        return {"row": ROWS[index] + torch.rand(()), "ballast": torch.zeros(3 << 20, dtype=torch.uint8)}


@pytest.mark.parametrize("workers", [0, 1])
def test_a_rank_holds_few_batches_and_a_second_loop_gets_the_same_ones(workers):
    alive, most = weakref.WeakValueDictionary(), 0
    with alone(12) as manager:
        net = network()
        optimizer = torch.optim.SGD(net.parameters(), 0.1)
        loader = DataLoader(Large(), 1, shuffle=True, num_workers=workers)
        model, optimizer, loader = ftkit.prepare(manager, net, optimizer, loader)
        for item in loader:
            first = [batch["row"].clone() for batch in ftkit.parts(item)]
            second = []
            for batch in ftkit.parts(item):
                alive[id(batch["ballast"])] = batch["ballast"]
                most = max(most, len(alive))
                second.append(batch["row"].clone())
                loss_of(model, batch["row"]).backward()
            optimizer.step()
            assert len({float(row.sum()) for row in first}) == 12
            assert_equal(first, second)
        assert manager.current_step() == 2
    assert most <= 4


def test_a_batch_keeps_what_the_script_has_stored_in_it():
    with alone(12) as manager:
        _, loader = ftkit.prepare(manager, network(), DataLoader(Large(), 1))
        item = next(iter(loader))
        for batch in ftkit.parts(item):
            batch["doubled"] = 2 * batch["row"]
        assert [batch["doubled"].equal(2 * batch["row"]) for batch in ftkit.parts(item)] == [True] * 12
