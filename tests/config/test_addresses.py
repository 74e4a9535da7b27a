"""Test how `bind`, `advertise` and GLOO_SOCKET_IFNAME select an address of this host."""

import json
import shutil
import subprocess
import sys
import threading
from ipaddress import ip_address

import pytest

from ftkit.config import Settings, addresses
from ftkit.config.addresses import Address, AddressRule
from ftkit.config.interfaces import interfaces
from ftkit.errors import ConfigError


@pytest.fixture
def host(monkeypatch):
    """Replace this host's interfaces with a table that a test can change."""
    table = {
        "lo": ["127.0.0.1"],
        "eth0": ["10.1.0.5", "10.1.0.6", "fd00:1::5"],
        "ib0": ["fd00:2::5"],
        "off": [],
    }
    monkeypatch.setattr(addresses, "interfaces", lambda: {n: [*map(ip_address, a)] for n, a in table.items()})
    monkeypatch.setattr(addresses, "is_assigned", lambda text: any(text in its for its in table.values()))
    return table


@pytest.mark.skipif(not shutil.which("ip"), reason="needs iproute2")
def test_the_interfaces_are_those_that_iproute2_lists():
    listed = json.loads(subprocess.run(["ip", "-json", "addr"], capture_output=True, check=True).stdout)
    expected = {
        link["ifname"]: {a["local"] for a in link["addr_info"] if not a["local"].startswith("fe80:")}
        for link in listed
    }
    assert {name: set(map(str, found)) for name, found in interfaces().items()} == expected


@pytest.mark.skipif(not shutil.which("ip"), reason="needs iproute2")
def test_labels_belong_to_their_interface_and_deprecated_addresses_come_last():
    """The kernel lists the newest IPv6 address first, even if that address is about to vanish."""
    if subprocess.run(["unshare", "-rn", "true"], capture_output=True).returncode:
        pytest.skip("needs a network namespace")
    added = ("fd00::1/64", "fd00::2/64 preferred_lft 0", "10.0.0.1/24 label lo:1", "fe80::1/64")
    code = "from ftkit.config.interfaces import interfaces; print(*interfaces()['lo'])"
    script = " && ".join([*(f"ip addr add dev lo {words}" for words in added), '"$0" -c "$1"'])
    listed = subprocess.check_output(["unshare", "-rn", "sh", "-c", script, sys.executable, code], text=True)
    assert listed.split() == ["10.0.0.1", "fd00::1", "fd00::2"]


@pytest.mark.parametrize("text", ["lo", "127.0.0.0/8", "'nowhere0, lo'"])
def test_an_interface_or_a_subnet_selects_a_real_address(text):
    settings = Settings.resolve({"FTKIT_BIND": text})
    assert (settings.bind, settings.advertise) == ("127.0.0.1", "127.0.0.1")


@pytest.mark.parametrize(
    ("environ", "bind", "advertise"),
    [
        ({"FTKIT_BIND": "eth0"}, "10.1.0.5", "10.1.0.5"),
        ({"FTKIT_BIND": "ib0"}, "fd00:2::5", "fd00:2::5"),
        ({"FTKIT_BIND": "10.1.0.99/24"}, "10.1.0.5", "10.1.0.5"),
        ({"FTKIT_BIND": "0.0.0.0/0"}, "10.1.0.5", "10.1.0.5"),
        ({"FTKIT_BIND": "[fd00:1::]/64"}, "fd00:1::5", "fd00:1::5"),
        ({"FTKIT_BIND": "off,ens5,192.168.0.0/16,ib0,eth0"}, "fd00:2::5", "fd00:2::5"),
        ({"FTKIT_BIND": "localhost"}, "127.0.0.1", "localhost"),
        ({"FTKIT_BIND": "0.0.0.0", "FTKIT_ADVERTISE": "eth0"}, "0.0.0.0", "10.1.0.5"),
        ({"FTKIT_BIND": "eth0", "FTKIT_ADVERTISE": "node-1"}, "10.1.0.5", "node-1"),
        ({"GLOO_SOCKET_IFNAME": "ib0, eth0"}, "fd00:2::5", "fd00:2::5"),
        ({"GLOO_SOCKET_IFNAME": "ib0", "FTKIT_BIND": "eth0"}, "10.1.0.5", "10.1.0.5"),
    ],
)
def test_the_settings_select_an_address(host, environ, bind, advertise):
    settings = Settings.resolve(environ)
    assert (settings.bind, settings.advertise) == settings.address_rule.find() == (bind, advertise)


@pytest.mark.parametrize(
    ("variable", "text"),
    [
        ("FTKIT_BIND", "10.1.0.77"),
        ("FTKIT_BIND", "10.2.0.0/16"),
        ("FTKIT_BIND", "off"),
        ("FTKIT_BIND", "eth7,eth8"),
        ("FTKIT_ADVERTISE", "fd00:9::/64"),
        ("GLOO_SOCKET_IFNAME", "eth7"),
    ],
)
def test_a_value_that_matches_nothing_is_refused_with_the_addresses_of_the_host(host, variable, text):
    with pytest.raises(ConfigError, match=rf"{variable}.* {text},.*eth0 \(10.1.0.5, .*off \(no address\)"):
        Settings.resolve({variable: text}).address_rule.find()


def test_a_malformed_subnet_is_refused():
    with pytest.raises(ConfigError, match=r"FTKIT_BIND=10.1.0.0/99: must be a subnet"):
        Settings.resolve({"FTKIT_BIND": "10.1.0.0/99"})


def test_the_current_address_is_kept_until_the_host_loses_it(host):
    rule, current = AddressRule(bind="eth0"), Address("10.1.0.6", "10.1.0.6")
    assert rule.find(current) == current
    host["eth0"] = ["10.1.0.101"]
    assert rule.find(current) == ("10.1.0.101", "10.1.0.101")


def test_a_failure_of_dns_does_not_move_a_replica_to_the_default_route(host, monkeypatch):
    monkeypatch.setattr(addresses, "local_address", lambda name, port: None if name == "etcd" else "10.1.0.5")
    current = Address("fd00:2::5", "fd00:2::5")
    assert AddressRule(etcd=("http://etcd:2379",)).find(current) == current


def test_the_name_of_a_lost_etcd_server_does_not_delay_the_start(monkeypatch):
    """A container engine removes the name of a stopped container, and the query for it may take long."""
    started = threading.Event()

    def route(name, port):
        if name == "lost":
            return None if started.wait(60) else "10.0.0.1"
        return "10.9.8.7"

    monkeypatch.setattr(addresses, "local_address", route)
    assert Settings.resolve({"FTKIT_ETCD": "lost:1,alive:1"}).bind == "10.9.8.7"
    started.set()
