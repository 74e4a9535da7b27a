"""Run the manual's complete scripts and the examples on GPUs, with the edits that a user would make."""

import importlib.util
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.generated.job import placement
from tests.support import programs

pytestmark = pytest.mark.timeout(900)

ROOT = Path(__file__).parent.parent
MODEL = {r"(?m)^(\s*model = (torch\.nn|nn|Model).*)": r"\1.cuda()"}
BATCH = {r"model\(batch\)": "model(batch.cuda())"}
PART = {r"model\(part\)": "model(part.cuda())"}
EDITS = {
    "README.md": MODEL | PART | {r"epochs\(5\)": "epochs(2)"},
    "CHECKPOINTS": MODEL | PART | {"4096": "256", "=250": "=10"},
    "docs/without-a-plan.md": MODEL | BATCH | {"4096": "256", "=100": "=5"},
    "EXPLICIT_WRAPPERS": MODEL | {r"\(inputs\) - targets": "(inputs.cuda()) - targets.cuda()"},
    "docs/frameworks.md": {},
    "docs/gpus.md": PART
    | {
        r'dist.init_process_group\("gloo"\)': "import os\n"
        'torch.cuda.set_device(int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())\n'
        'dist.init_process_group("nccl")',
        '"cpu"': '"cuda"',
        r"epochs\(2\)": "epochs(1)",
    },
    "examples/ddp_ported.py": MODEL | {r"\(x\), y": "(x.cuda()), y.cuda()", r"\[:200\]": "[:200].cuda()"},
    "examples/grpo.py": {r"(?m)^(?=model =)": 'torch.set_default_device("cuda")\n'},
    "examples/language_model.py": MODEL
    | {r"(model\(letters|following.flatten\(\)|mask\(LENGTH\))": r"\1.cuda()", "40_000": "8_000"},
    "examples/ignite.py": MODEL | {r"\(x\), y": "(x.cuda()), y.cuda()", r"(Accuracy\(\)})": r'\1, "cuda"'},
    "examples/finetuning.py": {"use_cpu=True": "use_cpu=False", ":448": ":48"},
    "examples/forecasting.py": {'"cpu"': '"cuda"', "max_epochs=3": "max_epochs=1"},
}
"""The patterns and replacements that move each script to its GPU, and that shorten it.

A name in capitals is a program in tests/support/programs.py.
"""
NEEDS = {"examples/ignite.py": ["ignite"], "examples/forecasting.py": ["pytorch_forecasting"]}
"""The packages that a machine for `make gpu` may lack."""
ENDING = """
import torch
print("allocations:", torch.cuda.memory_stats()["allocation.all.allocated"])
"""


def blocks_of(name):
    return re.findall(r"(?ms)^```(?:python|diff)\n(.*?)^```", (ROOT / name).read_text(encoding="utf-8"))


def edited(name):
    source = getattr(programs, name) if name.isupper() else (ROOT / name).read_text(encoding="utf-8")
    if name.endswith(".md"):
        source = next(block for block in blocks_of(name) if "import torch\n" in block)
    for pattern, replacement in EDITS[name].items():
        source, count = re.subn(pattern, replacement, source)
        assert count, f"{name} no longer has {pattern}"
    return source


def need(*packages):
    if missing := [name for name in packages if not importlib.util.find_spec(name)]:
        pytest.skip(f"needs {', '.join(missing)}")


def train(source, folder, ranks=1):
    (folder / "train.py").write_text(source + ENDING, encoding="utf-8")
    flags, visible = placement(2, ranks)
    words = [sys.executable, "-m", "ftkit.cli.main", "launch", *flags, "--max-restarts=0", "--", "train.py"]
    env = {name: value for name, value in os.environ.items() if not name.startswith(("FTKIT_", "ETCDCTL_"))}
    env |= visible | {"HF_HUB_OFFLINE": "1"}
    ran = subprocess.run(words, cwd=folder, env=env, capture_output=True, text=True, check=False, timeout=800)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert len(re.findall(r"allocations: \d{3}", ran.stdout)) == 2 * ranks, "each rank must train on its GPU"


@pytest.mark.parametrize("name", EDITS)
def test_the_edits_still_fit_the_script(name):
    """CI has no GPU, and would otherwise not notice a script that has moved or changed."""
    compile(edited(name), name, "exec")


@pytest.mark.gpu
@pytest.mark.extended
@pytest.mark.usefixtures("fork_server")
@pytest.mark.parametrize("name", EDITS)
def test_a_script_trains_on_two_replicas(name, tmp_path):
    need(*NEEDS.get(name, ()))
    train(edited(name), tmp_path, ranks=2 if name == "docs/gpus.md" else 1)


LANES = """\
import torch
from datasets import load_dataset
from torch.utils.data import DataLoader
import ftkit

files = {files}
tokenize = lambda row: {{"ids": [*row["text"].encode()]}}
pack_tokens = lambda rows: (torch.tensor(row["ids"]) for row in rows)
model = torch.nn.Embedding(256, 2).cuda()
optimizer = torch.optim.AdamW(model.parameters())
{recipe}
with ftkit.Manager() as manager:
    model, optimizer, loader = ftkit.prepare(manager, model, optimizer, loader)
    for epoch in manager.epochs(1):
        for batch in loader:
            optimizer.zero_grad()
            model(batch.cuda()).square().mean().backward()
            optimizer.step()
"""


@pytest.mark.gpu
@pytest.mark.extended
@pytest.mark.usefixtures("fork_server")
def test_the_recipe_for_lanes_trains_with_its_workers(tmp_path):
    need("datasets")
    import pyarrow.parquet

    files = [f"{number}.parquet" for number in range(4)]
    for name in files:
        pyarrow.parquet.write_table(pyarrow.table({"text": [name] * 64}), tmp_path / name)
    recipe = next(block for block in blocks_of("docs/data.md") if "pack_tokens" in block)
    train(LANES.format(files=files, recipe=recipe), tmp_path)
