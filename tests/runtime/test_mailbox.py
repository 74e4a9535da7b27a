"""What a rank's mailbox says of a quorum that was offered."""

from __future__ import annotations

from ftkit.core.events import Offer
from ftkit.core.model import Quorum, Seat, Version
from ftkit.runtime.mailbox import Mailbox


def offer(number: int) -> Offer:
    seats = (Seat(replica_id="a", incarnation="i", version=Version(0, 0)),)
    return Offer(quorum=Quorum(id=number, seats=seats, proposer="a", reason="start"), records={})


def test_an_offer_waits_until_it_is_taken_and_is_counted_for_good() -> None:
    """Who asks again says which offers it has seen, so that a wish that crosses one on its way is void."""
    mailbox = Mailbox()
    mailbox.deliver(offer(3))
    assert mailbox.take_offer() == (offer(3), 3)
    assert mailbox.take_offer() == (None, 3)
    mailbox.deliver(offer(4))
    assert mailbox.offer
    assert mailbox.take_offer() == (offer(4), 4)
    assert not mailbox.offer


def test_an_offer_that_is_for_later_does_not_wait() -> None:
    """The quorum after the running one is met at once, by another thread."""
    mailbox = Mailbox()
    mailbox.on_offer = lambda _: True
    mailbox.deliver(offer(3))
    assert mailbox.take_offer() == (None, 3)
