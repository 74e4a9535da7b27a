"""Tests of state that is hard to transfer: per-replica buffers, and callbacks that use collectives."""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import ModuleType

import pytest
import torch

from ftkit.runtime.state.registry import StateRegistry
from tests.runtime.cluster import Cluster
from tests.support.ranks import start_group

MakeCluster = Callable[..., Cluster]


@pytest.mark.slow
def test_the_buffers_of_batch_norm_come_whole_from_one_source(cluster: MakeCluster, etcd_url: str) -> None:
    """Statistics differ between replicas, so a joiner must neither mix two sources nor fail on them."""
    c = cluster(etcd_url)
    words = ("--batch-norm", "--width", 60_000, "--period-ms", 100)
    sources = c.start_all(2, *words)
    joiner = c.start("trainer-2", *words)
    c.wait_together([*sources, joiner], since=joiner.started)
    first = joiner.commits()[0]
    begun = {g.replica_id: r["buffers"] for g in sources for r in g.commits() if r["step"] == first["step"]}
    assert len(set(begun.values())) == 2, "the sources' statistics differ"
    assert first["buffers"] in begun.values()
    c.check_versions()


@pytest.mark.slow
def test_a_state_callback_may_use_a_collective_of_its_group(cluster: MakeCluster, etcd_url: str) -> None:
    """All ranks of a group run the callback together, on the source and the joiner, as FSDP requires."""
    c = cluster(etcd_url)
    a = start_group(c, "trainer-0", "--shared-state")
    c.wait(lambda: all(len(g.commits(0.0, 1)) >= 5 for g in a), "the first group", a)
    b = start_group(c, "trainer-1", "--shared-state")
    since = b[0].started
    c.wait(lambda: all(len(g.commits(since, 2)) >= 5 for g in (*a, *b)), "both groups", [*a, *b])
    assert all(g.events("healed") for g in b)
    for rank in range(2):
        hashes = [{r["version"]: r["hash"] for r in g.commits(since, 2)} for g in (a[rank], b[rank])]
        same = hashes[0].keys() & hashes[1].keys()
        assert same
        assert all(hashes[0][v] == hashes[1][v] for v in same)


@pytest.mark.parametrize("saved", [{}, {"base_values": [0.1]}])
def test_a_base_rate_counts_as_a_scheduler_if_timms_are_imported(saved, caplog, monkeypatch) -> None:
    """They do not wrap the optimizer's `step`, as torch's do. timm is not among the tests' dependencies."""
    monkeypatch.setitem(sys.modules, "timm.scheduler", ModuleType("timm.scheduler"))
    registry = StateRegistry()
    registry.declare_optimizer(torch.optim.SGD([{"params": [torch.ones(1)], "initial_lr": 0.1}]))
    registry.register("user", lambda _: None, lambda: saved)
    registry.save()
    assert ("the learning rate follows a schedule" in caplog.text) == (not saved)


def test_a_scheduler_missing_from_the_state_is_reported_once(caplog: pytest.LogCaptureFixture) -> None:
    """A restarted replica would restart the schedule, and its weights would diverge."""
    optimizer = torch.optim.SGD([torch.ones(1, requires_grad=True)])
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    for parts in ([optimizer, schedule], [optimizer]):
        registry = StateRegistry()
        registry.declare_optimizer(optimizer)
        registry.register("user", lambda _: None, lambda parts=parts: [part.state_dict() for part in parts])
        registry.save()
        registry.save()
        assert caplog.text.count("the learning rate follows a schedule") == (schedule not in parts)
