"""The work of one keeper for a membership change does not grow with the square of the job's size."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from ftkit.core import events as ev
from ftkit.core import proposing
from ftkit.core.model import FRESH, Departed
from tests.core.talk import POLICY, Talk, only, quorum, ticket

NAMES = "".join(map(chr, range(0x4E00, 0x4E00 + 500)))


def waiting_proposer() -> Talk:
    talk = Talk(NAMES[0], NAMES[1:], quorum(1, NAMES))
    talk.hear(ev.Want(version=FRESH))
    return talk


def test_a_proposer_skips_most_decisions_but_proposes_at_the_last_ticket(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    decide = Mock(wraps=proposing.decide)
    monkeypatch.setattr(proposing, "decide", decide)
    talk = waiting_proposer()
    effects = [talk.change("tickets", name, ticket(name, 2), after=0.001) for name in NAMES[1:]]
    assert len(only(effects[-1], ev.PutQuorum).quorum.members) == len(NAMES)
    assert decide.call_count < 50


def test_a_resting_proposer_still_stops_waiting_for_members_that_never_ask() -> None:
    talk = waiting_proposer()
    limit = talk.now + POLICY.join_timeout
    talk.hold()
    effects = talk.change("tickets", NAMES[1], ticket(NAMES[1], 2))
    while talk.now < limit:
        effects = talk.tick(talk.machine.wake_at() - talk.now)
    assert talk.now == pytest.approx(limit)
    assert len(only(effects, ev.PutQuorum).quorum.members) == 2


def test_only_changed_members_are_examined_while_the_next_quorum_is_prepared() -> None:
    """Every keeper does so for each event, and each further joiner is an event."""
    running = quorum(1, NAMES)
    talk = Talk(NAMES[-1], NAMES[:-1], quorum(2, NAMES[1:], after=1))
    assert talk.machine.seen.in_doubt(running) == [running.members[0]]
    talk.change("members", NAMES[1], None)
    talk.change("departed", NAMES[2], Departed(replica_id=NAMES[2], incarnation=f"{NAMES[2]}1"))
    assert talk.machine.seen.in_doubt(running) == list(running.members[:3])
    talk.change("epoch", "", quorum(3, NAMES[4:], after=1))
    assert talk.machine.seen.in_doubt(running) == list(running.members[:4])
