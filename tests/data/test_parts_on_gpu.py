"""Several parts run beside CUDA graphs and FSDP2's streams, and each gets the seed of its batch."""

import copy
import itertools
from contextlib import closing

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

import ftkit
from ftkit.algorithms.hsdp import shard
from tests.algorithms import hsdp_world
from tests.support import compiling
from tests.support.planned import ROWS, loss_of, network, train

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.slow,
    pytest.mark.filterwarnings("default"),
    pytest.mark.timeout(300),
]


def planned(**settings):
    return ftkit.Manager(planned_world_size=3, alone=True, **settings)


@pytest.fixture(autouse=True)
def _compiler():
    torch.compiler.reset()
    with compiling.on_this_device():
        yield


@pytest.mark.parametrize("skips_first", [False, True])
def test_a_later_part_does_not_overwrite_the_gradients_in_a_cuda_graph(skips_first):
    net, reference = network().cuda(), network()
    counter = itertools.count()

    def body(model, _, x):
        if next(counter) % 3 or not skips_first:
            loss_of(model, x.cuda()).backward()

    with planned() as manager:
        train(manager, compiling.in_graphs(net), DataLoader(ROWS, 4), body=body)
    optimizer = torch.optim.SGD(reference.parameters(), lr=0.1, momentum=0.9)
    for draw in ROWS.split(12):
        for slot, batch in enumerate(draw.split(4)):
            if slot != 1 or not skips_first:  # A rank runs its own slot last.
                (loss_of(reference, batch) / 3).backward()
        nn.utils.clip_grad_norm_(reference.parameters(), 0.5)
        optimizer.step()
        optimizer.zero_grad()
    torch.testing.assert_close(net.state_dict(), reference.state_dict(), check_device=False)


class Recomputing(nn.Module):
    def __init__(self):
        super().__init__()
        self.block = network(nn.Dropout())

    def forward(self, x):
        return checkpoint(self.block, x, use_reentrant=False)


@pytest.mark.parametrize("warms_up", [False, True])
def test_dropout_in_a_compiled_checkpoint_follows_the_seed_of_its_part(warms_up):
    """By default, the compiler gives that dropout a generator which no seed reaches."""
    from torch._functorch import config

    config.graphsafe_rng_functionalization = True  # An earlier test's manager may have changed it.
    net, x = torch.compile(Recomputing().cuda(), backend=compiling.BACKEND), ROWS.cuda()
    if warms_up:
        net(x).sum().backward()
        net.zero_grad()
    with planned() as manager:
        model, loader = ftkit.prepare(manager, net, DataLoader(ROWS, 4))
        outputs = []
        for _ in ftkit.parts(next(iter(loader))):
            seeded = torch.cuda.get_rng_state()
            for _ in range(2):
                torch.cuda.set_rng_state(seeded)
                outputs.append(model(x).detach())
    assert all(map(torch.equal, outputs[::2], outputs[1::2]))
    assert not outputs[0].equal(outputs[2])


class Observed(nn.Module):
    """Keeps outputs of its last pass, which lie in the memory of its CUDA graph."""

    def __init__(self):
        super().__init__()
        self.inner, self.in_place = network(), {}
        self.register_buffer("registered", torch.zeros(4, 1, dtype=torch.float64), persistent=False)

    def forward(self, x):
        output = self.inner(x)
        self.plain = output.detach() + 1
        self.nested = {"pair": (output.detach() + 2, None)}
        self.in_place["entry"] = output.detach() + 3
        self.registered = output.detach() + 4
        return output

    def kept(self):
        return torch.stack([self.plain, self.nested["pair"][0], self.in_place["entry"], self.registered])


def test_undoing_a_part_or_a_step_writes_to_no_output_of_a_cuda_graph():
    net, progress = Observed().cuda(), {}
    with planned(state={"progress": progress}) as manager:
        inner = torch.optim.SGD(net.parameters(), 0.0)
        model, optimizer, loader = ftkit.prepare(
            manager, compiling.in_graphs(net), inner, DataLoader(ROWS, 4)
        )
        before, failed = None, set()
        for _ in manager.epochs(2):
            for item in loader:
                optimizer.zero_grad()
                for x in ftkit.parts(item):
                    if before is not None:
                        assert net.kept().equal(before)
                        assert progress["output"].allclose(before[0] - 1)
                    progress["output"] = (output := model(x.cuda())).detach()
                    output.square().mean().backward()
                after = net.kept()
                if (step := manager.current_step()) in (2, 6) and step not in failed:
                    failed.add(step)
                    manager.report_error(RuntimeError("planted"))
                optimizer.step()
                before = after if optimizer.committed else before
        assert manager.current_step() == 8


def test_a_trainer_logs_the_mean_of_losses_that_lie_in_a_cuda_graph(tmp_path):
    from transformers import Trainer, TrainingArguments

    from ftkit.transformers import FtkitCallback

    class PerToken(nn.Module):
        def __init__(self):
            super().__init__()
            self.inner = network()

        def forward(self, x, labels, num_items_in_batch=None, **_):
            return {"loss": (self.inner(x) - labels).square().sum() / num_items_in_batch}

    net = PerToken().cuda()
    losses = [float(loss_of(net.inner, rows.cuda()).detach()) for rows in ROWS.split(12)] * 2
    net.forward = compiling.in_graphs(net.forward)
    options = {"learning_rate": 0, "per_device_train_batch_size": 4, "logging_steps": 1, "max_steps": 8}
    arguments = TrainingArguments(tmp_path, report_to=[], save_strategy="no", disable_tqdm=True, **options)
    arguments._n_gpu = 1
    data = [{"x": row, "labels": row[:1]} for row in ROWS]
    callback = FtkitCallback(planned_world_size=3, alone=True)
    trainer = Trainer(net, arguments, train_dataset=data, callbacks=[callback])
    trainer._get_train_sampler = lambda *_: range(len(ROWS))
    trainer.train()
    assert [line["loss"] for line in trainer.state.log_history[:8]] == pytest.approx(losses, abs=1e-3)


def accumulate_with_late_reductions(place, settings):
    """Return how far each step's gradients are from those of an unsharded twin."""
    net = nn.Sequential(nn.Linear(512, 512), nn.Tanh(), nn.Linear(512, 2)).cuda()
    twin, x = copy.deepcopy(net), torch.randn(8, 512).cuda()
    (2 * twin(x).square().mean()).backward()
    shard(net, units=[net[0], net[2]], mesh=init_device_mesh("cuda", (2,)))
    gaps = []
    with hsdp_world.manager(settings, planned_world_size=4) as manager:
        ftkit.replicate(manager, net)
        inner = torch.optim.SGD(net.parameters(), 0.0)
        model, optimizer, loader = ftkit.prepare(manager, net, inner, DataLoader(range(32)))
        for _ in manager.epochs(1):
            for index, item in ftkit.enumerate(loader):
                for _ in ftkit.parts(item):
                    net.set_is_last_backward(index % 2 == 1)
                    model(x).square().mean().backward()
                if index % 2:
                    for own, whole in zip(net.parameters(), twin.parameters(), strict=True):
                        right = whole.grad.chunk(2)[place.rank]
                        gaps.append(float((own.grad.to_local() - right).norm() / right.norm()))
                    optimizer.step()
                    optimizer.zero_grad()
    return gaps


def test_the_parts_wait_for_a_reduction_that_fsdp2_has_left_running(tmp_path, etcd_url):
    """ftkit copies and scales the gradients after a part, so the race would silently spoil them."""
    with closing(hsdp_world.World(tmp_path, etcd_url, groups=1, ranks=2, device="cuda")) as world:
        for gaps in world.run(accumulate_with_late_reductions):
            assert len(gaps) == 16
            assert max(gaps) < 1e-4


def draw_on_a_dtensor(place, settings):
    """Return what the job's first part draws after a random operation on a DTensor."""
    net = nn.Linear(4, 4).cuda()
    shard(net, mesh=init_device_mesh("cuda", (2,)))
    with hsdp_world.manager(settings, planned_world_size=2) as manager:
        ftkit.replicate(manager, net)
        _, loader = ftkit.prepare(manager, net, DataLoader(range(8)))
        for _ in ftkit.parts(next(iter(loader))):
            torch.rand_like(next(net.parameters()))
            drawn = torch.rand(1, device="cuda").item()
    return drawn


def test_a_first_random_operation_on_a_dtensor_leaves_each_rank_the_seed_of_its_part(tmp_path, etcd_url):
    with closing(hsdp_world.World(tmp_path, etcd_url, groups=1, ranks=2, device="cuda")) as world:
        first, second = world.run(draw_on_a_dtensor)
    assert first != second


def test_each_gpu_of_a_model_gets_a_seed_for_each_batch():
    if torch.cuda.device_count() < 2:
        pytest.skip("needs two GPUs")
    net = nn.ModuleList(nn.Linear(3, 1, device=f"cuda:{gpu}") for gpu in (1, 0))
    with ftkit.Manager(ftkit.ProcessGroupGloo(), planned_world_size=3, alone=True) as manager:
        _, loader = ftkit.prepare(manager, net, DataLoader(ROWS, 4))
        generators = torch.cuda.default_generators[:2]
        seeds = [one.initial_seed() for _ in ftkit.parts(next(iter(loader))) for one in generators]
    assert len(set(seeds)) == 6
