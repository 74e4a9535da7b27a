"""Simulate the order check through joins and new epochs, in which some replicas read another order.

Each replica has a real `OrderCheck`. No replica may commit a batch of a wrong order, and none with the right
order may stop, whatever its augmentation.
"""

import logging
import random
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from ftkit.data.discovery import order_check
from ftkit.data.discovery.fingerprints import record
from ftkit.data.discovery.order_check import OrderCheck
from ftkit.errors import JobMismatch
from tests.simulation.world import Violation


class Replica:
    """Stands for the manager, the runtime, the dealer and the channel of one check."""

    name, counts = "data", True

    def __init__(self, members, dice, *, wrong_from=None):
        self.members, self.dice, self.wrong_from = members, dice, wrong_from
        self.replica_id = f"r{dice.random()}"
        self.ledger = SimpleNamespace(deals=True, num_votes=0)
        self.add_feature = self.log_event = lambda *_: None
        self.check = OrderCheck(self, self, self.refuse_start)
        self.sent = self.gathered = None

    def refuse_start(self, orders_differ):
        if orders_differ:
            raise Violation("false alarm", "the first replicas always have the same order")

    def current_step(self):
        return self.step

    def step_members(self):
        return self.members

    def channel(self):
        return nullcontext(self)

    def all_gather(self, data):
        self.sent = data
        return self.gathered

    def draw(self, epoch, *, is_first):
        """All wrong replicas read the same order, as joiners with the same hidden counter do."""
        self.is_wrong = self.wrong_from is not None and epoch >= self.wrong_from
        order, self.fingerprint = random.Random(2 * epoch + self.is_wrong), {}
        for position in range(3):
            record(self.fingerprint, position, [one.sample(range(999), 6) for one in (order, self.dice)])
        self.check.note_draw(epoch, self.fingerprint, is_first=is_first, may_stop=True)

    def vote(self, gathered):
        self.gathered = gathered
        try:
            self.check.on_vote()
        except JobMismatch as error:
            if not self.is_wrong:
                raise Violation("false alarm", str(error)) from None
            self.members.remove(self)


def step(members, epoch, *, is_first):
    """Run a step. The first round of votes only collects what each replica sends to the all-gather."""
    for replica in [*members]:
        replica.sent = None
        replica.step = 2 * epoch + (not is_first)
        replica.draw(epoch, is_first=is_first)
        replica.vote(None)
    gathered = [replica.sent for replica in members]
    if any(gathered) and not is_first:
        raise Violation("steady step", "a step within an epoch has communicated")
    for replica in [*members]:
        replica.vote(gathered)
    for replica in members:
        if replica.is_wrong:
            raise Violation("wrong batch", f"{replica.replica_id} has committed one in epoch {epoch}")
        replica.ledger.num_votes += 1
        replica.check.on_commit()


def simulate(seed):
    dice, members = random.Random(seed), []
    members += [Replica(members, dice) for _ in range(2)]
    step(members, 0, is_first=True)
    for number in range(1, 8):
        epoch, index = divmod(number, 2)
        state = dice.choice(members).check.save(epoch, members[0].fingerprint if index else None)
        for _ in range(dice.choice([0, 1, 3])):
            joiner = Replica(members, dice, wrong_from=dice.choice([None, epoch, epoch + 1]))
            joiner.check.load(state, has_begun=bool(index))
            members.insert(dice.randint(0, len(members)), joiner)
        step(members, epoch, is_first=not index)


@pytest.fixture(autouse=True)
def simulated(monkeypatch, caplog):
    monkeypatch.setattr(order_check, "loader_interface", lambda replica: replica)
    caplog.set_level(logging.ERROR)


def test_exactly_the_replicas_with_another_order_stop():
    for seed in range(15):
        simulate(seed)


def after(method, change):
    def spoiled(check, *args, **options):
        method(check, *args, **options)
        change(check)

    return method.__name__, spoiled


BUGS = {
    "joiners outvote the older members": (
        "false alarm",
        after(OrderCheck.on_commit, lambda check: setattr(check._dealer.ledger, "num_votes", 0)),
    ),
    "a joiner does not compare": ("wrong batch", after(OrderCheck.load, OrderCheck.expect_other_batches)),
    "a joiner forgets which fields are stable": (
        "wrong batch",
        after(OrderCheck.load, lambda check: check._is_stable.clear()),
    ),
    "a new epoch is not compared": ("wrong batch", ("_compare_with_peers", lambda *_: None)),
    "each step compares": (
        "steady step",
        after(OrderCheck.note_draw, lambda check: vars(check).update(_new_epoch=max(check._drawn))),
    ),
}


@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_found(name, monkeypatch):
    invariant, patch = BUGS[name]
    monkeypatch.setattr(OrderCheck, *patch)
    with pytest.raises(Violation) as found:
        [simulate(seed) for seed in range(200)]
    assert found.value.invariant == invariant
