"""A script that declares its experiment restarts without a warning, and resumes no other experiment."""

import signal

import pytest

from tests.cli.conftest import eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fork_server"), pytest.mark.timeout(400)]

SCRIPT = """
import json, os, sys, time, torch, ftkit
config = json.load(open("conf.json")) | {"arguments": sys.argv[1:]}
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), float(os.environ.get("RATE", 1)))
excluded = ["arguments", *os.environ.get("EXCLUDED", "").split()]
with ftkit.Manager(config=config, config_exclude_keys=excluded) as manager:
    model, optimizer = ftkit.prepare(manager, model, optimizer)
    for step in manager.steps(int(sys.argv[1])):
        optimizer.zero_grad()
        model(torch.ones(1) * config["loss"]["scale"]).backward()
        optimizer.step()
        print("stepped")
        time.sleep(0.05)
    # The ranks share an unbuffered stream, as under torchrun, so a line must be one write.
    sys.stdout.write(f"weight {model.module.weight.item()}\\n")
"""


@pytest.fixture
def edit(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    return lambda scale: (tmp_path / "conf.json").write_text(f'{{"loss": {{"scale": {scale}}}}}')


@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.extended)])
def test_a_changed_declaration_is_refused_and_each_advice_works(start, edit, ranks):
    def submit(*words, **env):
        env = {"FTKIT_CHECKPOINT_DIR": "saved", **env}
        run = start("run", "--standalone", "--nproc-per-node", ranks, "train.py", *words, env=env)
        code = run.wait(120)
        assert ("experiment" in run.text) == (code == 2), run.text
        return run.out[-1].rpartition("weight ")[2] if code == 0 else run.text

    edit(1)
    assert submit(2, "--name=12:00") == "-2.0"
    assert submit(3, "--name=12:05", "--resume") == submit(3, "--name=12:10") == "-3.0"
    assert "lr of SGD is 2.0 here, and 1.0 in the checkpoint" in submit(4, RATE="2")
    edit(10)
    assert "in the key loss.scale. To train it from the start" in submit(4)
    assert submit(4, FTKIT_JOB="new", FTKIT_CHECKPOINT_DIR="new") == "-40.0"
    assert submit(4, FTKIT_JOB="on", FTKIT_CHECKPOINT_DIR="on", FTKIT_RESUME_FROM="saved") == "-13.0"
    assert submit(4, EXCLUDED="loss") == "-13.0"
    assert submit(5, RATE="2", FTKIT_ACCEPT_CHANGES="1") == "-33.0"


@pytest.mark.extended
def test_a_rolling_update_changes_the_declaration_once_it_is_accepted(start, edit, own_etcd):
    env = {"FTKIT_ETCD": own_etcd.url, "FTKIT_JOB": "j", "FTKIT_CHECKPOINT_DIR": "saved"}
    env["FTKIT_PLANNED_BATCH"] = "0"  # The script has no parts, and each replica trains alone for a while.

    def launch(name, *flags):
        return start("run", "--replica-id", name, *flags, "--", "train.py", 10**6, f"--name={name}", env=env)

    def submit(name, *flags):
        run = launch(name, *flags)
        eventually(lambda: run.text.count("stepped") > 5, "the replica trains", 120)
        return run

    def stop(run):
        run.signal(signal.SIGTERM)
        run.wait(120)

    edit(1)
    a, b = submit("a"), submit("b")
    assert "experiment" not in a.text + b.text
    edit(2)
    stop(a)
    refused = launch("a")
    assert refused.wait(120) == 2
    assert "it differs from b in the key loss.scale" in refused.text
    a = submit("a", "--accept-changes")
    stop(b)
    b = submit("b")
    stop(a)
    stop(b)
    assert "experiment" not in b.text + submit("a").text


FRONT_ENDS = {
    "lightning": """
import lightning
from ftkit.lightning import FtkitStrategy
class Module(lightning.LightningModule):
    def training_step(self, batch):
        return self.model(batch["x"]).sum()
    def configure_optimizers(self):
        return optimizer
module = Module()
module.model = model
lightning.Trainer(strategy=FtkitStrategy(**declared), max_epochs=1, logger=False).fit(module, loader)
""",
    "fabric": """
import lightning
from ftkit.lightning.fabric import FtkitStrategy
fabric = lightning.Fabric(strategy=FtkitStrategy(**declared))
fabric.launch()
model, optimizer = fabric.setup(model, optimizer)
for batch in fabric.setup_dataloaders(loader):
    optimizer.zero_grad()
    fabric.backward(model(batch["x"]).sum())
    optimizer.step()
""",
    "accelerate": """
from ftkit.accelerate import Accelerator
accelerator = Accelerator(**declared)
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
for batch in loader:
    optimizer.zero_grad()
    accelerator.backward(model(batch["x"]).sum())
    optimizer.step()
""",
    "transformers": """
import transformers
from ftkit.transformers import FtkitCallback
class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).sum()}
arguments = transformers.TrainingArguments("out", max_steps=2, report_to=[], run_name=sys.argv[2])
callback = FtkitCallback(**declared | {"config": declared["config"] | {"trainer": arguments}})
transformers.Trainer(Model(1, 1), arguments, train_dataset=loader.dataset, callbacks=[callback]).train()
""",
    "torchft": """
from ftkit.torchft import Manager
with Manager(min_replica_size=1, state={"model": model}, **declared) as manager:
    while manager.current_step() < 2:
        manager.start_quorum()
        manager.should_commit()
""",
}
COMMON = """
import sys, torch
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loader = torch.utils.data.DataLoader([{"x": torch.ones(1)}] * 16, 8)
declared = {
    "config": {"data": sys.argv[1], "name": sys.argv[2]},
    "config_exclude_keys": ["name", "trainer.run_name"],
}
"""


@pytest.mark.extended
@pytest.mark.parametrize("name", FRONT_ENDS)
def test_each_adapter_takes_the_declaration(start, tmp_path, name):
    (tmp_path / "train.py").write_text(COMMON + FRONT_ENDS[name])

    def submit(*words):
        run = start("run", "--standalone", "--checkpoint-dir=saved", "train.py", *words)
        return run.wait(180), "another experiment" in run.text, "in the key data." in run.text

    assert submit("books", "first") == submit("books", "second") == (0, False, False)
    assert submit("code", "first") == (2, True, True)
