"""With default settings, each situation equals plain torch through a kill, and none is refused.

The replicas take over the victim's batches, unless the situation breaks a rule of `planned_batch`.
"""

from dataclasses import replace

import pytest

from tests.parity import harness, planned
from tests.parity.rules import REFUSED, ROUNDED, SITUATIONS

SAMPLE = ("batch_norm_statistics", "sync_batch_norm", "momentum_encoder_updated_in_forward")
"""The situations that are not marked `extended`."""
UNLIKE_TORCH = (
    # These shuffle with the global generators, which a plan seeds.
    "accelerate_dispatches_the_stream_of_rank_zero",
    "batches_grouped_by_length",
    # This one has other data in a job with a plan.
    "two_of_three_go_on_with_sparse_and_complex_gradients",
)
"""The situations whose oracle is their undisturbed run."""
WAITING = {*REFUSED, "buffer_that_first_changes_late_with_two_forward_passes"}
WAITING -= {"data_dependent_initialization_trains_to_the_end"}  # It breaks a rule only in the first step.


def cases():
    for one in SITUATIONS:
        mark = pytest.mark.slow if one.name in SAMPLE else pytest.mark.extended
        own = replace(one, tolerance=ROUNDED.get(one.name, one.tolerance))
        yield pytest.param(own, id=f"{one.module}-{one.name}", marks=mark)


@pytest.mark.timeout(400)
@pytest.mark.parametrize("situation", [*cases()])
def test_a_kill_does_not_change_the_result(situation, etcd_url, tmp_path):
    waits = situation.name in WAITING
    found = planned.run_with_absence(situation, tmp_path / "killed", etcd_url, is_default=True, waits=waits)
    if situation.name in UNLIKE_TORCH:
        undisturbed = planned.run_undisturbed(situation, tmp_path / "undisturbed", etcd_url, is_default=True)
        harness.compare(situation, found, undisturbed, "the undisturbed run")
    else:
        harness.compare(situation, found, harness.run_oracle(situation, tmp_path / "oracle"))
