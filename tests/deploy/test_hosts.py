"""Run jobs on several hosts with several networks, and change or misconfigure their addresses."""

import pytest

from tests.deploy.hosts import Hosts
from tests.deploy.programs import from_debian

pytestmark = pytest.mark.deploy

GRADIENT_BYTES = 64 * 64 * 4


@pytest.fixture
def hosts(tmp_path):
    with Hosts(tmp_path) as made:
        yield made


def assert_same_weights(hosts, numbers):
    """Check that the hosts hold the same weights after the newest step that all of them have committed."""
    weights = [{step: digest for step, _, digest in hosts.steps(host)} for host in numbers]
    newest = max(set.intersection(*map(set, weights)))
    assert len({of_host[newest] for of_host in weights}) == 1


def test_three_hosts_with_tls_and_a_restricted_user_survive_lost_links_hosts_and_addresses(hosts):
    from_debian("openssl")
    hosts.start_etcd(secure=True)
    processes = {host: hosts.train(host) for host in (1, 2, 3)}
    hosts.wait_for_steps((1, 2, 3), 3)
    other_job = hosts.run(*hosts.on(1, "ftkit", "status", "--job=other"), check=False)
    assert other_job.returncode != 0
    assert "denies access" in other_job.stderr

    hosts.run("ip", "link", "set", "h1-1", "down")
    hosts.wait_for_steps((2, 3), 2)
    hosts.run("ip", "link", "set", "h1-1", "up")
    hosts.wait_for_steps((1, 2, 3), 3)

    hosts.power_off(3, processes[3])
    hosts.wait_for_steps((1, 2), 2)
    hosts.renumber(3, "10.1.0.103")
    processes[3] = hosts.train(3)
    hosts.wait_for_steps((1, 2, 3), 3)

    hosts.renumber(1, "10.1.0.101")  # Its process keeps running, and hosts the rendezvous.
    hosts.wait_for_steps((1, 2, 3), 3)
    assert hosts.addresses() == {"node1": "10.1.0.101", "node2": "10.1.0.2", "node3": "10.1.0.103"}
    assert [process.poll() for process in processes.values()] == [None] * 3
    assert_same_weights(hosts, (1, 2, 3))
    assert not any("secret" in hosts.log(host) for host in (1, 2, 3))


def test_a_group_of_two_ranks_serves_its_state_at_its_new_address(hosts):
    hosts.start_etcd()
    first = hosts.train(1, ranks=2)
    hosts.wait_for_steps((1,), 1)
    hosts.renumber(1, "10.1.0.101")
    hosts.wait_until(lambda: hosts.addresses() == {"trainer-0": "10.1.0.101"}, "the new address is announced")
    launch = "ftkit", "launch", "--groups=1", "--first-index=1", "--nproc-per-group=2", "--", "train.py"
    hosts.start("h2", *hosts.on(2, *launch))
    hosts.wait_for_steps((1, 2), 2)
    assert first.poll() is None
    assert hosts.steps(2)[0][0] > 1, "the joiner has received the state"


@pytest.mark.parametrize(
    ("env", "address", "networks"),
    [
        ({"FTKIT_BIND": "ib0,eth2"}, "10.2.0.{}", {2}),
        ({"FTKIT_BIND": "fd00:3::/64"}, "fd00:3::{}", {3}),
        ({"GLOO_SOCKET_IFNAME": "eth2,eth3"}, "10.2.0.{}", {2, 3}),
        ({"FTKIT_BIND": "10.2.0.0/16", "GLOO_SOCKET_IFNAME": "eth3"}, "10.2.0.{}", {3}),
    ],
    ids=["interface", "ipv6-subnet", "gloo-list", "subnet-and-gloo"],
)
def test_one_value_selects_the_network_of_the_gradients_on_all_hosts(hosts, env, address, networks):
    hosts.start_etcd()
    for host in (1, 2):
        hosts.train(host, **env)
    hosts.wait_for_steps((1, 2), 2)
    before = {network: hosts.sent(1, network) for network in (1, 2, 3)}
    hosts.wait_for_steps((1, 2), 2, number=30)
    assert {n for n in (1, 2, 3) if hosts.sent(1, n) - before[n] > 10 * GRADIENT_BYTES} == networks
    assert hosts.addresses() == {f"node{host}": address.format(host) for host in (1, 2)}
    assert_same_weights(hosts, (1, 2))


def misconfigure(hosts, fault):
    """Start host 1 so that its peers cannot reach it. Return its process and its announced address."""
    if fault == "firewall":
        drop = "-A INPUT -i eth1 -p tcp --syn -j DROP"
        hosts.run("ip", "netns", "exec", "h1", from_debian("iptables"), *drop.split())
        return hosts.train(1), "10.1.0.1"
    address = {"FTKIT_BIND": "127.0.0.1", "FTKIT_ADVERTISE": "10.1.0.77"}[fault]
    return hosts.train(1, **{fault: address}), address


def assert_is_told(hosts, process, address, fault):
    hosts.wait_until(lambda: process.poll() is not None, "the unreachable replica exits")
    error = hosts.log(1).rpartition("ConfigError")[2]
    assert process.returncode == 2
    assert f"could not connect to {address}:" in error
    assert fault in error


@pytest.mark.parametrize("fault", ["FTKIT_ADVERTISE", "firewall"])
def test_an_unreachable_joiner_exits_without_disturbing_the_others(hosts, fault):
    hosts.start_etcd()
    for host in (2, 3):
        hosts.train(host, FTKIT_EXPECTED_REPLICAS="2")
    hosts.wait_for_steps((2, 3), 2)
    assert_is_told(hosts, *misconfigure(hosts, fault), fault)
    hosts.wait_for_steps((2, 3), 2)
    assert hosts.log(2).count(" members: ") == 1, "the others never left their first quorum"


@pytest.mark.parametrize(("fault", "others"), [("FTKIT_BIND", (2,)), ("FTKIT_ADVERTISE", (2, 3))])
def test_an_unreachable_replica_that_started_first_makes_way_for_the_others(hosts, fault, others):
    hosts.start_etcd()
    process, address = misconfigure(hosts, fault)
    hosts.wait_for_steps((1,), 1)
    healthy = [hosts.train(host) for host in others]
    assert_is_told(hosts, process, address, fault)
    hosts.wait_for_steps(others, len(others))
    assert [process.poll() for process in healthy] == [None] * len(others)
