"""The members of a quorum use the same revision of the protocol, while restarts change their releases."""

import pytest

from ftkit.core import events
from ftkit.core.seen import Seen
from tests.simulation.run import draw_schedule, run


def is_noticed():
    return any(run(draw_schedule(seed)).invariant == "I22" for seed in range(30))


def test_a_revision_that_a_member_lacks_is_noticed(monkeypatch):
    monkeypatch.setattr(events, "common_revision", lambda members: max(one.revision for one in members))
    assert is_noticed()


@pytest.mark.slow
def test_the_revision_of_a_member_before_its_restart_is_noticed(monkeypatch):
    records, first = Seen.records, {}

    def outdated(self, quorum):
        return {name: first.setdefault((id(self), name), one) for name, one in records(self, quorum).items()}

    monkeypatch.setattr(Seen, "records", outdated)
    assert is_noticed()
