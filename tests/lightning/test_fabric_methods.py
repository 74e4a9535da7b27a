"""Under Fabric, `training_step` and marked methods count as forward passes, as they do with DDP."""

import copy

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from ftkit.lightning.fabric import FtkitStrategy

pytestmark = pytest.mark.slow


class Student(nn.Module):
    """Has no `forward`, and updates its teacher and a counter before it computes the loss."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.student, self.teacher = nn.Linear(2, 2), nn.Linear(2, 2).requires_grad_(False)
        self.register_buffer("seen", torch.zeros(()))

    def training_step(self, batch):
        self.seen += len(batch)
        self.teacher.weight.data = self.teacher.weight.data.lerp(self.student.weight.data, 0.3)
        self.dtype_of_output = (output := self.student(batch)).dtype
        return (output - self.teacher(batch)).square().mean()

    def marked(self, batch):
        return self.training_step(batch)

    def unmarked(self, batch):
        return self.student(batch)


def launch(**options):
    lightning = pytest.importorskip("lightning", reason="needs the extra `lightning`")
    strategy = FtkitStrategy(alone=True, handle_sigterm=False)
    fabric = lightning.Fabric(accelerator="cpu", strategy=strategy, **options)
    fabric.launch()
    return fabric


@pytest.mark.parametrize("method", ["training_step", "marked"])
def test_a_failed_step_is_undone_in_the_teacher_the_buffers_and_a_guarded_average(method):
    """Otherwise each fault moves a momentum encoder once more than in plain torch."""
    batches = torch.linspace(-1, 1, 24).reshape(6, 2, 2)
    plain = Student()
    expected, optimizer = copy.deepcopy(plain.student), torch.optim.SGD(plain.parameters(), 0.1)
    for batch in batches:
        optimizer.zero_grad()
        plain.training_step(batch).backward()
        optimizer.step()
        expected.weight.data.lerp_(plain.student.weight.data, 0.5)

    fabric, net = launch(), Student()
    average = fabric.setup_module(copy.deepcopy(net.student).requires_grad_(False))
    model, optimizer = fabric.setup(net, torch.optim.SGD(net.parameters(), 0.1))
    model.mark_forward_method("marked")
    loader = fabric.setup_dataloaders(DataLoader(batches.flatten(0, 1), 2))
    with fabric.strategy.manager as manager:
        for _ in fabric.strategy.epochs(1):
            for attempt, batch in enumerate(loader):
                optimizer.zero_grad()
                fabric.backward(getattr(model, method)(batch))
                if attempt == 3:
                    manager.report_error(RuntimeError("on purpose"))
                optimizer.step()
                if optimizer.committed:
                    average.weight.data.lerp_(net.student.weight.data, 0.5)
    assert attempt == len(batches)
    torch.testing.assert_close(net.state_dict(), plain.state_dict())
    torch.testing.assert_close(average.weight, expected.weight)


def test_only_the_forward_methods_run_in_the_chosen_precision():
    fabric, net = launch(precision="bf16-mixed"), Student()
    model = fabric.setup_module(net)
    with fabric.strategy.manager, torch.no_grad():
        model.training_step(torch.ones(1, 2))
        assert net.dtype_of_output == torch.bfloat16
        assert model.unmarked(torch.ones(1, 2)).dtype == torch.float32
        assert not hasattr(model, "validation_step")
