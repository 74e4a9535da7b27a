"""Make two hosts with their own network, name and /etc/hosts, which are linked only to each other.

The hosts share their processes and files, so that one fork server can start programs on both.
"""

import contextlib
import subprocess
from pathlib import Path

from ftkit.etcd.embedded import find_etcd
from tests.conftest import wait_until

_ETCD_LISTENS = f":{2379:04X} 00000000:0000 0A"
"""The text in /proc/net/tcp for a server on etcd's usual port."""


def addresses(host, family):
    """Return the addresses of host 0 or 1. The first is the one that users write."""
    four, six = f"10.1.0.{host + 1}", f"fd00:1::{host + 1}"
    return {"ipv4": [four], "ipv6": [six], "both": [four, six]}[family]


def _names(host, launch):
    lines = ["127.0.0.1 localhost", "::1 localhost"]
    for other in (0, 1):
        if other == host and launch.names != "right":
            lines.append(f"127.0.1.1 node{other}")
        elif launch.names != "own":
            lines += [f"{address} node{other}" for address in addresses(other, launch.family)]
    return "\n".join(lines) + "\n"


class Hosts(contextlib.ExitStack):
    """The hosts node0 and node1 of a launch. On exit, the commands that were started on them are ended."""

    def __init__(self, launch, folder):
        super().__init__()
        self._launch, self._folder, self._pids = launch, folder, []

    def __enter__(self):
        for host in (0, 1):
            (names := self._folder / f"hosts{host}").write_text(_names(host, self._launch))
            boot = f"""
                hostname node{host}; ip link set lo up
                mount --bind {names} /etc/hosts; mount --bind /dev/null /etc/resolv.conf
                echo ready; exec cat
            """
            words = ["unshare", "--net", "--mount", "--uts", "sh", "-ec", boot]
            holder = self.enter_context(
                subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            )
            assert holder.stdout.readline(), "the host could not be made"
            self._pids.append(holder.pid)
        self._shell(0, f"ip link add eth0 type veth peer name eth0 netns {self._pids[1]}")
        for host in (0, 1):
            masks = (
                f"{one}/64 nodad" if ":" in one else f"{one}/24"
                for one in addresses(host, self._launch.family)
            )
            self._shell(
                host, "".join(f"ip addr add {one} dev eth0; " for one in masks) + "ip link set eth0 up"
            )
        for host in (0, 1) if self._launch.etcd == "system" else ():
            self._start_etcd(host)
        return self

    def start(self, host, words, log, env=None):
        """Start a command on a host, and append its output to the file `log`."""
        with log.open("ab") as out:
            streams = {"stdin": subprocess.DEVNULL, "stdout": out, "stderr": out}
            process = subprocess.Popen([*self._enter(host), *words], cwd=self._folder, env=env, **streams)
        self.callback(_end, process)
        return process

    def _enter(self, host):
        return ["nsenter", "--net", "--mount", "--uts", f"--target={self._pids[host]}"]

    def _shell(self, host, script):
        subprocess.run([*self._enter(host), "sh", "-ec", script], check=True)

    def _start_etcd(self, host):
        """Start a server as Debian's package does: on the usual port of loopback, without a password."""
        flags = ["--unsafe-no-fsync", "--election-timeout=50", "--heartbeat-interval=10"]
        words = [str(find_etcd()), f"--data-dir={self._folder}/etcd{host}", *flags]
        self.start(host, words, self._folder / f"etcd{host}.log")
        sockets = Path(f"/proc/{self._pids[host]}/net/tcp")
        wait_until(lambda: _ETCD_LISTENS in sockets.read_text(), 60, "the system's etcd listens")


def _end(process):
    process.terminate()  # After SIGKILL, torchrun would leave its ranks behind.
    try:
        process.wait(5)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
