"""Replicas that diverge are detected and healed, whatever the cause."""

from __future__ import annotations

import re
import time
from collections.abc import Callable

import pytest
import torch

import ftkit
from ftkit.cli.connect import open_etcd
from ftkit.config import Settings
from ftkit.dashboard.job import read
from ftkit.dashboard.status import report
from tests.algorithms.conftest import replicas
from tests.runtime.cluster import Cluster
from tests.support.equal_states import check_equal

__all__ = ["replicas"]

MakeCluster = Callable[..., Cluster]
EVERY = 20


def notes(etcd_url: str, job: str) -> dict[str, str]:
    """Return the note that `ftkit status` shows for each member."""
    settings = Settings.resolve({}, etcd=etcd_url, job=job)
    with open_etcd(settings) as etcd:
        found = report(read(etcd, job), settings.policy(), now=time.monotonic(), wall=time.time())
    return {member.replica_id: member.note for member in found.members}


@pytest.mark.slow
def test_a_replica_that_differs_elsewhere_in_its_loop_heals_with_a_warning(replicas, caplog) -> None:
    """The place may explain the difference, but nothing proves that."""

    def run(manager: ftkit.Manager, rank: int) -> float:
        manager._engine.watch.place = lambda: rank
        net = torch.nn.Linear(1, 1)
        model, optimizer = ftkit.prepare(manager, net, torch.optim.SGD(net.parameters(), 0.1))
        for attempt, _ in enumerate(manager.steps(8)):
            net.bias.data += rank * (attempt == 2)
            optimizer.zero_grad()
            model(torch.ones(1)).backward()
            optimizer.step()
        return net.bias.item()

    assert len(set(replicas(2, run, digest_every=5))) == 1
    assert re.search(r"WARNING.* the state of r1 is replaced with that of r0 .*bias", caplog.text)


@pytest.mark.slow
@pytest.mark.usefixtures("changed_command")
def test_a_bit_that_flips_in_one_of_three_replicas_is_noticed_healed_and_named(
    cluster: MakeCluster, etcd_url: str, job: str
) -> None:
    """A bit flips in a weight and later in the optimizer state. Each is found in time and costs one step."""
    c = cluster(etcd_url, digest_every=EVERY, stats_interval=0.2, min_replicas=3)
    flips = ("--flip-weight-at", 33, "--flip-moment-at", 73)
    groups = [c.start(f"trainer-{i}", *(flips if i == 1 else ())) for i in range(3)]
    c.wait(lambda: all(len(g.events("drifted")) == 2 for g in groups), "both to be noticed", groups)
    # A trainer prints the row of a failed step after the step's events.
    c.wait(lambda: all(g.commits()[-1]["step"] > 80 for g in groups), "the next commit", groups)
    for g in groups:
        assert [event["step"] for event in g.events("drifted")] == [40, 80]
        for event in g.events("drifted"):
            assert event["detail"] == {"members": ["trainer-1"], "kept": ["trainer-0", "trainer-2"]}
        assert "trainer-1 diverged from trainer-0, trainer-2" in g.stderr()
        assert len([row for row in g.steps() if not row["ok"]]) == 2
    note = "its state diverged at step 80 (2 times so far), and was healed"
    c.wait(
        lambda: notes(etcd_url, job) == {"trainer-0": "", "trainer-1": note, "trainer-2": ""}, note, groups
    )
    check_equal(c, groups)


@pytest.mark.slow
@pytest.mark.usefixtures("changed_command")
def test_a_finite_state_wins_a_tie(cluster: MakeCluster, etcd_url: str) -> None:
    """By the other rules, the first replica would overwrite the only good state."""
    c = cluster(etcd_url, digest_every=EVERY, min_replicas=2)
    groups = [c.start("trainer-0", "--nan-at", 5), c.start("trainer-1")]
    c.wait(lambda: all(g.events("drifted") for g in groups), "the comparison", groups)
    for g in groups:
        assert g.events("drifted")[0]["detail"] == {"members": ["trainer-0"], "kept": ["trainer-1"]}
    check_equal(c, groups)


@pytest.mark.slow
@pytest.mark.usefixtures("changed_command")
def test_the_state_of_the_replica_that_has_trained_longer_wins_a_tie(
    cluster: MakeCluster, etcd_url: str
) -> None:
    """A joiner changes a hyperparameter. No update uses the value, and the joiner gets the old one back."""
    c = cluster(etcd_url, digest_every=10**6)
    first = c.start("trainer-1")
    c.wait(lambda: len(first.commits()) >= 5, "the first to train", [first])
    groups = [c.start("trainer-0", "--decay-at", 0, rehearse=False), first]
    c.wait(lambda: all(g.events("drifted") for g in groups), "the difference to be noticed", groups)
    [event] = groups[0].events("drifted")
    assert event["detail"] == {"members": ["trainer-0"], "kept": ["trainer-1"]}
    assert event["step"] == groups[0].events("healed")[0]["step"]
    check_equal(c, groups)
    c.check_versions()
    assert all("weight_decay of parameter group 0" in g.stderr() for g in groups)
    assert "0.25 on trainer-0" in first.stderr()


@pytest.mark.slow
def test_a_rate_that_is_wrong_in_one_step_costs_that_step_and_no_heal(
    cluster: MakeCluster, etcd_url: str
) -> None:
    """The script sets its learning rate from a step number that it read before the heal in `zero_grad`."""
    c = cluster(etcd_url, digest_every=10**6)
    first = c.start("trainer-1", "--early-rate")
    c.wait(lambda: len(first.commits()) >= 5, "the first to train", [first])
    groups = [c.start("trainer-0", "--early-rate"), first]
    c.wait_together(groups)
    c.finish(groups)
    c.check_versions()
    assert all("hyperparameters differ: lr of parameter group 0" in g.stderr() for g in groups)


@pytest.mark.slow
def test_a_replica_that_keeps_setting_its_own_rate_stops_and_names_it(
    cluster: MakeCluster, etcd_url: str
) -> None:
    """A heal cannot help, and the other replicas must not repeat the step forever."""
    c = cluster(etcd_url)
    first = c.start("trainer-1", "--own-rate")
    c.wait(lambda: len(first.commits()) >= 5, "the first to train", [first])
    second = c.start("trainer-0", "--own-rate")
    c.wait(lambda: not second.alive, "the second to give up", [first])
    [end] = [row for row in second.rows() if "error" in row]
    assert end["error"] == "StateDiffers"
    assert "lr of parameter group 0" in end["message"]
    assert not second.events("commit")


@pytest.mark.slow
@pytest.mark.usefixtures("changed_command")
def test_a_bit_that_flips_after_the_last_periodic_check_fails_the_replica_at_the_end(
    cluster: MakeCluster, etcd_url: str
) -> None:
    """Otherwise the job would end well, and nobody would know that one result is wrong."""
    c = cluster(etcd_url, digest_every=10**6, min_replicas=2)
    groups = [c.start("trainer-0", "--steps", 8), c.start("trainer-1", "--steps", 8, "--flip-weight-at", 5)]
    c.wait_end(groups[:1])
    assert groups[1].process.wait(90)
    assert [row["error"] for row in groups[1].rows() if "error" in row] == ["ConfigError"]
    told = r"training has ended, but trainer-1 diverged from trainer-0 .* differ: 0\.weight"
    assert all(re.search(told, g.stderr()) for g in groups)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        (("--plain", "--forget"), "the model is not wrapped"),
        (("--pass-by",), "Call the wrapper and not the module inside"),
    ],
)
def test_an_unwrapped_model_is_still_trained_on_averaged_gradients(
    cluster: MakeCluster, etcd_url: str, arguments: tuple[str, ...], told: str
) -> None:
    """Otherwise each replica would train on its own samples only."""
    c = cluster(etcd_url, digest_every=0)
    groups = c.start_all(2, *arguments)
    c.finish(groups)
    c.check_versions()
    assert all(g.stderr().count(told) == 1 for g in groups)
