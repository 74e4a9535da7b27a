"""With `planned_batch`, each situation equals its undisturbed run through an absence, or is refused at once.

The situations mark their passes with `ftkit.parts`, and take their data from a prepared loader.
"""

from dataclasses import replace
from pathlib import Path

import pytest

from tests.parity import harness, planned
from tests.parity.rules import REFUSED, ROUNDED, RULES, SITUATIONS

SAMPLE = (
    "batch_norm_statistics",
    "sync_batch_norm",
    "accumulation_with_a_remainder_and_clipping",
    "shuffled_epochs_hold_each_sample_once",
)
"""The situations that are not marked `extended`."""
ADVISED = [
    "layer_that_clamps_its_weight_in_forward",
    "momentum_encoder_updated_in_forward",
    "stream_that_the_script_has_split",
    "shuffled_stream_that_the_script_has_split",
    "iterator_that_starts_again_after_a_restart",
]
"""The refused situations that train after the change which their error advises. Both forms are run."""


def cases(*, refused):
    for one in SITUATIONS:
        if (one.name in REFUSED) == refused or one.name in ADVISED:
            mark = pytest.mark.slow if one.name in SAMPLE else pytest.mark.extended
            tolerance = ROUNDED.get(one.name, one.tolerance)
            own = replace(one, follows_advice=one.name in ADVISED and not refused, tolerance=tolerance)
            yield pytest.param(own, id=f"{one.module}-{one.name}", marks=mark)


@pytest.mark.timeout(400)
@pytest.mark.parametrize("situation", [*cases(refused=False)])
def test_an_absence_does_not_change_the_result(situation, etcd_url, tmp_path):
    undisturbed = planned.run_undisturbed(situation, tmp_path / "undisturbed", etcd_url)
    found = planned.run_with_absence(situation, tmp_path / "killed", etcd_url)
    harness.compare(situation, found, undisturbed, "the undisturbed run")


@pytest.mark.timeout(400)
@pytest.mark.parametrize("situation", [*cases(refused=True)])
def test_a_script_that_breaks_a_rule_is_refused_in_its_first_step(situation, etcd_url, tmp_path):
    _, error = REFUSED[situation.name]
    planned.run_to_refusal(situation, tmp_path / "refused", etcd_url, f"ConfigError: .*{error}")


def test_the_manual_lists_each_rule_that_refuses_a_situation():
    manual = (Path(__file__).parents[2] / "docs/planned-batch.md").read_text()
    section = " ".join(manual.partition("\n## What is refused\n")[2].partition("\n## ")[0].split())
    assert [words for words, _ in RULES if words not in section] == []


def test_at_most_one_situation_in_ten_has_no_port_to_the_setting():
    """The README recommends the setting for ordinary scripts."""
    assert REFUSED.keys() | set(SAMPLE) <= {one.name for one in SITUATIONS}
    assert len(REFUSED.keys() - ADVISED) <= len(SITUATIONS) / 10
