"""Each kind of loop tells the job's last step and its epoch to the keeper."""

import pytest
import torch
from torch.utils.data import DataLoader

import ftkit
from ftkit.core.course import Course, CourseWatch

pytestmark = pytest.mark.slow

DATA = [{"x": torch.ones(2), "labels": torch.zeros(1)}] * 24


class Net(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x) - labels).square().mean()}


@pytest.fixture
def told(monkeypatch):
    """Return the list of all courses, with a report in each step."""
    courses, add = [], CourseWatch.add
    monkeypatch.setattr("ftkit.runtime.features.meter.REPORT_S", 0.0)
    monkeypatch.setattr(
        CourseWatch, "add", lambda self, *args: (add(self, *args), courses.append(self.course))
    )
    monkeypatch.setenv("FTKIT_ALONE", "1")
    return courses


@pytest.mark.parametrize("loop", ["prepared", "ftkit", "steps"])
def test_a_plain_loop(told, loop):
    net = Net(2, 1)
    with ftkit.Manager() as manager:
        model, optimizer = ftkit.prepare(manager, net, torch.optim.SGD(net.parameters(), 0.01))
        if loop == "steps":
            batches = (DATA[0] for _ in manager.steps(18))
        else:
            is_own = loop == "ftkit"
            loader = (
                ftkit.DataLoader(manager, DATA, 4) if is_own else ftkit.prepare(manager, DataLoader(DATA, 4))
            )
            batches = (batch for _ in manager.epochs(3) for batch in loader)
        for batch in batches:
            optimizer.zero_grad()
            model(**batch)["loss"].backward()
            optimizer.step()
    assert {course.num_steps for course in told[2:]} == {18}
    assert told[-1] == (
        Course(num_steps=18) if loop == "steps" else Course(num_steps=18, epoch=2, num_epochs=3)
    )


@pytest.mark.parametrize(("limits", "last"), [({"max_epochs": 3}, 9), ({"max_epochs": 9, "max_steps": 8}, 8)])
@pytest.mark.filterwarnings("ignore")
def test_lightning(told, tmp_path, limits, last):
    import lightning

    from ftkit.lightning import FtkitStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net(2, 1)

        def training_step(self, batch):
            return self.net(**batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01)

    options = {"accelerator": "cpu", "accumulate_grad_batches": 2, "default_root_dir": tmp_path}
    lightning.Trainer(strategy=FtkitStrategy(), **options, **limits).fit(Module(), DataLoader(DATA, 4))
    assert {course.num_steps for course in told[3:]} == {last}
    assert told[-1].epoch == 2


@pytest.mark.filterwarnings("ignore")
def test_the_trainer(told, tmp_path):
    from transformers import Trainer, TrainingArguments

    from ftkit.transformers import FtkitCallback

    args = TrainingArguments(tmp_path, num_train_epochs=3, per_device_train_batch_size=4, use_cpu=True)
    Trainer(Net(2, 1), args, train_dataset=DATA, callbacks=[FtkitCallback()]).train()
    assert {course.num_steps for course in told[2:]} == {18}
    assert told[-1] == Course(num_steps=18, epoch=2, num_epochs=3)
