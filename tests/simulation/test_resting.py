"""The invariants hold when the proposers rest between their decisions, as they do in a large job."""

from __future__ import annotations

import pytest

from ftkit.core import proposing
from ftkit.core.quorum import Wait
from tests.simulation.run import draw_any, run

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _rest_in_small_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposing, "REST_PER", 1)


def test_resting_proposers_keep_all_invariants() -> None:
    for seed in range(60):
        assert not run(draw_any(seed)).violation, seed


def test_a_proposer_that_never_wakes_from_its_rest_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    look = proposing.Proposing.look

    def sleeps(self: proposing.Proposing, *arguments):
        answer = look(self, *arguments)
        rests = isinstance(answer, Wait) and not answer.reason and self._ready_since is None
        return Wait(reason="") if rests else answer

    monkeypatch.setattr(proposing.Proposing, "look", sleeps)
    assert any(run(draw_any(seed)).invariant == "I6" for seed in range(60))
