"""Generated scripts train the model of plain torch through their faults, and the port check is right."""

import random
from itertools import count, islice

import pytest

from tests.generated.checks import check, grade
from tests.generated.judge import judge
from tests.generated.mistakes import ports
from tests.generated.spec import Fault, Spec, draw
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
        planned_epochs=True,
        faults=(Fault("kill", 4, delay=24, absence=2),),
    ),
    "a-new-loader-after-a-resume": Spec(
        front="accelerate",
        loader="shuffle",
        renews_loader=True,
        checkpoint_every=4,
        faults=(Fault("total loss", 5),),
    ),
    "sampler-of-one-rank": Spec(front="fabric", scheduler="step", planned_epochs=True),
}
"""Small scripts for faults that seeds have found. They stay the same when the generator changes."""
pytestmark = pytest.mark.timeout(400)


def is_settled(spec):
    """Return whether enough specs of this kind have passed for a failure to point at a recent change.

    Widen this after a long run of `scripts/generate.py` without a failure.
    """
    is_simple = spec.front == "plain" and spec.ranks == 1 and not (spec.workers or spec.stops_early)
    kinds = {fault.kind for fault in spec.faults}
    has_uneven_steps = spec.accumulate > 1 or (spec.loader, spec.scheduler) == ("stream", "step")
    return (
        is_simple
        and kinds <= {"kill", "error"}
        and not (has_uneven_steps and "kill" in kinds and not spec.waits)
    )


def fresh_seeds(number):
    """Return seeds of settled specs that follow from the commit's hash."""
    first = random.Random(commit()).randrange(10**9)
    return [*islice((seed for seed in count(first) if is_settled(draw(seed))), number)]


@pytest.mark.slow
@pytest.mark.parametrize("number", range(FRESH))
def test_a_script_of_this_commit_equals_plain_torch(number, etcd_url, tmp_path):
    seed = fresh_seeds(FRESH)[number]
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
