"""No part can influence the next one, and a script can add up its parts without a surprise."""

import copy
import time
import weakref

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import ftkit
from ftkit.data.drawn import LoadedPart
from ftkit.errors import ConfigError
from ftkit.preparation.parts.watch import Thoroughness, marks_of
from tests.algorithms.conftest import replicas
from tests.support.planned import ROWS, assert_equal, loss_of, network, plain_torch, train

__all__ = ["replicas"]

PAIRS = [[*draw.split(4)] for draw in ROWS.split(8)]
START = network()


def of_two(replicas, present, run):
    return replicas(present, run, expected_replicas=present, planned_world_size=2, min_replicas=1)


def alone(plan=2):
    return ftkit.Manager(alone=True, planned_world_size=plan, handle_sigterm=False)


def train_with(manager, passes):
    """Train as `plain_torch` does. `passes(manager, model, item)` has the loops over the parts."""
    net = copy.deepcopy(START)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)
    model, optimizer, loader = ftkit.prepare(manager, net, optimizer, DataLoader(ROWS, 4))
    for _ in manager.epochs(1):
        for item in loader:
            optimizer.zero_grad()
            passes(manager, model, item)
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
    return net.state_dict()


# -- weights -------------------------------------------------------------------------------------------


class Taught(nn.Module):
    """A teacher that starts equal to its student, and follows it in each forward pass."""

    def __init__(self):
        super().__init__()
        self.student = network()
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)

    def forward(self, x):
        for slow, fast in zip(self.teacher.parameters(), self.student.parameters(), strict=True):
            slow.data.lerp_(fast.data, 0.1)
        return self.student(x) + self.teacher(x)


@pytest.mark.parametrize("idle", [0, 4])
def test_a_teacher_that_starts_equal_is_refused_when_it_first_moves(idle):
    """A warm-up or a loss scale may leave the weights as they are for the first steps."""
    with alone() as manager:

        def body(model, _, batch):
            (loss_of(model, batch) * (manager.current_step() >= idle)).backward()

        with pytest.raises(ConfigError, match="no parameter may change"):
            train(manager, Taught(), DataLoader(ROWS, 4), body=body)
        assert manager.current_step() == idle + 1


def test_a_late_write_through_data_is_refused_at_the_next_power_of_two():
    with alone() as manager:

        def body(model, _, batch):
            loss_of(model, batch).backward()
            if manager.current_step() >= 5:
                model.module[0].weight.data.mul_(0.9)

        with pytest.raises(ConfigError, match="no parameter may change"):
            train(manager, network(), DataLoader(ROWS, 2), body=body)
        assert manager.current_step() == 8


@pytest.mark.parametrize(
    ("stride", "expected"), [(1, [0, 1, 2, 3, 4, 8, 16, 21, 32]), (3, [0, 3, 6, 9, 18, 21, 33])]
)
def test_few_steps_pay_for_the_checksums(stride, expected):
    """They wait for the GPU. A replica is absent from step 21 on, and an iteration has `stride` steps."""
    thoroughness, found = Thoroughness(), []
    weight = torch.zeros(2)
    for step in range(0, 60, stride):
        if thoroughness.is_due(step, [LoadedPart(None, 0)] * (1 + (step >= 21))):
            thoroughness.note_weights(marks_of([weight.add_(1)], reads=True))
            found.append(step)
    assert found == expected


def test_weights_that_never_change_do_not_keep_the_checksums_on():
    thoroughness, found = Thoroughness(), []
    weights = marks_of([torch.zeros(2)], reads=True)
    for step in range(40):
        if thoroughness.is_due(step, [LoadedPart(None, 0)]):
            thoroughness.note_weights(weights)
            found.append(step)
    assert found == [*range(17), 32]


# -- gradients -----------------------------------------------------------------------------------------


def steers_by_gradient(model, _, batch):
    gradient = model.module[0].weight.grad
    loss_of(model, batch if gradient is None else batch + gradient.data.sign()[0]).backward()


def after_backward(read):
    def body(model, _, batch):
        loss_of(model, batch).backward()
        read([p.grad for p in model.parameters()])

    return body


@pytest.mark.parametrize("present", [1, 2])
@pytest.mark.parametrize(
    "body",
    [
        steers_by_gradient,
        after_backward(nn.utils.get_total_norm),
        after_backward(lambda all: all[-1].cpu().item()),
    ],
    ids=["before the pass", "a norm", "a number"],
)
def test_a_part_that_reads_a_gradient_is_refused_in_the_first_step(replicas, present, body):
    def run(manager, _):
        with pytest.raises(ConfigError, match=r"`\.grad` holds the sum"):
            train(manager, copy.deepcopy(START), DataLoader(ROWS, 4), body=body)
        return manager.current_step()

    assert of_two(replicas, present, run) == [0] * present


@pytest.mark.parametrize("present", [1, 2])
def test_a_part_may_look_at_whether_a_gradient_exists_and_at_its_shape(replicas, present):
    def look(gradients):
        assert all(one is not None and one.shape == torch.zeros_like(one).size() for one in gradients)

    def body(model, optimizer, batch):
        after_backward(look)(model.to("cpu"), optimizer, batch)

    def run(manager, _):
        return train(manager, copy.deepcopy(START), DataLoader(ROWS, 4), body=body)

    for state in of_two(replicas, present, run):
        assert_equal(state, plain_torch(network(), PAIRS))


@pytest.mark.slow
@pytest.mark.filterwarnings("default")
def test_the_compiler_may_look_at_the_gradients_when_a_later_part_recompiles():
    def body(model, _, batch):
        torch.compiler.reset()
        torch.compile(model.module, backend="aot_eager")(batch)
        loss_of(model, batch).backward()

    net = network()
    for weight in net.parameters():  # As with `gradient_as_bucket_view`.
        weight.grad = torch.zeros(weight.numel() + 1, dtype=weight.dtype)[1:].view_as(weight)
    with alone() as manager:
        assert_equal(
            train(manager, net, DataLoader(ROWS[:8], 4), body=body), plain_torch(network(), PAIRS[:1])
        )


# -- variables -----------------------------------------------------------------------------------------


def adds_numbers(_, model, item):
    total = 0
    for batch in ftkit.parts(item):
        loss = loss_of(model, batch)
        loss.backward()
        total += loss.item()


def adds_in_place(manager, model, item):
    total, sums = torch.zeros(()), ftkit.PlannedSum(manager)
    for _, batch in enumerate(ftkit.parts(item)):
        loss = loss_of(model, batch)
        loss.backward()
        if manager.settings.job:
            total += loss.detach()
    sums.total()  # This collective does not see the variable.


def averages(_, model, item):
    total = 1.0
    for batch in ftkit.parts(item):
        loss = loss_of(model, batch)
        total = 0.9 * total + 0.1 * loss.detach()
        (loss / total).backward()


@pytest.mark.parametrize("present", [1, 2])
@pytest.mark.parametrize("passes", [adds_numbers, adds_in_place, averages])
def test_a_variable_that_adds_up_is_named_in_the_first_step(replicas, present, passes):
    def run(manager, _):
        with pytest.raises(ConfigError, match=r"`total` adds up .*test_parts_apart.py:\d+.*PlannedSum"):
            train_with(manager, passes)
        return manager.current_step()

    assert of_two(replicas, present, run) == [0] * present


def carries_a_target(_, model, item):
    for batch in ftkit.parts(item):
        target = batch[:, :1] * 1
    for batch in ftkit.parts(item):
        (model(batch) - target).square().mean().backward()


def test_a_variable_that_carries_a_tensor_into_a_later_loop_is_named():
    """No model has returned this tensor, and none gets it."""
    with alone() as manager:
        with pytest.raises(ConfigError, match="`target` holds what an earlier loop"):
            train_with(manager, carries_a_target)
        assert manager.current_step() == 0


def keeps_one_for_each(_, model, item):
    targets, index = [], 0
    for batch in ftkit.parts(item):
        target, ones = batch[:, :1] * 1, torch.ones(len(batch), 1)
        noise = torch.randn(4)
        targets += [target]
    for batch in ftkit.parts(item):
        assert len(target) == target.shape[0] == len(torch.zeros_like(target))
        noise.normal_()
        ((model(batch) - targets[index]) * ones).square().mean().backward()
        index += 1  # noqa: SIM113


def fills_a_buffer_again(_, model, item):
    """For the last part, the later loop writes the values that the buffer already has."""
    for batch in ftkit.parts(item):
        target = batch[:, :1] * 1
    for batch in ftkit.parts(item):
        target.copy_(batch[:, :1])
        (model(batch) - target).square().mean().backward()


def changes_harmless_variables(manager, model, item):
    seconds = skipped = most = 0
    weights, has_row = torch.ones(1), False
    for batch in ftkit.parts(item):
        start, loss = time.monotonic(), 0
        weights = weights / weights.sum()
        for half in batch.split(2):
            loss += loss_of(model, half) * weights[0] / 2
        loss.backward()
        has_row |= 13 in batch
        most = max(most, loss.item())
        if loss > 0:
            skipped += 1
        if not manager.iteration_counts():
            continue
        seconds += time.monotonic() - start


@pytest.mark.parametrize("present", [1, 2])
@pytest.mark.parametrize("passes", [keeps_one_for_each, fills_a_buffer_again, changes_harmless_variables])
def test_variables_that_change_no_result_are_accepted(replicas, present, passes):
    for state in of_two(replicas, present, lambda manager, _: train_with(manager, passes)):
        assert_equal(state, plain_torch(network(), PAIRS))


def test_a_variable_may_name_a_tensor_that_ftkit_undoes():
    sums = {"parts": torch.zeros(())}

    def passes(_, model, item):
        count = sums["parts"]
        for batch in ftkit.parts(item):
            loss_of(model, batch).backward()
            count += 1

    with alone() as manager:
        manager.register_state({"sums": sums})
        train_with(manager, passes)
    assert sums["parts"] == len(PAIRS)


@pytest.mark.parametrize("keeps_locals", [False, True])
def test_the_check_neither_keeps_a_tensor_alive_nor_empties_the_scripts_locals(keeps_locals):
    def passes(_, model, item):
        names, kept = locals() if keeps_locals else {"item": item}, []
        for batch in ftkit.parts(item):
            loss = loss_of(model, batch)
            loss.backward()
            kept += [weakref.ref(loss)]
        del loss
        assert names["item"] is item
        assert keeps_locals or kept[-1]() is None

    with alone() as manager:
        train_with(manager, passes)


# -- PlannedSum ----------------------------------------------------------------------------------------

VALUES = {
    "a count": lambda batch: (batch > 0).sum(),
    "a float32": lambda batch: batch.float().sum().round().requires_grad_(),
    "one element": lambda batch: batch[:1, 0],
    "a matrix": lambda batch: (batch > 0).int().T,
}


@pytest.mark.parametrize("present", [1, 2])
@pytest.mark.parametrize("skips", [False, True], ids=["all add", "one rank adds nothing"])
def test_a_total_has_the_type_and_shape_of_an_all_reduce(replicas, present, skips):
    def run(manager, _):
        _, loader = ftkit.prepare(manager, copy.deepcopy(START), DataLoader(ROWS, 4))
        item = next(iter(loader))
        sums = {name: ftkit.PlannedSum(manager) for name in [*VALUES, "a number", "a flag"]}
        for batch in ftkit.parts(item):
            if not (skips and batch.equal(PAIRS[0][0])):
                for name, value_of in VALUES.items():
                    sums[name].add(value_of(batch))
                sums["a number"].add(2)
                sums["a flag"].add(torch.tensor(True))
        return {name: one.total() for name, one in sums.items()}

    batches = PAIRS[0][skips:]
    for found in of_two(replicas, present, run):
        assert repr(found.pop("a number")) == repr(2.0 * len(batches))
        assert_equal(found.pop("a flag"), torch.tensor(len(batches)))
        assert not found["a float32"].requires_grad
        assert_equal(found, {name: sum(map(value_of, batches)) for name, value_of in VALUES.items()})


def test_the_total_of_a_failed_step_has_its_shape_and_no_zero(replicas):
    """The script may divide by it."""

    def run(manager, _):
        _, loader = ftkit.prepare(manager, copy.deepcopy(START), DataLoader(ROWS, 4))
        counts = ftkit.PlannedSum(manager)
        for _ in ftkit.parts(next(iter(loader))):
            counts.add(torch.tensor([0, 3]))
        manager.report_error(RuntimeError("a fault"), at_once=True)
        return counts.total()

    for found in of_two(replicas, 2, run):
        assert_equal(found, torch.tensor([1, 3]))


# -- iteration_counts ----------------------------------------------------------------------------------


@pytest.mark.parametrize(("present", "least"), [(1, 1), (2, 1), (2, 2)])
def test_a_filler_does_not_count_but_the_rest_of_its_step_does(replicas, present, least):
    lanes = [ROWS[:8], ROWS[8:12]]

    def run(manager, _):
        rows, updates = [], []

        def body(model, _, batch):
            loss_of(model, batch).backward()
            if manager.iteration_counts():
                rows.extend(batch.tolist())

        def after():
            updates.append(manager.iteration_counts())

        loader = DataLoader(ftkit.Lanes(lambda lane, _: lanes[lane], 2), 4)
        train(manager, copy.deepcopy(START), loader, body=body, after=after)
        assert updates == [True] * 2
        return rows

    found = replicas(present, run, expected_replicas=present, planned_world_size=2, min_replicas=least)
    assert sorted(row for rows in found for row in rows) == sorted(ROWS[:12].tolist())


def test_a_script_that_leaves_the_trial_out_repeats_no_batch_that_has_counted(replicas):
    """Its log of the loss is a collective, which would otherwise discard the first step afterwards."""

    def run(manager, _):
        steps = []

        def passes(manager, model, item):
            for batch in ftkit.parts(item):
                loss = loss_of(model, batch)
                loss.backward()
                if manager.iteration_counts():
                    steps.append(manager.current_step())
            manager.average_metrics({"loss": loss.item()})

        return train_with(manager, passes), steps

    for state, steps in of_two(replicas, 2, run):
        assert_equal(state, plain_torch(network(), PAIRS))
        assert steps == [*range(6)]


def test_a_sum_that_ignores_the_answer_still_repeats_the_first_step(replicas):
    def passes(manager, model, item):
        sizes = []
        for batch in ftkit.parts(item):
            manager.iteration_counts()
            loss_of(model, batch).backward()
            sizes.append(len(batch))
        size = manager.average_metrics({"size": sum(sizes)})["size"]
        for weight in model.parameters():
            weight.grad *= 4 / size

    for state in of_two(replicas, 2, lambda manager, _: train_with(manager, passes)):
        assert_equal(state, plain_torch(network(), PAIRS))


def test_torch_does_not_blame_the_scheduler_for_a_first_step_that_is_repeated(recwarn):
    with alone() as manager:
        net = network()
        optimizer = torch.optim.SGD(net.parameters(), 0.1)
        schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1)
        model, optimizer, loader = ftkit.prepare(manager, net, optimizer, DataLoader(ROWS, 4))
        for batch in ftkit.parts(next(iter(loader))):
            loss_of(model, batch).backward()
        manager.report_error(RuntimeError("discarded"), at_once=False)
        optimizer.step()
        schedule.step()
    assert not [one for one in recwarn if "before `optimizer.step()`" in str(one.message)]
