"""Test running replicas whose address is wrong or changes. tests/deploy/test_hosts.py uses separate hosts."""

import subprocess
import time

import pytest

from ftkit.config.addresses import is_assigned
from ftkit.lab.faults.netns import Machines, missing
from tests.support.host_etcd import etcd_on

pytestmark = pytest.mark.slow


def test_a_replica_that_started_first_with_a_wrong_address_makes_way(cluster, etcd_url):
    c = cluster(etcd_url, lease_ttl=20)
    wrong = c.start("a", "--period-ms", 200, advertise="127.0.0.9")
    c.wait_together([wrong], commits=1)
    healthy = c.start("b", "--period-ms", 200)
    c.wait(lambda: not wrong.alive, "the unreachable replica to exit", [healthy])
    assert wrong.rows()[-1]["error"] == "ConfigError"
    assert "127.0.0.9" in wrong.rows()[-1]["message"]
    assert "FTKIT_ADVERTISE" in wrong.rows()[-1]["message"]
    c.wait_together([healthy], commits=1)
    assert all(step["ok"] for step in healthy.steps())


@pytest.mark.skipif(not is_assigned("::1"), reason="this host has no IPv6")
@pytest.mark.extended
def test_the_ranks_of_a_group_meet_at_an_ipv6_address(cluster, etcd_url):
    """A host that has only IPv6 gets such an address in MASTER_ADDR, without brackets."""
    c = cluster(etcd_url, lease_ttl=20, bind="::1", master_addr="::1")
    ranks = c.start_ranks("a")
    c.wait(lambda: all(rank.commits() for rank in ranks), "both ranks to train", ranks)


def test_a_replica_whose_address_changes_announces_it_and_serves_a_joiner(cluster, tmp_path):
    if why_not := missing():
        pytest.skip(why_not)
    with Machines(["host"]) as machines, etcd_on(machines, "host", tmp_path) as url:

        def change(what, address):
            subprocess.run(machines.command("host", "ip", "addr", what, address, "dev", "lo"), check=True)

        change("add", "10.9.0.1/32")
        c = cluster(url, lease_ttl=20)
        c.wrap = lambda name, *words: machines.command("host", *words)
        moving, other = c.start("a", "--period-ms", 50, bind="10.9.0.0/24"), c.start("b", "--period-ms", 50)
        c.wait_together([moving, other])
        change("add", "10.9.0.2/32")
        change("del", "10.9.0.1/32")
        c.wait(lambda: "has changed to 10.9.0.2" in moving.stderr(), "the new address", [moving, other])
        c.wait_together([moving, other], since=time.monotonic())
        other.process.kill()
        joiner = c.start("c", "--period-ms", 50)
        c.wait_together([moving, joiner])
        assert joiner.events("healed")
        c.check_versions()
        c.end()
