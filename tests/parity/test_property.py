"""Any combination of model, loop and moment of a kill gives the result of torch's DDP.

To try other seeds: `PARITY_SEEDS=100:300 pytest tests/parity/test_property.py -m ''`.
"""

import os
import random

import pytest

from tests.parity import harness
from tests.parity.catalog import MOMENTS, Situation

SEEDS = range(*map(int, os.environ.get("PARITY_SEEDS", "0:8").split(":")))
IN_CHECK = (0, 2, 5, 7)
"""The seeds that are not marked `extended`. They cover each moment and each victim."""

LAYERS = ["checkpoint", "complex", "dropout", "experts", "frozen", "spectral_norm", "tied", "transposed"]
LAYERS += ["batch_norm", "codebook", "growing_buffer"]
HABITS = [
    "accumulation",
    "bucket_views",
    "clipping",
    "one_wrapper",
    "scaler",
    "schedule",
    "tiny_buckets",
    "two_optimizers",
]


def draw(seed):
    """Return a random situation. Any eight consecutive seeds kill each replica at each moment."""
    chance = random.Random(seed)
    moment, victim = MOMENTS[seed % 4], seed // 4 % 2
    layers = chance.sample(LAYERS, 4)
    habits = {name for name in HABITS if chance.random() < 0.5}
    if moment == "between_optimizers":
        habits = (habits | {"two_optimizers"}) - {"one_wrapper"}
    if "complex" in layers:
        habits.discard("scaler")  # torch cannot unscale complex gradients.
    arguments = {"layers": layers, "habits": sorted(habits), "seed": seed}
    step = chance.randint(2, 6)
    return Situation(
        "torch_combined", "combined", "healing", step=step, moment=moment, victim=victim, arguments=arguments
    )


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=() if seed in IN_CHECK else pytest.mark.extended) for seed in SEEDS]
)
def test_a_random_script_survives_a_kill_with_the_result_of_ddp(seed, etcd_url, tmp_path):
    situation = draw(seed)
    print(situation)
    oracle = harness.run_oracle(situation, tmp_path / "oracle")
    harness.compare(
        situation, harness.run_ftkit(situation, tmp_path / "ftkit", etcd_url, killed=True), oracle
    )
