"""With the default `min_replicas`, a survivor follows DDP's schedule, and makes the planned number of steps.

Its global batch is smaller, so the weights differ from DDP's. Only the rate of each update is compared.
"""

from dataclasses import replace

import pytest

from tests.parity import harness
from tests.parity.catalog import Situation, situations

FROM_LENGTH = [
    Situation("torch_loops", "decay_over_the_prepared_length", "size"),
    Situation("with_hugging_face", "decay_for_a_pretrained_model", "size"),
    Situation("with_lightning", "decay_over_the_estimated_steps", "size"),
    Situation("with_lightning", "decay_with_manual_optimization", "size"),
    *(one for one in situations() if one.name == "fabric_with_clipping_and_a_schedule"),
]
OTHERS = """
    survivor_keeps_the_schedule_of_the_expected_replicas accelerate_gan_loses_a_replica_between_its_updates
    generator_and_discriminator_take_turns dictionary_of_two_training_loaders drop_last_with_a_remainder
    accumulation_that_changes_by_epoch fabric_tells_a_sampler_the_epoch"""
"""Further situations whose rates and number of steps do not depend on the loss."""


def cases():
    for one in FROM_LENGTH:
        mark = pytest.mark.slow if one is FROM_LENGTH[0] else pytest.mark.extended
        yield pytest.param(one, id=one.name, marks=mark)
    for one in situations():
        if one.name in OTHERS.split():
            yield pytest.param(one, id=one.name, marks=pytest.mark.extended)


def rates_of(folder, process):
    (path,) = folder.glob(f"{process}-*.rates")
    return [float(line) for line in path.read_text().split()]


@pytest.mark.timeout(400)
@pytest.mark.parametrize("situation", [*cases()])
def test_an_absent_replica_changes_no_rate(situation, etcd_url, tmp_path):
    harness.run_oracle(situation, tmp_path / "oracle")
    planned = rates_of(tmp_path / "oracle", "oracle0")
    absent = replace(situation, rejoins=False, victim=0, moment="before_forward", warns="UNTRAINED")
    harness.run_ftkit(absent, tmp_path / "ftkit", etcd_url, killed=True)
    assert rates_of(tmp_path / "ftkit", "replica1") == pytest.approx(planned)
