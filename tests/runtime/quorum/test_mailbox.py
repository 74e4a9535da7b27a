"""Tests of how a rank's mailbox stores offered quorums."""

from __future__ import annotations

from ftkit.core.events import Offer
from ftkit.core.model import Quorum, QuorumMember, Version
from ftkit.runtime.quorum.mailbox import Mailbox


def offer(number: int) -> Offer:
    entries = (QuorumMember(replica_id="a", incarnation="i", version=Version(0, 0)),)
    return Offer(quorum=Quorum(id=number, members=entries, proposer="a", reason="start"), records={})


def test_an_offer_is_kept_until_it_is_taken_and_its_id_is_remembered() -> None:
    """A join request names the newest offer seen, so a request that crosses an offer is ignored."""
    mailbox = Mailbox()
    mailbox.deliver(offer(3))
    assert mailbox.take_offer() == (offer(3), 3)
    assert mailbox.take_offer() == (None, 3)
    mailbox.deliver(offer(4))
    assert mailbox.offer
    assert mailbox.take_offer() == (offer(4), 4)
    assert not mailbox.offer


def test_an_offer_of_the_next_quorum_is_not_kept() -> None:
    """Another thread connects to the next quorum immediately."""
    mailbox = Mailbox()
    mailbox.deliver(followed := offer(3))
    mailbox.drop_offer(followed)
    assert mailbox.take_offer() == (None, 3)
