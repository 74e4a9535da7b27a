"""A collective of `torch.distributed` that covers one of several replicas is refused, with its line."""

import inspect
from contextlib import ExitStack, nullcontext

import pytest
import torch
import torch.distributed as dist
import torch.distributed.nn
from torch import nn
from torch.distributed import all_reduce, is_initialized

import ftkit
from ftkit.errors import ConfigError
from ftkit.runtime.checks.group_calls import watch
from tests.algorithms.conftest import replicas

__all__ = ["replicas"]

pytestmark = pytest.mark.filterwarnings("ignore::FutureWarning")


@pytest.fixture
def group():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


def calls_of(function):
    found = []
    with ExitStack() as opened:
        watch(lambda call, *_: found.append(call), opened)
        function(torch.ones(2))
    return {*found}


def num_ranks():
    return dist.get_world_size() if has_group() else 1


def has_group():
    return dist.is_available() and dist.is_initialized()


def gathers_if_initialized(x):
    if dist.is_initialized():
        dist.all_gather([torch.empty_like(x)], x)


def imports_by_name(x):
    if is_initialized():
        all_reduce(x)


def asks_helpers(x):
    if num_ranks() > 1:
        torch.distributed.all_reduce(x)


def asks_only_for_the_rank(x):
    return torch.gather(x, 0, torch.tensor([dist.get_rank() if dist.is_initialized() else 0]))


@pytest.mark.parametrize("is_initialized", [False, True])
@pytest.mark.parametrize(
    ("function", "name"),
    [(gathers_if_initialized, "all_gather"), (imports_by_name, "all_reduce"), (asks_helpers, "all_reduce")],
)
def test_a_collective_is_found_whether_the_script_runs_or_skips_it(function, name, is_initialized, request):
    if is_initialized:
        request.getfixturevalue("group")
    runs = is_initialized and function is not asks_helpers
    assert calls_of(function) == {(name, __file__, inspect.getsourcelines(function)[1] + 1 + runs)}


def concat_all_gather(x):
    dist.all_gather([torch.empty_like(x)], x)


class GatherLayer(torch.autograd.Function):
    pass


def calls_a_helper(x):
    with torch.no_grad():
        return concat_all_gather(x) if num_ranks() > 1 else [x for _ in range(1)]


def applies_a_function(x):
    with torch.enable_grad():
        return GatherLayer.apply(x) if has_group() else x


@pytest.mark.parametrize("function", [calls_a_helper, applies_a_function])
def test_a_skipped_helper_that_gathers_is_named_at_its_condition(function):
    """Libraries for self-supervised learning ask in the loss or the queue, and gather in a helper."""
    assert calls_of(function) == {("all_gather", __file__, inspect.getsourcelines(function)[1] + 2)}


def trains_and_evaluates(x):
    (x.requires_grad_().sum() + has_group()).backward()
    return concat_all_gather


def test_the_helpers_of_a_training_loop_do_not_count():
    """They include the evaluation, whose collectives are right."""
    assert not calls_of(trains_and_evaluates)


def test_a_question_without_a_collective_is_no_finding():
    assert not calls_of(asks_only_for_the_rank)


CALLS = {
    "all_gather": lambda x: torch.distributed.nn.all_gather(x),
    "all_gather_into_tensor": lambda x: dist.all_gather_into_tensor(torch.empty(2), x),
    "all_gather_object": lambda x: dist.all_gather_object([None], 1),
    "barrier": lambda x: dist.barrier(),
    "broadcast_object_list": lambda x: dist.broadcast_object_list([1]),
    "reduce": lambda x: dist.reduce(x, 0),
}


@pytest.mark.parametrize("name", CALLS)
def test_a_collective_that_calls_others_is_found_under_the_scripts_name(group, name):
    assert [call.name for call in calls_of(CALLS[name])] == [name]


def test_the_collectives_within_torch_are_no_finding(group):
    assert not calls_of(lambda x: nn.parallel.DistributedDataParallel(nn.Linear(2, 1))(x).backward())


@pytest.mark.slow
@pytest.mark.extended
def test_a_function_with_a_collective_still_compiles_as_one_graph(group):
    def reduce(x):
        if dist.is_initialized() and dist.get_world_size(dist.group.WORLD):
            dist.all_reduce(x)
        return x + 1

    calls_of(torch.compile(reduce, backend="eager", fullgraph=True))


@pytest.mark.slow
@pytest.mark.parametrize("num_replicas", [1, 2])
def test_only_a_call_in_the_training_of_several_replicas_is_refused(replicas, num_replicas):
    commits = []

    def train(manager, _):
        net = nn.Linear(2, 1)
        model, optimizer = ftkit.prepare(manager, net, torch.optim.SGD(net.parameters(), 0.1))
        for step in manager.steps(3):
            gathers_if_initialized(loss := model(torch.rand(2)))
            loss.backward()
            optimizer.step()
            commits.append(step)

    text = rf"torch\.distributed\.all_gather at {__file__}:\d+ .* Use ftkit\.all_gather"
    with pytest.raises(ConfigError, match=text) if num_replicas == 2 else nullcontext():
        replicas(num_replicas, train)
    assert commits == ([] if num_replicas == 2 else [0, 1, 2])


class Shared(torch.optim.SGD):
    """Each rank would update some of the parameters and send them to the others, as in Muon."""

    def step(self, closure=None):
        for parameter in self.param_groups[0]["params"]:
            gathers_if_initialized(parameter)
        super().step()


def test_a_collective_within_an_optimizer_is_refused_before_the_update(replicas):
    def train(manager, _):
        net = nn.Linear(2, 1)
        model, optimizer = ftkit.prepare(manager, net, Shared(net.parameters(), 0.1))
        for _ in manager.steps(1):
            model(torch.rand(2)).backward()
            optimizer.step()

    with pytest.raises(ConfigError, match=r"all_gather at .* updates all parameters on each rank"):
        replicas(2, train)


def test_a_frozen_teacher_does_not_hide_a_sum_between_the_steps(replicas):
    def train(manager, _):
        net = nn.Linear(2, 1)
        manager.register_state({"teacher": nn.Linear(2, 1).eval()})
        model, optimizer = ftkit.prepare(manager, net, torch.optim.SGD(net.parameters(), 0.1))
        for _ in manager.steps(5):
            model(torch.rand(2)).backward()
            optimizer.step()
            imports_by_name(torch.ones(1))

    with pytest.raises(ConfigError, match="all_reduce at"):
        replicas(2, train)


def test_an_evaluation_within_each_step_and_a_question_for_the_rank_are_accepted(replicas, caplog):
    def train(manager, _):
        net = nn.Linear(2, 1)
        model, optimizer = ftkit.prepare(manager, net, torch.optim.SGD(net.parameters(), 0.1))
        for _ in manager.steps(5):
            model.eval()
            with torch.no_grad():
                loss = model(torch.rand(2))
            model.train()
            imports_by_name(loss)
            (model(torch.rand(2)) + has_group()).backward()
            optimizer.step()
        if has_group():
            dist.all_reduce(loss)

    replicas(2, train)


@pytest.mark.slow
def test_a_ported_gather_beside_a_question_for_the_rank_gets_no_warning(replicas, caplog):
    def train(manager, _):
        net = nn.Linear(2, 1)
        model, optimizer = ftkit.prepare(manager, net, torch.optim.SGD(net.parameters(), 0.1))
        for _ in manager.steps(2):
            rows, _ = ftkit.all_gather(manager, model(torch.rand(1, 2)) + has_group())
            rows.sum().backward()
            optimizer.step()

    replicas(2, train)
    assert "torch.distributed" not in caplog.text


@pytest.mark.slow
def test_an_evaluation_and_a_declared_group_get_no_warning(replicas, group, caplog):
    """Each replica group evaluates all samples, so it is right to combine them within the group."""
    own = dist.new_group()

    def train(manager, _):
        net = nn.Linear(2, 1)
        model, optimizer = ftkit.prepare(manager, net, torch.optim.SGD(net.parameters(), 0.1))
        for _ in manager.steps(1):
            dist.all_reduce(torch.ones(1), group=own)
            model(torch.rand(2)).backward()
            optimizer.step()
            with torch.no_grad():
                dist.all_reduce(torch.ones(1))

    replicas(1, train, expected_replicas=2, join_timeout=0.1)
    assert "torch.distributed" not in caplog.text


@pytest.mark.parametrize("evaluated", [0, 1], ids=["the model", "its average"])
def test_a_sum_after_the_evaluation_of_one_of_two_models_gets_no_warning(replicas, group, caplog, evaluated):
    def train(manager, _):
        nets = nn.Linear(2, 1), nn.Linear(2, 1)
        manager.register_state({"average": nets[1]})
        model, optimizer = ftkit.prepare(manager, nets[0], torch.optim.SGD(nets[0].parameters(), 0.1))
        for _ in manager.steps(1):
            model(torch.rand(2)).backward()
            optimizer.step()
            nets[evaluated].eval()
            dist.all_reduce(torch.ones(1))

    replicas(1, train, expected_replicas=2, join_timeout=0.1)
    assert "torch.distributed" not in caplog.text


@pytest.mark.parametrize("what", ["gradients", "bucket", "count"])
def test_after_the_backward_pass_only_a_sum_of_gradients_is_accepted(replicas, group, caplog, what):
    def train(manager, _):
        net = nn.Linear(8, 2)
        model, optimizer = ftkit.prepare(manager, net, torch.optim.SGD(net.parameters(), 0.1))
        for _ in manager.steps(4):
            model(torch.rand(8)).sum().backward()
            gradients = [net.bias.grad, net.weight.grad]
            bucket = torch.cat([one.flatten() for one in gradients])
            for tensor in {"gradients": gradients, "bucket": [bucket], "count": [torch.ones(2)]}[what]:
                dist.all_reduce(tensor)
            optimizer.step()

    with pytest.raises(ConfigError, match="all_reduce at") if what == "count" else nullcontext():
        replicas(2, train)
    assert "all_reduce" not in caplog.text
