"""Tests of `/metrics` and `/healthz`."""

import json
import re
import sys
import time

import pytest
from prometheus_client.parser import text_string_to_metric_families

from ftkit.core.model import Policy
from ftkit.dashboard.feed import JobFeed
from ftkit.dashboard.metrics import NUM_REPLICAS, exposition
from ftkit.dashboard.server import DashboardServer
from ftkit.dashboard.text import newest_checkpoint
from ftkit.etcd.client import Etcd, EtcdSettings, Put
from ftkit.etcd.keys import NewestCheckpoint, encode
from tests.dashboard.conftest import eventually
from tests.support.board import Scene
from tests.support.dashboard_server import ask, server
from tests.support.metrics import ROOT, busy_job, every_metric
from tests.timing import limit

__all__ = ["server"]
NASTY = 'a"\\{b}=<i>,é'


def series(text):
    """Return the values by the metric's name and its labels other than the job."""
    samples = (s for family in text_string_to_metric_families(text.decode()) for s in family.samples)
    return {(s.name, *(v for k, v in sorted(s.labels.items()) if k != "ftkit_job")): s.value for s in samples}


def test_the_metrics_have_the_jobs_values_and_keep_names_as_they_are():
    found = series(every_metric("t0", NASTY))
    assert found.items() >= {
        (("ftkit_job_health", "degraded"), 1),
        (("ftkit_job_health", "healthy"), 0),
        (("ftkit_step",), 60),
        (("ftkit_steps_per_second",), 2),
        (("ftkit_training_replicas",), 2),
        (("ftkit_expected_replicas",), 3),
        (("ftkit_replicas", "in_quorum"), 2),
        (("ftkit_checkpoint_timestamp_seconds",), 4990),
        (("ftkit_replica_transfer_ratio", "t0"), 0.25),
        (("ftkit_goodput_ratio",), 0.9),
        (("ftkit_replica_bad_gradients_total", NASTY), 3),
        (("ftkit_lost_seconds_total", "failures"), 10),
        (("ftkit_etcd_database_quota_bytes",), 400),
        (("ftkit_replica_step_duration_seconds", "wait", "t0"), 0.15),
        (("ftkit_replica_straggler_cost_ratio", NASTY), 0.2),
    }


def test_a_job_whose_newest_checkpoint_is_not_finite_is_not_healthy():
    scene = Scene()
    scene.list(busy_job("t0", "t1") | {"checkpoint": NewestCheckpoint(step=50, time=4990.0, non_finite=True)})
    snapshot = scene.board.view(1000.0, 5000.0)
    found = series(exposition(snapshot, "")[0])
    assert found[("ftkit_checkpoint_non_finite",)] == found[("ftkit_job_health", "non-finite")] == 1
    assert "not finite" in newest_checkpoint(snapshot.checkpoint, 5000.0, local=False)


def test_the_documentation_lists_exactly_the_metrics_and_the_examples_use_only_those():
    names = {key[0] for key in series(every_metric("t0", "t1"))}
    cells = re.findall(r"^\| (`ftkit_.*?) \|", (ROOT / "docs/monitoring.md").read_text(), re.M)
    assert set(re.findall(r"ftkit_\w+", " ".join(cells))) == names
    for file in ("alerts.yml", "grafana.json"):
        used = re.findall(r"ftkit_\w+", (ROOT / "examples/deploy/monitoring" / file).read_text())
        assert {"ftkit_job"} < set(used) <= names | {"ftkit_job"}


@pytest.mark.timing
def test_a_job_of_1000_members_is_scraped_quickly_and_has_no_more_series_than_a_small_one(etcd, job):
    names = [f"t{i:04d}" for i in range(1000)]
    puts = [Put(f"/ftkit/{job}/{key}", encode(value)) for key, value in busy_job(*names).items()]
    for start in range(0, len(puts), 100):
        etcd.txn([], puts[start : start + 100])
    with JobFeed(etcd, job, Policy()) as feed, DashboardServer("127.0.0.1", 0, feed) as server:
        began = time.monotonic()
        status, headers, body = ask(server, "/metrics")
        assert time.monotonic() - began < limit(1.0)
    etcd.delete_prefix(f"/ftkit/{job}/")
    found = series(body)
    assert (status, headers["Content-Type"].partition(";")[0]) == (200, "text/plain")
    assert found["ftkit_training_replicas",] == 1000
    assert ("ftkit_replica_straggler_cost_ratio", names[-1]) in found
    assert len(found) <= len(series(every_metric(*names[:NUM_REPLICAS])))


def test_without_its_extra_the_route_says_what_to_install(server, monkeypatch):
    monkeypatch.delitem(sys.modules, "ftkit.dashboard.metrics")
    monkeypatch.setitem(sys.modules, "prometheus_client", None)
    status, _, body = ask(server, "/metrics")
    assert (status, b"ftkit[dashboard]" in body) == (501, True)


@pytest.mark.slow
def test_the_health_route_and_the_metrics_report_an_etcd_outage(own_etcd):
    with (
        Etcd(EtcdSettings(endpoints=(own_etcd.url,))) as etcd,
        JobFeed(etcd, "j", Policy()) as feed,
        DashboardServer("127.0.0.1", 0, feed) as server,
    ):
        eventually(
            lambda: ("ftkit_etcd_database_size_bytes",) in series(ask(server, "/metrics")[2]), "the size"
        )
        status, _, body = ask(server, "/healthz")
        assert (status, json.loads(body)["health"]) == (200, "unknown"), "there is no such job"
        own_etcd.stop()
        eventually(lambda: ask(server, "/healthz")[0] == 503, "the outage")
        assert series(ask(server, "/metrics")[2])["ftkit_etcd_up",] == 0
