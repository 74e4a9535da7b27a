"""Test the keeper's check of its group's address against real rendezvous stores on loopback."""

import contextlib
import queue

import pytest

from ftkit.config import Settings
from ftkit.core import events as ev
from ftkit.core.model import FRESH, Quorum, Record
from ftkit.core.quorum import View
from ftkit.groups.store import RendezvousStore
from ftkit.keeper import reachability
from ftkit.keeper.reachability import Reachability

WANT = ev.Want(version=FRESH)
WRONG = "127.0.0.9"
"""An address on which no store listens."""


class Job:
    """The members of a job, as the keeper of the member `own` sees them."""

    def __init__(self, stack, advertise=None, **settings):
        self.stack, self.view, self.errors = stack, View(), []
        self.calls = queue.Queue()
        self.own = self.add("own", advertise)
        self.reach = Reachability(
            Settings.resolve({}, advertise=advertise, **settings),
            self.view,
            is_new=True,
            soon=lambda *call: self.calls.put(call),
            changed=lambda: None,
            give_up=self.errors.append,
        )

    def add(self, name, advertise=None):
        address = self.stack.enter_context(RendezvousStore("127.0.0.1", advertise)).address
        self.view.members[name] = Record(replica_id=name, incarnation="i", host=name, rendezvous=address)
        return self.view.members[name]

    def check(self):
        self.reach.look(self.own)
        conclude, *arguments = self.calls.get(timeout=60)
        conclude(*arguments)


@pytest.fixture
def job(monkeypatch):
    monkeypatch.setattr(reachability, "REPEAT_S", 0.0)
    monkeypatch.setattr(reachability, "PATIENCE_S", 0.0)
    with contextlib.ExitStack() as stack:
        yield lambda *arguments, **settings: Job(stack, *arguments, **settings)


def test_a_group_requests_its_first_quorum_once_a_peer_has_connected_back(job):
    job = job()
    job.add("a")
    assert job.reach.amend(WANT) is None
    job.check()
    assert job.reach.amend(WANT) == WANT


def test_an_unreachable_joiner_is_told_at_once_and_exits_later(job, monkeypatch, caplog):
    monkeypatch.setattr(reachability, "PATIENCE_S", 3600.0)
    job = job(WRONG)
    job.add("a")
    job.check()
    assert f"a could not connect to {WRONG}:" in caplog.text
    assert "unset FTKIT_ADVERTISE" in caplog.text
    assert job.own.rendezvous.partition("#")[2] not in caplog.text, "the store's token is a secret"
    assert (job.reach.amend(WANT), job.errors) == (None, [])
    monkeypatch.setattr(reachability, "PATIENCE_S", 0.0)
    job.check()
    assert job.errors == caplog.messages


def test_every_host_of_a_group_is_checked(job):
    job = job()
    job.own = Record(
        replica_id="own", incarnation="i", rendezvous=job.own.rendezvous, transports=(f"http://{WRONG}:1",)
    )
    job.add("a")
    job.check()
    assert f"{WRONG}:1" in job.errors[0]


def test_a_healthy_group_keeps_away_from_an_unreachable_peer_until_that_peer_has_a_new_address(job):
    job = job()
    job.add("a", WRONG)
    job.check()
    assert (job.reach.amend(WANT).unreached, job.errors) == (("a",), [])
    job.add("a")
    assert job.reach.amend(WANT) == WANT


def test_a_healthy_group_requests_no_quorum_that_would_need_an_unreachable_peer(job):
    job = job(min_replicas=2)
    job.add("a", WRONG)
    job.check()
    assert job.reach.amend(WANT) is None
    assert job.reach.why_held() == "waiting for a working connection with a"
    job.add("b")
    assert job.reach.amend(WANT).unreached == ("a",)


@pytest.mark.parametrize(
    ("most_lost_s", "is_certain", "exits"), [(600, True, 1), (0, True, 0), (600, False, 0)]
)
def test_a_group_that_has_trained_exits_only_if_it_is_to_blame_and_loses_little(
    job, monkeypatch, caplog, most_lost_s, is_certain, exits
):
    monkeypatch.setattr(reachability, "MOST_LOST_S", most_lost_s)
    if not is_certain:  # On loopback a group can always tell. Behind a firewall it cannot.
        monkeypatch.setattr(reachability, "is_surely_wrong", lambda own: False)
    job = job(WRONG)
    job.reach.trains()
    job.add("a")
    job.add("b")  # Peers on several hosts may share a fault, so their agreement proves nothing.
    job.check()
    assert "own cannot be reached" in caplog.text
    assert len(job.errors) == exits


def test_one_failed_connection_to_its_own_address_does_not_end_a_group_that_has_trained(job, monkeypatch):
    answers = iter([False, True])
    monkeypatch.setattr(reachability, "is_surely_wrong", lambda own: next(answers))
    job = job(WRONG)
    job.reach.trains()
    job.add("a")
    job.check()
    job.check()
    assert job.errors == []


def test_a_group_that_was_reached_before_is_told_but_never_exits(job, caplog):
    job = job()
    job.add("a")
    job.check()
    job.reach.amend(WANT)
    job.own = job.add("own", WRONG)
    job.check()
    assert "own cannot be reached" in caplog.text
    assert (job.reach.amend(WANT).unreached, job.errors) == (("a",), [])


def test_a_failed_probe_of_an_old_address_does_not_exclude_a_peer(job):
    job = job()
    records = {"a": job.add("a")}
    job.check()
    job.reach.offered(ev.Offer(quorum=Quorum(id=1, members=()), records=records))
    want = ev.Want(version=FRESH, unreached=("a",))
    assert job.reach.amend(want) == want
    job.add("a")
    assert job.reach.amend(want) == WANT
