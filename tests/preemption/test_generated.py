"""Generated preemptions lose no committed step, and a notice that is too short damages no checkpoint.

`PREEMPTION_SEEDS=0:200 pytest tests/preemption/test_generated.py -m ''` runs other seeds.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from pathlib import Path

import pytest

from ftkit.cli.main import main
from tests.preemption.script import SAMPLES
from tests.runtime.cluster import Cluster, Group
from tests.support.checkpoint_job import last_step
from tests.support.preemptions import Case, Hosts

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def preempt(hosts: Hosts, case: Case) -> list[Group]:
    """Train until the case's moment, preempt there, and return the surviving ranks."""
    is_joining = case.moment in ("setup", "heal")
    first = hosts.boot(0, "never" if is_joining else case.moment)
    if is_joining:
        earlier = hosts.boot(1)
        hosts.train(first + earlier, case.step)
        hosts.notify(earlier)
        hosts.expect_exit(earlier)
    second = hosts.boot(1, case.moment)
    hosts.wait(lambda: all(one.events("moment") for one in second), "the moment", first + second)
    victims = second if case.hosts == "one" else first + second
    hosts.notify(victims)
    hosts.cluster.until.touch()
    if case.kill_after_ms is not None:
        time.sleep(case.kill_after_ms / 1e3)
        hosts.kill(victims)
    elif case.moment == "validation":
        hosts.wait(hosts.steps, "the checkpoint")
        hosts.kill(victims)
        assert hosts.store.checkpoints()[-1].info["reason"] == "validation"
    else:
        hosts.expect_exit(victims)
    return first if case.hosts == "one" else []


SEEDS = range(*map(int, os.environ.get("PREEMPTION_SEEDS", "0:20").split(":")))
IN_EACH_CHECK = (0, 5, 10)
"""The seeds that need no framework, whose import would take most of their time."""


@pytest.mark.parametrize(
    "case",
    [
        *(
            pytest.param(
                Case.of(n), id=f"{n}-{Case.of(n)}", marks=[pytest.mark.extended] * (n not in IN_EACH_CHECK)
            )
            for n in SEEDS
        ),
        pytest.param(Case(moment="validation", layout="sharded"), id="shards", marks=pytest.mark.extended),
    ],
)
@pytest.mark.usefixtures("changed_command")
def test_a_preempted_job_continues_where_it_was(tmp_path: Path, etcd_url: str, job: str, case: Case) -> None:
    hosts = Hosts(Cluster(tmp_path, etcd_url, job), etcd_url, case)
    everyone = hosts.cluster.groups
    try:
        ranks = preempt(hosts, case)
        saved = max(hosts.steps(), default=0)
        if not ranks:
            assert case.kill_after_ms is not None or saved == last_step(everyone)
            for one in hosts.store.checkpoints():
                assert main(["checkpoint", "verify", str(hosts.directory / one.name)]) == 0
            hosts.empty_etcd()
            ranks = hosts.boot(0) + hosts.boot(1)
        hosts.train(ranks, 4)
        until = min(last_step([one]) for one in ranks)
    finally:
        hosts.kill(everyone)
    assert case.hosts == "one" or {one.commits()[0]["step"] for one in ranks} == {saved + 1}
    rows = [row for one in everyone for row in one.commits() if row["step"] <= until]
    assert {row["surplus"] for row in rows} == {0}, "the end of each epoch has had one effect"
    if case.kill_after_ms is None:
        counts = Counter(sample for row in rows for sample in row["samples"])
        assert max(counts.values()) - min(counts[sample] for sample in range(SAMPLES)) <= 1
