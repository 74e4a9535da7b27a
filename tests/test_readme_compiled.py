"""The README's script and the Trainers survive a kill with `torch.compile` and bfloat16, as on GPUs."""

import json
import os
import subprocess
import sys
from itertools import pairwise

import pytest
import torch

from tests.generated.job import IMPORTS, placement
from tests.runtime import warm
from tests.support import compiling, readme

pytestmark = pytest.mark.timeout(900)

NETWORK = """\
import torch

class Network(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(1, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 2))

    def forward(self, x):
        output = self.layers(x)
        assert output.dtype == torch.bfloat16
        return output.float()
"""
LIGHTNING = """\
import lightning
from ftkit.lightning import FtkitStrategy

class Module(lightning.LightningModule):
    if torch.__version__ < "2.16":  # torch 2.13 fails to compile Lightning's log, also without ftkit.
        log = torch.compiler.disable(lightning.LightningModule.log)

    def __init__(self):
        super().__init__()
        self.network = Network()

    def training_step(self, batch):
        loss = self.network(batch).square().mean()
        self.log("loss", loss, sync_dist=True)
        return loss

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())

torch.manual_seed(0)
model = torch.compile(Module(), backend=BACKEND)
loader = torch.utils.data.DataLoader(torch.linspace(-1, 1, 1600).unsqueeze(1), 16, shuffle=True)
options = dict(accelerator=DEVICE, devices=1, precision="bf16-mixed", max_epochs=3)
options |= dict(logger=False, enable_checkpointing=False, enable_progress_bar=False)
lightning.Trainer(strategy=FtkitStrategy(planned_world_size=2), **options).fit(model, loader)
"""
TRAINER = """\
import transformers
from ftkit.transformers import FtkitCallback

class Model(Network):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

torch.manual_seed(0)
model = Model()
options = dict(use_cpu=DEVICE == "cpu", bf16=True, torch_compile_backend=BACKEND, num_train_epochs=3)
options |= dict(per_device_train_batch_size=16, learning_rate=1e-3, save_strategy="no", disable_tqdm=True)
arguments = transformers.TrainingArguments("output", report_to=[], **options)
data = [{"x": x} for x in torch.linspace(-1, 1, 1600).unsqueeze(1)]
callbacks = [FtkitCallback(planned_world_size=2)]
transformers.Trainer(model, arguments, train_dataset=data, callbacks=callbacks).train()
"""
EDITS = {
    "1, 600)": "1, 640)",  # torch would compile again for a shorter last batch.
    "planned_world_size=6": "planned_world_size=2",
    "torch.nn.Linear(1, 2)": "torch.compile(Network().to(DEVICE), backend=BACKEND)",
    "epochs(5)": "epochs(8)",
    "model(part).square().mean().backward()": "with torch.autocast(DEVICE, torch.bfloat16):\n"
    "                loss = model(part.to(DEVICE)).square().mean()\n"
    "            loss.backward()",
}
FRONTS = ("plain", "lightning", "trainer")


def script_of(front):
    """Return a whole script. An absence raises a rank's parts from one to two."""
    if front != "plain":
        return {"lightning": LIGHTNING, "trainer": TRAINER}[front]
    source = readme.SCRIPT
    for old, new in EDITS.items():
        assert old in source
        source = source.replace(old, new)
    return source


def train(front, device, backend, folder, *, kills):
    """Return the commits of each process, and the weights of those that have finished."""
    folder.mkdir()
    lines = ["from tests.support import one_absence", f"one_absence.follow(kills={kills})"]
    lines += [f"DEVICE = {device!r}", f"BACKEND = {backend!r}", NETWORK, script_of(front)]
    (folder / "train.py").write_text("\n".join([*lines, "one_absence.save(model)\n"]), encoding="utf-8")
    flags = ["--groups=2", f"--max-restarts={int(kills)}"]
    env = {name: value for name, value in os.environ.items() if not name.startswith(("FTKIT_", "ETCDCTL_"))}
    env |= {"HF_HUB_OFFLINE": "1", "TORCHINDUCTOR_COMPILE_THREADS": "1"}
    loaded = IMPORTS[front]
    if device == "cuda":
        more, visible = placement(2)
        flags += more
        env |= visible
        loaded = ("tests.generated.before_cuda", *loaded)
    words = [sys.executable, "-m", "ftkit.cli.main", "launch", *flags, "--", "train.py"]
    with warm.forking(loaded):
        ran = subprocess.run(words, cwd=folder, env=env, capture_output=True, text=True, timeout=420)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    commits = [[*map(json.loads, path.read_text().splitlines())] for path in folder.glob("*.commits")]
    return commits, [torch.load(path) for path in folder.glob("*.weights")]


def cases():
    for front in FRONTS:
        mark = pytest.mark.slow if front == "plain" else pytest.mark.extended
        yield pytest.param(front, "cpu", "aot_eager", marks=mark)
    yield pytest.param("plain", "cpu", "inductor", marks=pytest.mark.extended)
    for front in FRONTS:
        yield pytest.param(front, "cuda", compiling.BACKEND, marks=[pytest.mark.gpu, pytest.mark.extended])


@pytest.mark.parametrize("front", FRONTS)
def test_the_scripts_still_fit_the_readme(front):
    compile(script_of(front), front, "exec")


@pytest.mark.parametrize(("front", "device", "backend"), [*cases()])
def test_a_kill_changes_no_weight_and_compiles_nothing_again(front, device, backend, tmp_path):
    """A compilation in an absence would stop the survivors for minutes."""
    (calm, _), (expected, _) = train(front, device, backend, tmp_path / "undisturbed", kills=False)
    commits, weights = train(front, device, backend, tmp_path / "killed", kills=True)
    assert sorted(sorted({step["members"] for step in steps}) for steps in commits) == [[1, 2], [2], [2]]
    for steps in commits:  # A compiled LightningModule also compiles again without a fault.
        assert 0 < steps[0]["graphs"] <= steps[-1]["graphs"] <= calm[-1]["graphs"]
        assert all(
            step["graphs"] == before["graphs"] for before, step in pairwise(steps) if step["members"] == 1
        )
    assert len(weights) == 2
    for found in weights:
        torch.testing.assert_close(found, expected)
