"""On a machine with one GPU, the README's commands share that GPU without any flag."""

import json
import re

import pytest

from ftkit.checkpoint.store import CheckpointStore
from ftkit.launcher.gpus import SHARING
from tests.generated.job import gpus
from tests.gpu.job import assert_ends_well, running
from tests.support import readme

pytestmark = [pytest.mark.gpu, pytest.mark.extended, pytest.mark.timeout(900)]

ON_GPU = {
    "Linear(1, 2)": "Linear(1, 2).cuda()",
    "model(part)": "model(part.cuda())",
    "epochs(5)": "epochs(1)",
}
DDP = """\
import os, torch

torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
torch.distributed.init_process_group("nccl")
torch.manual_seed(0)
data = torch.linspace(-1, 1, 600).unsqueeze(1)
loader = torch.utils.data.DataLoader(data, 16, sampler=torch.utils.data.DistributedSampler(data))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 2).cuda())
optimizer = torch.optim.AdamW(model.parameters())
for batch in loader:
    optimizer.zero_grad()
    model(batch.cuda()).square().mean().backward()
    optimizer.step()
"""
LIGHTNING = """\
import lightning, torch
{imports}

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 2)

    def training_step(self, batch):
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())

torch.manual_seed(0)
loader = torch.utils.data.DataLoader(torch.linspace(-1, 1, 640).unsqueeze(1), 16)
options = dict(max_epochs=1, logger=False, enable_checkpointing=False, enable_progress_bar=False)
lightning.Trainer({layout}, **options).fit(Module(), loader)
"""


def edited(source, edits):
    for old, new in edits.items():
        assert old in source
        source = source.replace(old, new)
    return source


def ftkit(folder, *words, front="plain", **variables):
    """Run a command as if the machine had only its first GPU, and return its output."""
    one = {"CUDA_VISIBLE_DEVICES": gpus()[0], **variables}
    with running(folder, "-m", "ftkit.cli.main", *words, front=front, **one) as command:
        assert_ends_well(command, 800)
    output = (folder / "log").read_text()
    assert output.count(SHARING) == 1
    return output


def test_three_replicas_train_the_readmes_script(tmp_path):
    ending = "\nprint('replicas:', manager.num_participants())\n"
    (tmp_path / "train.py").write_text(edited(readme.SCRIPT, ON_GPU) + ending)
    words = re.search(r"(?m)^    ftkit (launch .*)", readme.TEXT)[1].split()
    assert ftkit(tmp_path, *words).count("replicas: 3") == 3
    assert CheckpointStore(str(tmp_path / "checkpoints")).checkpoints()[0].step == 7


def plain_scripts():
    sampler = "sampler=torch.utils.data.DistributedSampler(data, num_replicas=1, rank=0)"
    return DDP, edited(readme.SCRIPT, ON_GPU | {"shuffle=True": sampler})


def lightning_scripts():
    original = LIGHTNING.format(imports="", layout='strategy="ddp", devices=2')
    imports = "from ftkit.lightning import FtkitStrategy"
    return original, LIGHTNING.format(imports=imports, layout="strategy=FtkitStrategy()")


@pytest.mark.parametrize(("front", "scripts"), [("plain", plain_scripts), ("lightning", lightning_scripts)])
def test_the_port_check_compares_with_a_reference_that_expects_two_gpus(front, scripts, tmp_path):
    for name, source in zip(("original.py", "train.py"), scripts(), strict=True):
        (tmp_path / name).write_text(source)
    words = ["check-port", "--reference=original.py", "--", "train.py"]
    # The frameworks build DDP on a stream for which nothing waits.
    allowed = {"EMULATED_NCCL_ALLOW": "race"} if front == "lightning" else {}
    assert re.search(r"(?m)^reference +ok", ftkit(tmp_path, *words, front=front, **allowed))


def test_the_demo_survives_its_faults_on_the_gpu(tmp_path):
    ftkit(tmp_path, "demo", "--seconds=15", "--out=demo")
    assert json.loads((tmp_path / "demo/report.json").read_text())["ok"]
    assert "--device cuda" in "".join(path.read_text() for path in tmp_path.glob("demo/logs/*.log"))
