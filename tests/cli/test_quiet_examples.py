"""A right script gets no warning, although one of its replicas imports slowly."""

import importlib.util
from pathlib import Path

import pytest

from tests.support.alarms import false_alarms

ROOT = Path(__file__).parents[2]
WRAPPER = """
import os, runpy, sys, time
sys.path.append({root!r})
from tests.support.alarms import mark
mark()
time.sleep(12 * int(os.environ["FTKIT_REPLICA_INDEX"]))
sys.path.insert(0, os.path.dirname({script!r}))
sys.argv += ["--steps", "20"] * {script!r}.endswith("train_lm.py")
runpy.run_path({script!r}, run_name="__main__")
"""
NEEDS = {"finetuning": "transformers", "forecasting": "pytorch_forecasting", "ignite": "ignite"}
OTHERS = {"ddp", "gossip", "peers", "ray_train", "tiny_lm", "train_titan", "train_titan_recipe"}
"""These have no manager, or need Ray or torchtitan."""
EXAMPLES = sorted({path.stem for path in (ROOT / "examples").glob("*.py")} - OTHERS)

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.timeout(600)]


def launch(start, tmp_path, script):
    (tmp_path / "train.py").write_text(WRAPPER.format(root=str(ROOT), script=str(script)))
    job = start("launch", "--groups", 2, "--checkpoint-dir", "checkpoints", "--", "train.py")
    assert job.wait(500) == 0, job.text
    return job.text


@pytest.mark.parametrize("name", EXAMPLES)
def test_an_example_gets_no_warning(start, tmp_path, name):
    if importlib.util.find_spec(NEEDS.get(name, "torch")) is None:
        pytest.skip(f"{NEEDS[name]} is not installed")
    text = launch(start, tmp_path, ROOT / f"examples/{name}.py")
    assert false_alarms(text, has_faults=False) == [], text
    assert "does not use ftkit" not in text
    assert "all 2 replica groups ended well" in text


def test_a_warning_would_be_noticed(start, tmp_path):
    right = (ROOT / "examples/ddp_ported.py").read_text()
    wrong = right.replace("optimizer.step()", "optimizer.step(); torch.distributed.barrier()")
    (tmp_path / "wrong.py").write_text(wrong)
    assert "barrier" in " ".join(
        false_alarms(launch(start, tmp_path, tmp_path / "wrong.py"), has_faults=True)
    )
