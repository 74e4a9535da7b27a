"""Whole jobs in which the state passes through members that have only just received it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.runtime.cluster import Cluster
from tests.support.local_rounds import check, wait_rounds

CHAIN = """
import os, runpy, sys
from ftkit.core import heal_routes
from transport import HTTPTransport

def forward(*args, real=HTTPTransport.forward, faults=[{fault!r}], **more):
    print("FORWARDS", file=sys.stderr, flush=True)
    fault = faults and faults.pop()
    if fault == "dies":
        os._exit(1)
    if fault == "raises":
        raise MemoryError
    real(*args, **more)

heal_routes.FAN_OUT, HTTPTransport.forward = 1, forward
sys.path.insert(0, os.path.dirname({script!r}))
runpy.run_path({script!r}, run_name="__main__")
"""


def chain(cluster, etcd_url: str, script: str, fault: str = "", **settings: object) -> Cluster:
    """Return a job of three replicas, in which the second forwards the state to the third."""
    c = cluster(etcd_url, expected_replicas=3, heal_timeout=600, **settings)
    c.train_with(CHAIN.format(script=str(Path(__file__).parents[1] / script), fault=fault))
    return c


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["", "raises", pytest.param("dies", marks=pytest.mark.extended)])
def test_replicas_with_different_weights_agree_even_if_a_forwarder_fails(cluster, etcd_url, fault) -> None:
    """Nobody waits for `heal_timeout`, which is longer than this test's patience."""
    c = chain(cluster, etcd_url, "trainer.py", fault, transport="http" if fault else "pg")
    groups = [c.start(f"trainer-{i}") for i in range(3)]
    c.wait_together(groups[::2] if fault == "dies" else groups)
    assert "FORWARDS" in groups[1].stderr()
    assert fault or {row["epoch"] for group in groups for row in group.commits()} == {1}
    c.check_versions()


@pytest.mark.extended
def test_a_forwarder_sends_over_the_process_group(cluster, etcd_url) -> None:
    """Without `--peers`, replicas on one host read each other's memory instead."""
    c = chain(cluster, etcd_url, "trainer.py", transport="pg")
    groups = c.start_all(3, "--peers", "say", "--width", 40_000)
    assert "FORWARDS" in groups[1].stderr()
    assert [any("receives" in row for row in group.rows()) for group in groups] == [False, True, True]
    assert {row["epoch"] for group in groups for row in group.commits()} == {1}
    c.check_versions()


GROWN = """
import json, os, torch, ftkit
from transport import wire

wire.is_local = lambda sock: False
number = int(os.environ["FTKIT_REPLICA_ID"][-1])
torch.manual_seed(number)
model, kept = torch.nn.Linear(2, 2), {"queue": torch.rand(300_000 + number)}
with ftkit.Manager(state={"kept": kept}) as manager:
    wrapped, optimizer = ftkit.prepare(manager, model, torch.optim.AdamW(model.parameters()))
    if number == 0:
        model.register_buffer("added", torch.ones(3))
    for _ in manager.steps(3):
        optimizer.zero_grad()
        wrapped(torch.ones(2)).sum().backward()
        optimizer.step()
    state = [len(kept["queue"]), kept["queue"].sum().item(), model.added.tolist(), model.weight.tolist()]
    print(json.dumps({"done": True, "state": state, "quorum": manager.quorum_id}))
"""


@pytest.mark.extended
@pytest.mark.parametrize("transport", ["http", "pg"])
def test_a_state_that_fits_no_receivers_tensors_is_forwarded(cluster, etcd_url, tmp_path, transport) -> None:
    (tmp_path / "grown.py").write_text(GROWN)
    c = chain(cluster, etcd_url, str(tmp_path / "grown.py"), transport=transport)
    groups = [c.start(f"trainer-{i}") for i in range(3)]
    results = c.wait_end(groups)
    assert "FORWARDS" in groups[1].stderr()
    assert [(one["state"], one["quorum"]) for one in results] == [(results[0]["state"], 1)] * 3


@pytest.mark.extended
def test_local_training_starts_from_a_forwarded_state(cluster, etcd_url) -> None:
    c = chain(cluster, etcd_url, "local_trainer.py")
    groups = [c.start(f"trainer-{i}") for i in range(3)]
    wait_rounds(c, groups)
    assert "FORWARDS" in groups[1].stderr()
    check(c)


@pytest.mark.extended
def test_a_group_whose_ranks_hold_copies_forwards_the_state(cluster, etcd_url) -> None:
    c = chain(cluster, etcd_url, "copies_trainer.py", digest_every=1)
    ranks = [rank for i in range(3) for rank in c.start_ranks(f"trainer-{i}", "unseeded")]
    results = c.wait_end(ranks)
    assert ["FORWARDS" in rank.stderr() for rank in ranks] == [False, False, True, False, False, False]
    assert all(result["state"] == results[0]["state"] for result in results)
    assert not any("diverged" in rank.stderr() for rank in ranks)
