"""A request to leave shortens the time until a hung group is killed, but never costs the only state."""

import math

import pytest

from ftkit.core.hang import Activity, HangAction, HangDetector


@pytest.mark.parametrize(
    ("leave_within_s", "is_last_holder", "section_s", "killed_at"),
    [(math.inf, False, 0, 600), (5, False, 0, 50), (5, False, 300, 305), (5, True, 0, None)],
)
def test_when_a_group_that_hangs_between_steps_is_killed(
    leave_within_s, is_last_holder, section_s, killed_at
):
    """It is excluded after 45 s, or at the end of its section."""
    detector = HangDetector(patience_s=45, grace_s=120, between_steps_s=600)
    activity = Activity({0: "stuck"}, waits=False, asks=False, allowed_s=section_s, between_steps=[0])
    verdicts = [
        detector.observe(
            activity, int(second >= 45), 1.0, is_last_holder=is_last_holder, leave_within_s=leave_within_s
        )
        for second in range(1000)
    ]
    assert next((at for at, one in enumerate(verdicts) if one is HangAction.STAYS_HUNG), None) == killed_at
