"""One fault of a group on several hosts is one row, with the right host and its whole cost, in every view."""

import json
import math
import random

import msgspec
import pytest

from ftkit.cli.main import main
from ftkit.core.exits import Failure, Kind
from ftkit.core.model import Departed, Policy
from ftkit.dashboard.account import account
from ftkit.dashboard.chart import NUM_HOSTS, chart
from ftkit.dashboard.feed import JobFeed
from ftkit.dashboard.report_views import as_text
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.folder import EtcdFolder
from ftkit.etcd.keys import JobKeys, encode
from ftkit.telemetry.event_log import Event, write
from tests.conftest import wait_until
from tests.dashboard.logs import START, own, progress, quorum

HOSTS = ("host-a", "second", "third")
"""The keeper runs on the first host."""


def event(at, kind, host, how=None, rank=None, start="1", **more):
    failure = how and Failure(how, host, rank)
    return Event(
        time=START + at, kind=kind, replica="a", incarnation=start, host=host, failure=failure, **more
    )


def log(*events, hosts=HOSTS):
    """Return a job that trains ten steps of 1 s, and has lost 34 s when it is back at step 6."""
    first = [own(0, "nodes", "a1", nodes=[*hosts]), quorum(0, 1, "a1", None)]
    first += [progress(1, 1, 1, 1), progress(10, 1, 10, 10)]
    second = [own(34, "nodes", "a2", nodes=["host-a", "spare", "third"]), quorum(35, 2, "a2", None)]
    second += [quorum(36, 900, "a2", 4), progress(40, 900, 6, 11)]
    return sorted([*first, *events, *second], key=lambda one: one.time)


def rows(*events):
    return [(fault.kind, fault.host, fault.cost_s) for fault in account(log(*events)).faults]


@pytest.mark.parametrize("seed", range(60))
def test_the_majority_names_the_lost_host_whatever_the_keeper_saw_and_in_any_order(seed):
    """The keeper sees only symptoms, and reports them late if its own host was frozen or cut off."""
    rng = random.Random(seed)
    lost, *others = rng.sample(HOSTS, 3)
    verdicts = [event(rng.uniform(9, 15), "verdict", lost, Kind.LOST) for _ in others]
    symptoms = [
        event(rng.uniform(9, 200), "verdict", others[0], Kind.LOST),
        event(rng.uniform(9, 20), rng.choice(["frozen", "etcd", "hang"]), "host-a"),
        event(rng.choice([12, 30, 300]), "exit", "host-a", Kind.OUTSIDE, 0, error="Connection reset"),
        event(rng.uniform(11, 30), "left", ""),
        event(rng.uniform(20, 200), rng.choice(["keeper", "lease"]), "host-a"),
    ]
    told = account(log(*verdicts, *rng.sample(symptoms, rng.randrange(6))))
    assert [(f.kind, f.host, f.rank, f.error, f.cost_s) for f in told.faults] == [
        ("lost", lost, None, "", 34)
    ]
    assert ([(host.host, host.cost_s) for host in told.hosts], told.departures) == ([(lost, 34)], [])


def test_no_host_is_blamed_without_evidence():
    tie = event(11, "verdict", "second", Kind.LOST), event(12, "verdict", "host-a", Kind.LOST)
    assert rows(*tie) == rows() == [("lost", "", 34)]
    assert rows(*tie, event(50, "verdict", "second", Kind.FROZEN)) == [("lost", "second", 34)]
    assert "the host is unknown" in as_text(account(log(*tie)))
    assert "the rank that hung is unknown" in as_text(account(log(event(11, "exit", "", Kind.HANG))))
    bug = event(11, "exit", "third", Kind.SCRIPT, 5, error="KeyError"), event(12, "verdict", "", Kind.SCRIPT)
    assert [(fault.host, fault.error) for fault in account(log(*bug)).faults] == [("", "KeyError")]


@pytest.mark.parametrize("late", [[], [event(200, "exit", "second", Kind.CRASH, 2)]])
def test_a_frozen_keeper_without_a_verdict_is_one_fault(late):
    assert rows(event(11, "frozen", "host-a"), *late) == [("frozen", "host-a", 34)]


def test_a_failed_health_check_is_a_row_unless_it_confirms_a_fault():
    events = (
        event(11, "verdict", "second", Kind.HARDWARE, 3),
        event(12, "health", "second", Kind.HEALTH, text="Xid 48"),
        event(13, "retired", "second", text="it has left"),
        event(14, "health", "third", Kind.HEALTH),
        event(15, "retired", "third", text="it has left"),
    )
    assert rows(*events) == [("exception", "second", 34), ("health", "third", 0)]
    text = as_text(account(log(*events)))
    assert "possible hardware fault; then the host failed its health check (Xid 48)" in text
    assert text.count("retired: ") == 2


def test_a_start_without_a_keeper_is_a_row_that_shares_the_downtime():
    events = event(11, "verdict", "second", Kind.CRASH), event(20, "verdict", "spare", Kind.SCRIPT, start="x")
    assert rows(*events) == [("crash", "second", 17), ("exception", "spare", 17)]


def test_an_etcd_outage_is_one_row_even_if_the_group_restarts_during_it():
    outage = own(5, "etcd", "a1"), own(20, "etcd", "a2"), own(30, "back", "a2")
    crash = event(11, "verdict", "second", Kind.CRASH)
    assert rows(*outage, crash, own(50, "etcd", "a2")) == [
        ("etcd", "", 0),
        ("crash", "second", 34),
        ("etcd", "", 0),
    ]
    assert account(log(*outage, crash)).faults[0].remarks == ["it lasted 25 s"]


def test_the_timeline_has_a_row_per_host_and_hides_healthy_hosts_first():
    events = log(event(11, "verdict", "second", Kind.LOST))
    stays = {(s.host, s.start - START, s.end - START) for s in chart(events, account(events), 9).stays}
    assert stays == {(h, 0, 11) for h in HOSTS} | {(h, 35, math.inf) for h in ("host-a", "spare", "third")}
    events = log(event(11, "verdict", "n99", Kind.LOST), hosts=[f"n{n}" for n in range(100)])
    large = chart(events, account(events), 9)
    assert ("n99" in large.hosts, large.num_hidden) == (True, 103 - NUM_HOSTS)


def test_the_dashboard_lists_an_outage_once_although_the_replicas_report_it_one_by_one(etcd_url, job):
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd, JobFeed(etcd, job, Policy()) as feed:
        write(EtcdFolder(etcd, JobKeys(job)), [own(2, "etcd", "b1")])
        wait_until(lambda: feed.view().faults, 30)
        write(EtcdFolder(etcd, JobKeys(job)), [own(1, "etcd", "a1")])
        wait_until(lambda: feed.view().faults[0].others, 30)
        assert [moment.text for moment in feed.view().moments] == ["a, b: etcd"]


def test_the_report_the_status_and_the_dashboard_list_the_same_faults(etcd_url, job, capsys):
    """The keeper's proof of death names a rank that its launcher has killed, and no view repeats that."""
    keys, killed = JobKeys(job), Failure(Kind.CRASH, "host-a", 0)
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd, JobFeed(etcd, job, Policy()) as feed:
        etcd.put(keys.departed_of("a"), encode(Departed(replica_id="a", incarnation="1", failure=killed)))
        wait_until(lambda: feed.view().moments, 30)
        *events, totals = log(event(11, "verdict", "second", Kind.LOST, text="silent"))
        write(EtcdFolder(etcd, keys), events)
        wait_until(lambda: feed.view().faults, 30)
        write(EtcdFolder(etcd, keys), [totals])
        wait_until(lambda: feed.view().faults[0].cost_s == 34, 30)
        board = feed.view()
    assert [m.text for m in board.moments if m.event == "departed"] == ["a on second: lost: silent"]
    for command in ("report", "status"):
        main([command, "--json", "--etcd", etcd_url, "--job", job])
        assert json.loads(capsys.readouterr().out)["faults"] == msgspec.to_builtins(board.faults)
        main([command, "--etcd", etcd_url, "--job", job])
        text = capsys.readouterr().out
        assert ("34 s" in text, "host-a" in text) == (True, False)
