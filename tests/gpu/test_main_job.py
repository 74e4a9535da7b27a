"""The README's script and the language model survive faults over NCCL, on one GPU or on several."""

import pytest
import torch

from ftkit.lab.demo.beside import TOLERANCE, _weights
from tests.gpu import scripts
from tests.gpu.job import ROOT, assert_ends_well, launched, running

pytestmark = pytest.mark.timeout(900)

LANGUAGE_MODEL = f"""\
import runpy, sys
from tests.gpu import commits

commits.follow()
sys.path.insert(0, {str(ROOT / "examples")!r})
runpy.run_path(sys.path[0] + "/train_lm.py", run_name="__main__")
"""


@pytest.mark.gpu
@pytest.mark.extended
def test_the_language_model_ends_with_the_weights_of_its_undisturbed_run_after_a_kill(tmp_path):
    (tmp_path / "train.py").write_text(LANGUAGE_MODEL)
    script = [tmp_path / "train.py", "--device=cuda", "--planned-world-size=6", "--float64", "--steps=100"]
    script += ["--width=48", "--layers=2", "--context=32", "--batch-size=4"]
    with running(
        tmp_path / "undisturbed", *script, FTKIT_ALONE="1", FTKIT_CHECKPOINT_DIR="checkpoints"
    ) as alone:
        with launched(tmp_path / "job", script, groups=3) as job:
            job.kill_one()
            job.finish()
        assert_ends_well(alone)
    found, expected = (_weights(tmp_path / name / "checkpoints", 100) for name in ("job", "undisturbed"))
    print(f"the weights differ by {(found - expected).abs().max():.0e}")
    torch.testing.assert_close(found, expected, rtol=0, atol=TOLERANCE)


CASES = [
    ("plain", True),
    *((front, False) for front in scripts.FRONTS),
    ("trainer", True),
    ("lightning", True),
]
NAMES = [f"{front} in graphs and bfloat16" if in_graphs else front for front, in_graphs in CASES]


@pytest.mark.parametrize(("front", "in_graphs"), CASES, ids=NAMES)
def test_the_scripts_still_fit_the_readme(front, in_graphs):
    """CI has no GPU, and would otherwise not notice that the README has changed."""
    for write in (scripts.port, scripts.plain_torch):
        compile(write(front, 6, in_graphs=in_graphs), front, "exec")


@pytest.mark.gpu
@pytest.mark.extended
@pytest.mark.parametrize(("front", "in_graphs"), CASES, ids=NAMES)
def test_a_kill_a_freeze_and_a_total_loss_leave_the_weights_of_plain_torch(front, in_graphs, tmp_path):
    """bfloat16 would amplify another order of additions, so those jobs add only two gradients."""
    plan = 2 if in_graphs else 6
    groups, ranks = (2, 2) if front == "fsdp2" else (min(plan, 3), 1)
    for write in (scripts.port, scripts.plain_torch):
        (tmp_path / f"{write.__name__}.py").write_text(write(front, plan, in_graphs=in_graphs))
    with running(tmp_path / "torch", tmp_path / "plain_torch.py", front=front) as oracle:
        with launched(
            tmp_path / "job", [tmp_path / "port.py"], groups=groups, ranks=ranks, front=front
        ) as job:
            job.kill_one()
            job.freeze_one()
            job.kill_all()
            job.finish()
        assert_ends_well(oracle)
    [expected] = map(torch.load, tmp_path.glob("torch/*.weights"))
    found = [*map(torch.load, tmp_path.glob("job/*.weights"))]
    assert len(found) == groups * ranks
    difference = max((a - b).abs().max() for a, b in zip(found[0], expected, strict=True))
    print(f"the weights differ by {difference:.0e}")
    torch.testing.assert_close(found, [expected] * len(found), rtol=0, atol=1e-5)
