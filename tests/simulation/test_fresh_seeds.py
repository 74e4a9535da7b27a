"""Fixed seeds find only the faults that they have found before, so each commit also tries new ones."""

import pytest

from tests.simulation.run import draw_any, run
from tests.simulation.seeds import fresh_seeds


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_no_schedule_of_this_commit_breaks_an_invariant():
    for seed in fresh_seeds():
        outcome = run(draw_any(seed))
        assert not outcome.violation, f"python scripts/simulate.py --seed {seed}: {outcome.violation}"
