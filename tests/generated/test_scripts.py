"""Generated scripts train the model of plain torch through their faults, and the port check is right."""

import random

import pytest

from tests.generated.checks import check, grade
from tests.generated.judge import judge
from tests.generated.known import fresh_seeds
from tests.generated.mistakes import ports
from tests.generated.spec import Fault, Spec, draw

FRESH = 8
"""About a minute on two cores."""
FOUND = {
    "large-values-and-a-counter": Spec(
        values=("large tensor", "array"), buffers="counter", faults=(Fault("error", 2),)
    ),
    "unseeded-shuffle-and-a-tracker": Spec(
        front="accelerate", loader="shuffle", seeding="none", logger="tracker", faults=(Fault("kill", 2),)
    ),
    "sampler-of-one-rank": Spec(front="fabric", scheduler="step", planned_epochs=True),
}
"""Small scripts for faults that seeds have found. They stay the same when the generator changes."""
pytestmark = pytest.mark.timeout(400)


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
