"""A kill of the writer at any point after its loop ends with a complete file or a failed job."""

from __future__ import annotations

import os
import signal
import uuid
from pathlib import Path

import pytest
import torch

from ftkit.dashboard.overview import overview
from ftkit.errors import FINAL_EXIT
from ftkit.etcd.client import Etcd, EtcdSettings
from tests.cli.conftest import Running, Start, eventually
from tests.support.launch_scripts import FAST, write

pytestmark = [pytest.mark.usefixtures("fork_server"), pytest.mark.timeout(240)]

NUM_STEPS = 3
SCRIPT = """
import io, pathlib, torch, ftkit

point, *options = sys.argv[1:]
killed, passed = pathlib.Path("killed"), pathlib.Path("passed")
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
manager = ftkit.Manager(handle_sigterm="unhandled" not in options)
replica, optimizer = ftkit.prepare(manager, model, optimizer)
is_victim = me == "trainer-0" and manager.settings.group_rank == 0 and not killed.exists()

def wait_for(condition):
    while not condition():
        time.sleep(0.01)

def reach(here):
    if here == point and is_victim:
        if "save" in point and {"after shutdown", "saves"}.isdisjoint(options):
            wait_for(passed.exists)
        if "peer ends first" in options:
            time.sleep(8)  # The peer waits five seconds for a last comparison.
        killed.write_text(str(os.getpid()))
        if "stop" in options:
            return time.sleep(4)  # The test stops the launcher meanwhile.
        wait_for(lambda: "host" not in options)
        os.kill(os.getpid(), signal.SIGKILL)

def save():
    if manager.writer:
        torch.save(model.state_dict(), data := io.BytesIO())
        reach("before the save")
        with open("final.pt", "wb", buffering=0) as file:
            file.write(data.getvalue()[:100])
            reach("in the save")
            file.write(data.getvalue()[100:])
        reach("after the save")
    if me != "trainer-0":
        passed.touch()

def steps():
    while manager.current_step() < 3:
        yield

for _ in steps() if "own loop" in options else manager.steps(3):
    optimizer.zero_grad()
    replica(torch.ones(1, 1)).sum().backward()
    optimizer.step()
    if optimizer.committed and not manager.settings.group_rank:
        print("trained", manager.current_step())
if "saves" in options:
    manager.save_checkpoint()
reach("after the loop")
if "evaluates" in options:
    manager.average_metrics({"loss": 1.0})
if "edits" in options:
    model.weight.data *= 2
if "after shutdown" in options:
    manager.shutdown()
save()
if me != "trainer-0" and {"after shutdown", "peer ends first", "stop"}.isdisjoint(options):
    wait_for(manager.errored)  # The peer evaluates until it knows of the death.
if "averages" in options:
    manager.average_metrics({"loss": 1.0})
if "logs" in options and manager.writer:
    print("done")
"""


def is_complete(folder: Path, weight: float = -NUM_STEPS, name: str = "final") -> bool:
    try:
        return bool(torch.load(folder / f"{name}.pt")["weight"].item() == weight)
    except (OSError, RuntimeError):
        return False


def case(*values: object, is_slow: bool = False) -> object:
    return pytest.param(*values, marks=pytest.mark.slow if is_slow else pytest.mark.extended)


@pytest.fixture
def job(etcd_url: str) -> tuple[str, ...]:
    return "--etcd", etcd_url, "--job", uuid.uuid4().hex


def state_of(job: tuple[str, ...]) -> str:
    with Etcd(EtcdSettings(endpoints=(job[1],))) as etcd:
        return overview(etcd, job[3]).state


def launch(
    start: Start, folder: Path, job: tuple[str, ...], point: str, options: str, *flags: object
) -> Running:
    script = write(folder / "train.py", SCRIPT)
    return start("launch", "--groups", 2, *job, *FAST, *flags, "--", script, point, *options.split(","))


STORES = ("--checkpoint-dir", "saved")


@pytest.mark.parametrize(
    ("point", "options", "flags"),
    [
        case("after the loop", "", ()),
        case("before the save", "", ()),
        case("in the save", "", (), is_slow=True),
        case("after the save", "", ()),
        case("in the save", "averages,logs", ()),
        case("in the save", "own loop,logs", ()),
        case("in the save", "peer ends first", ()),
        case("in the save", "", ("--min-replicas", 2)),
        case("in the save", "", ("--groups", 5)),
        case("in the save", "averages", ("--nproc-per-group", 2)),
        case("in the save", "", STORES),
        case("in the save", "edits", STORES),
        case("in the save", "own loop", STORES),
        case("in the save", "own loop,saves", (*STORES, "--groups", 1)),
        case("in the save", "after shutdown", (*STORES, "--min-replicas", 2), is_slow=True),
        case("in the save", "after shutdown", (*STORES, "--groups", 1)),
    ],
)
def test_the_restarted_writer_saves_the_final_state(
    start: Start, tmp_path: Path, job: tuple[str, ...], point: str, options: str, flags: tuple[object, ...]
) -> None:
    """It gets that state from a peer or a checkpoint, and trains nothing again."""
    run = launch(start, tmp_path, job, point, options, *flags)
    assert run.wait(200) == 0, run.text
    assert (tmp_path / "killed").exists()
    assert is_complete(tmp_path, -NUM_STEPS * (2 if "edits" in options else 1))
    assert len([line for line in run.out if "trainer-0" in line and line.endswith("trained 1")]) == 1
    assert state_of(job) == "finished"


@pytest.mark.parametrize("options", [case("after shutdown", is_slow=True), case("edits")])
def test_a_launch_fails_if_nobody_has_the_state_to_save(
    start: Start, tmp_path: Path, job: tuple[str, ...], options: str
) -> None:
    """The peer has left the job or changed its weights. Exit code 0 would say that the model is saved."""
    run = launch(start, tmp_path, job, "in the save", options)
    assert run.wait(200), run.text
    assert "the rest of the script has failed on trainer-0" in run.text
    assert run.out.count("[trainer-0] trained 1") == 1
    assert state_of(job) == "stopped"


@pytest.mark.parametrize(
    ("options", "code"), [case("host", 0), case("after shutdown,host", FINAL_EXIT, is_slow=True)]
)
def test_a_save_that_is_lost_with_its_host_is_repeated_or_reported(
    start: Start, tmp_path: Path, job: tuple[str, ...], options: str, code: int
) -> None:
    """No process is left there to record the failure, so only a record of success may count."""
    script = write(tmp_path / "train.py", SCRIPT)

    def run(name: str) -> Running:
        flags = "--replica-id", name, "--expected-replicas", 2
        return start("run", *job, *flags, "--", script, "in the save", *options.split(","))

    writer, peer = run("trainer-0"), run("trainer-1")
    killed = tmp_path / "killed"
    eventually(lambda: killed.exists() and killed.read_text(), "the save", 100)
    writer.signal(signal.SIGSTOP)
    os.kill(int(killed.read_text()), signal.SIGKILL)
    writer.signal(signal.SIGKILL)
    assert run("trainer-0").wait(100) == code
    assert peer.wait(100) == 0
    assert (state_of(job), is_complete(tmp_path)) == (("stopped", False) if code else ("finished", True))


@pytest.mark.parametrize(
    ("point", "options", "flags", "is_saved"),
    [
        case("in the save", "", (), True),
        case("after the loop", "", (), True),
        case("after the loop", "evaluates", (), True),
        case("after the loop", "evaluates,own loop", STORES, True),
        case("in the save", "after shutdown", (), False, is_slow=True),
        case("in the save", "unhandled", (), False),
        case("in the save", "", ("--grace", 1), False),
    ],
)
def test_a_launch_that_is_stopped_during_the_final_save_completes_it_or_fails(
    start: Start,
    tmp_path: Path,
    job: tuple[str, ...],
    point: str,
    options: str,
    flags: tuple[object, ...],
    is_saved: bool,
) -> None:
    """The script that has started the launch would otherwise go on with half a file."""
    run = launch(start, tmp_path, job, point, f"stop,{options}", *flags)
    eventually((tmp_path / "killed").exists, "the end of the loop", 100)
    run.signal(signal.SIGTERM)
    assert (run.wait(100) == 0, is_complete(tmp_path)) == (is_saved, is_saved), run.text
    assert is_saved or state_of(job) == "stopped"


@pytest.mark.slow
def test_a_restart_after_a_complete_save_exits_with_0(
    start: Start, tmp_path: Path, job: tuple[str, ...]
) -> None:
    """A supervisor may start a command again although it has succeeded."""
    script = write(tmp_path / "train.py", SCRIPT)
    for _ in range(2):
        run = start("run", *job, "--replica-id", "trainer-0", "--", script, "never", "after shutdown")
        assert run.wait(100) == 0, run.text
        assert state_of(job) == "finished"
    assert "nothing is left to do" in run.text
    assert is_complete(tmp_path)


DIES_ONCE = """
import pathlib, torch, ftkit

def save(name, weight):
    if name == "first" and not pathlib.Path("killed").exists():
        pathlib.Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    torch.save({"weight": weight.detach()}, f"{name}.pt")

def net():
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    return model
"""
TWO_TRAININGS = """
for name in ("first", "second"):
    if sys.argv[1] == "overtaken" and name == "first" and pathlib.Path("killed").exists():
        time.sleep(5)  # The peer begins the second training meanwhile.
    model = net()
    with ftkit.Manager() as manager:
        replica, optimizer = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters(), lr=1.0))
        for _ in manager.steps(3):
            optimizer.zero_grad()
            replica(torch.ones(1, 1)).sum().backward()
            optimizer.step()
        if sys.argv[1] == "inside" and manager.writer:
            save(name, model.weight)
        while name == "first" and sys.argv[1] == "inside" and not pathlib.Path("killed").exists():
            time.sleep(0.01)
    if sys.argv[1] != "inside" and manager.writer:
        save(name, model.weight)
"""


@pytest.mark.parametrize(
    ("place", "flags", "is_saved"),
    [
        case("inside", (), True),
        case("inside", STORES, True),
        case("outside", STORES, True, is_slow=True),
        case("overtaken", STORES, True, is_slow=True),
        case("outside", (), False),
    ],
)
def test_a_later_training_does_not_hide_a_lost_save(
    start: Start, tmp_path: Path, job: tuple[str, ...], place: str, flags: tuple[object, ...], is_saved: bool
) -> None:
    """The peer goes on to the second training, whose end says nothing about the first model."""
    script = write(tmp_path / "train.py", DIES_ONCE + TWO_TRAININGS)
    words = "--groups", 2, *job, *FAST, *flags
    run = start("launch", *words, "--", script, place, env={"FTKIT_JOIN_TIMEOUT": "60" if is_saved else "10"})
    assert (run.wait(200) == 0) == is_saved, run.text
    assert is_complete(tmp_path, name="first") == is_saved


FRONT_ENDS = {
    "lightning": """
import lightning
from ftkit.lightning import FtkitStrategy

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = net()
    def training_step(self, batch, index):
        return self.net(batch).mean()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1.0)
    def on_train_end(self):
        if sys.argv[1] == "inside" and self.trainer.is_global_zero:
            save("first", self.net.weight)

module = Module()
trainer = lightning.Trainer(
    strategy=FtkitStrategy(), accelerator="cpu", max_epochs=1, logger=False, enable_checkpointing=False
)
trainer.fit(module, torch.utils.data.DataLoader(torch.ones(6, 1)))
if sys.argv[1] == "outside" and trainer.is_global_zero:
    save("first", module.net.weight)
""",
    "transformers": """
import transformers
from ftkit.transformers import FtkitCallback

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.net = net()
    def forward(self, x):
        return {"loss": self.net(x).mean()}

class Saves(transformers.TrainerCallback):
    def on_train_end(self, args, state, control, **more):
        if sys.argv[1] == "inside" and state.is_world_process_zero:
            save("first", model.net.weight)

model = Model()
arguments = transformers.TrainingArguments(
    "out", num_train_epochs=1, per_device_train_batch_size=1, optim="sgd", learning_rate=1.0, use_cpu=True,
    lr_scheduler_type="constant", max_grad_norm=0, save_strategy="no", report_to=[],
)
data = [{"x": torch.ones(1)}] * 6
trainer = transformers.Trainer(model, arguments, train_dataset=data, callbacks=[Saves(), FtkitCallback()])
trainer.train()
if sys.argv[1] == "outside" and trainer.is_world_process_zero():
    save("first", model.net.weight)
""",
    "accelerate": """
from ftkit.accelerate import Accelerator

accelerator = Accelerator(cpu=True)
model = net()
loader = torch.utils.data.DataLoader(torch.ones(6, 1))
replica, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=1.0), loader)
for _ in accelerator.manager.epochs(1):
    for batch in loader:
        optimizer.zero_grad()
        accelerator.backward(replica(batch).mean())
        optimizer.step()
if sys.argv[1] == "inside" and accelerator.is_main_process:
    save("first", model.weight)
accelerator.wait_for_everyone()
accelerator.end_training()
if sys.argv[1] == "outside" and accelerator.is_main_process:
    save("first", model.weight)
""",
}


@pytest.mark.extended
@pytest.mark.parametrize(("place", "flags"), [("inside", ()), ("outside", STORES)])
@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_the_restarted_writer_saves_under_a_framework(
    start: Start, tmp_path: Path, job: tuple[str, ...], front_end: str, place: str, flags: tuple[object, ...]
) -> None:
    """The adapters choose the writer and leave the job at places of their own."""
    pytest.importorskip(front_end)
    script = write(tmp_path / "train.py", DIES_ONCE + FRONT_ENDS[front_end])
    run = start("launch", "--groups", 2, *job, *FAST, *flags, "--", script, place)
    assert run.wait(200) == 0, run.text
    assert is_complete(tmp_path, name="first"), run.text
