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
        yield pytest.param(one, (True, False), id=one.name, marks=mark)
    for one in situations():
        if one.name in OTHERS.split():
            yield pytest.param(one, (True,), id=one.name, marks=pytest.mark.extended)


def rates_of(folder, process):
    (path,) = folder.glob(f"{process}-*.rates")
    return [float(line) for line in path.read_text().split()]


@pytest.mark.timeout(400)
@pytest.mark.parametrize(("situation", "modes"), [*cases()])
def test_an_absent_replica_changes_no_rate(situation, modes, etcd_url, tmp_path):
    harness.run_oracle(situation, tmp_path / "oracle")
    planned = rates_of(tmp_path / "oracle", "oracle0")
    for is_planned in modes:
        warning = {"never_warns" if is_planned else "warns": "Set planned_epochs=True"}
        absent = replace(situation, rejoins=False, victim=0, moment="before_forward", **warning)
        folder = tmp_path / str(is_planned)
        harness.run_ftkit(absent, folder, etcd_url, killed=True, planned_epochs=is_planned)
        rates = rates_of(folder, "replica1")
        num_extra = len(rates) - len(planned)
        assert num_extra == 0 if is_planned else num_extra > 0
        assert rates == pytest.approx(planned + planned[-1:] * num_extra)


REJOINS = ("shuffled_epochs_hold_each_sample_once", "accelerate_gan_loses_a_replica_between_its_updates")


@pytest.mark.extended
@pytest.mark.timeout(400)
@pytest.mark.parametrize("name", REJOINS)
def test_planned_epochs_give_ddps_weights_if_the_job_waits_for_the_victim(name, etcd_url, tmp_path):
    situation = next(one for one in situations() if one.name == name)
    found = harness.run_ftkit(situation, tmp_path / "ftkit", etcd_url, killed=True, planned_epochs=True)
    harness.compare(situation, found, harness.run_oracle(situation, tmp_path / "oracle"))
