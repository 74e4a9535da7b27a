"""Generated scripts train the model of plain torch through their faults, and the port check is right."""

import json
import random
import subprocess
import sys
from pathlib import Path

import pytest

from tests.generated.checks import check, grade
from tests.generated.judge import judge
from tests.generated.mistakes import SCRIPTS, first_stage, ports
from tests.generated.spec import FRONTS, Fault, Spec, draw
from tests.simulation.seeds import commit

FRESH = 8
"""About a minute on two cores."""
FOUND = {
    "large-values-and-a-counter": Spec(
        values=("large tensor", "array"), buffers="counter", faults=(Fault("error", 2),)
    ),
    "unseeded-shuffle-and-a-tracker": Spec(
        front="accelerate", loader="shuffle", seeding="none", logger="tracker", faults=(Fault("kill", 2),)
    ),
    "a-hook-before-lightnings-closure": Spec(
        front="lightning", loader="sequential", buffers="counter", faults=(Fault("error", 2),)
    ),
    "a-metric-before-a-death": Spec(
        loader="shuffle",
        samples=40,
        epochs=4,
        seeding="rank",
        accumulate=2,
        scheduler="epoch",
        scales_rate=True,
        clips=True,
        values=("number", "list", "text", "tensor", "large tensor", "array"),
        buffers="batchnorm",
        head=("reset", "validate", "history"),
        tail=("validate", "history", "barrier"),
        logger="file",
        faults=(Fault("kill", 4, delay=24, absence=2),),
    ),
    "a-new-loader-after-a-resume": Spec(
        front="accelerate",
        loader="shuffle",
        renews_loader=True,
        checkpoint_every=4,
        faults=(Fault("total loss", 5),),
    ),
    "a-new-stream-in-each-epoch": Spec(
        loader="stream", renews_loader=True, scheduler="step", faults=(Fault("kill", 2, absence=2),)
    ),
    **{
        f"lightnings-hooks-within-a-step-and-a-{fault.kind}": Spec(
            front="lightning",
            loader="shuffle",
            samples=48,
            accumulate=3,
            values=("number",),
            ema=True,
            waits=fault.kind == "kill",
            faults=(fault,),
        )
        for fault in (Fault("kill", 2, delay=11, victim=1), Fault("freeze", 2, delay=2, victim=1))
    },
    **{
        f"a-heal-into-a-later-epoch-with-{front}": Spec(
            front=front,
            loader="shuffle",
            epochs=5,
            head=("anneal", "shrink", "history"),
            tail=("anneal", "shrink", "validate", "history"),
            faults=(Fault("freeze", 2, absence=3),),
        )
        for front in FRONTS
    },
    "sampler-of-one-rank": Spec(front="fabric", scheduler="step"),
}
"""Small scripts for faults that seeds have found. They stay the same when the generator changes."""
pytestmark = pytest.mark.timeout(400)


@pytest.mark.slow
@pytest.mark.parametrize("number", range(FRESH))
def test_a_script_of_this_commit_equals_plain_torch(number, etcd_url, tmp_path):
    seed = random.Random(commit()).randrange(10**9) + number
    verdict = judge(draw(seed), tmp_path, etcd_url)
    assert verdict.outcome == "equal", f"{verdict}\nscripts/generate.py --seed {seed} --shrink"


@pytest.mark.extended
@pytest.mark.parametrize("name", FOUND)
def test_a_script_that_has_failed_before_equals_plain_torch(name, etcd_url, tmp_path):
    verdict = judge(FOUND[name], tmp_path, etcd_url)
    assert (verdict.outcome, len(verdict.struck)) == ("equal", len(FOUND[name].faults)), verdict


@pytest.mark.slow
@pytest.mark.parametrize(("is_wrong", "noisy"), [(True, False), (True, True), (False, True)])
def test_the_check_is_right_about_a_sampled_port(is_wrong, noisy, tmp_path):
    """The sample has plain loops, which start fastest. `scripts/wrong_ports.py` checks all ports."""
    kind = (is_wrong, noisy, "plain")
    among = [port for port in ports() if (bool(port.mistake), port.spec.noisy, port.spec.front) == kind]
    port = random.Random(str(kind)).choice(among)
    result = check(port, tmp_path)
    assert grade(port, result).startswith("found" if is_wrong else "passed"), result


@pytest.mark.parametrize(
    "script",
    [
        pytest.param(name, marks=pytest.mark.slow if name == "counted" else pytest.mark.extended)
        for name in SCRIPTS
    ],
)
def test_a_script_that_keeps_torch_distributed_equals_torchrun_through_a_restart(script, tmp_path):
    """The tutorial promises this after three rules, for a job of one group."""
    port = first_stage(script)
    assert "dist.init_process_group" in port.source
    result = check(port, tmp_path, "--groups", "1", "--nproc-per-group", "2")
    assert grade(port, result) == "passed", result
    assert "identical batches" not in (tmp_path / "output.jsonl").read_text()


@pytest.mark.extended
@pytest.mark.timeout(400)
def test_a_continued_search_repeats_a_failed_script_that_it_would_not_draw_again(tmp_path):
    """The search would otherwise pass without a repair."""
    journal, spec = tmp_path / "journal", repr(Spec(faults=(Fault("error", 2),)))
    journal.write_text(json.dumps({"spec": spec, "outcome": "failed"}) + "\n")
    script = Path(__file__).parents[2] / "scripts/generate.py"
    subprocess.run([sys.executable, script, "--seeds", "0", "--journal", journal], check=True)
    rows = [json.loads(line) for line in journal.read_text().splitlines()]
    assert [(row["spec"], row["outcome"]) for row in rows] == [(spec, "failed"), (spec, "equal")]
