"""Make several hosts from network namespaces, each with its own name, processes and monotonic clock.

Network N is a bridge. Host H has the interface ethN on it, with the addresses 10.N.0.H and fd00:N::H. etcd
runs on the bridge of network 1, under the name etcd-1.
"""

import json
import re
import sys
from pathlib import Path

from ftkit.etcd.embedded import find_etcd
from tests.deploy.sandbox import Sandbox

ETCD_HOST = "10.1.0.254"
SCRIPT = """\
import hashlib, logging, time
import torch
import ftkit

logging.basicConfig(level=logging.INFO)
model = torch.nn.Linear(64, 64)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with ftkit.Manager(None, model.load_state_dict, model.state_dict, planned_batch=False) as manager:
    replica, steps = ftkit.DistributedDataParallel(manager, model), ftkit.Optimizer(manager, optimizer)
    while True:
        steps.zero_grad()
        time.sleep(0.1)
        replica(torch.randn(16, 64)).square().mean().backward()
        steps.step()
        if steps.committed:
            weights = hashlib.sha256(model.weight.detach().numpy().tobytes()).hexdigest()
            print(f"step {manager.current_step()} with {len(manager.members())}: {weights}", flush=True)
"""


class Hosts(Sandbox):
    """A sandbox with hosts 1 to 3 on the networks 1 to 3."""

    def __enter__(self):
        super().__enter__()
        (self.folder / "train.py").write_text(SCRIPT)
        self.env |= {"OMP_NUM_THREADS": "1", "FTKIT_JOB": "llm-7"}
        self.run("mount", "-t", "tmpfs", "tmpfs", "/run")
        commands = [f"ip link add br{n} up type bridge" for n in (1, 2, 3)]
        commands.append(f"ip addr add {ETCD_HOST}/24 dev br1")
        for h in (1, 2, 3):
            commands += [f"ip netns add h{h}", f"ip -n h{h} link set lo up"]
            for n in (1, 2, 3):
                commands += [
                    f"ip link add h{h}-{n} up master br{n} type veth peer name eth{n} netns h{h}",
                    f"ip -n h{h} addr add 10.{n}.0.{h}/24 dev eth{n}",
                    f"ip -n h{h} addr add fd00:{n}::{h}/64 dev eth{n} nodad",
                    f"ip -n h{h} link set eth{n} up",
                ]
        self.run("sh", "-ec", "\n".join(commands))
        return self

    def start_etcd(self, *, secure=False):
        """Start etcd. A secure etcd has TLS and a user who may access only one job."""
        url = f"{'https' if secure else 'http'}://{ETCD_HOST}:2379"
        flags = ["--unsafe-no-fsync", f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
        control = [find_etcd().with_name("etcdctl"), f"--endpoints={url}"]
        self.env["FTKIT_ETCD"] = url.replace(ETCD_HOST, "etcd-1")
        self.env["FTKIT_TOKEN"] = "the token of this test"
        if secure:
            new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2"
            self.run(*f"{new} -subj /CN=ca -keyout ca.key -out ca.pem".split())
            names = f"-addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:etcd-1,IP:{ETCD_HOST}"
            signed = "-subj /CN=etcd-1 -CA ca.pem -CAkey ca.key -keyout etcd.key -out etcd.pem"
            self.run(*f"{new} {signed} {names}".split())
            flags += ["--cert-file=etcd.pem", "--key-file=etcd.key"]
            control.append("--cacert=ca.pem")
        self.start("etcd", find_etcd(), *flags)
        self.wait_until(lambda: not self.run(*control, "endpoint", "health", check=False).returncode, "etcd")
        if secure:
            for command in (
                "role add llm-7",
                "role grant-permission llm-7 --prefix=true readwrite /ftkit/llm-7/",
                "user add trainer:secret",
                "user grant-role trainer llm-7",
                "user add root:root",
                "user grant-role root root",
                "auth enable",
            ):
                self.run(*control, *command.split())
            self.env |= {"FTKIT_ETCD_USER": "trainer:secret", "FTKIT_ETCD_CA_CERT": "ca.pem"}

    def on(self, host, *words):
        """Return the command line that runs `words` on a host. Its name is on loopback, as in Debian."""
        names = f"127.0.0.1 localhost\n127.0.1.1 node{host}\n{ETCD_HOST} etcd-1\n"
        (self.folder / f"hosts{host}").write_text(names)
        own = "--uts", "--pid", "--fork", "--mount-proc", "--kill-child", "--time", f"--monotonic={host}0000"
        boot = f'hostname node{host}; mount --bind hosts{host} /etc/hosts; "$@"; exit $?'
        return "ip", "netns", "exec", f"h{host}", "unshare", *own, "sh", "-c", boot, "sh", *words

    def train(self, host, *, ranks=1, **env):
        """Start the replica group `node<host>`, and return its process. Nothing restarts the group."""
        launch = "ftkit", "launch", "--groups=1", f"--nproc-per-group={ranks}", "--max-restarts=0", "--"
        words = (sys.executable,) if ranks == 1 else launch
        return self.start(f"h{host}", *self.on(host, *words, "train.py"), env=env)

    def power_off(self, host, process):
        """Disconnect a host, and kill the process that `train` returned together with all its descendants."""
        self.run("ip", "link", "set", f"h{host}-1", "down")
        child = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()[0]
        inside = re.search(r"NSpid:.*\s(\d+)", Path(f"/proc/{child}/status").read_text())[1]
        self.run("sh", "-c", f"kill -9 {inside}")
        process.wait()

    def renumber(self, host, address):
        """Give a host another address on network 1, and connect it."""
        self.run("ip", "-n", f"h{host}", "addr", "flush", "dev", "eth1")
        self.run("ip", "-n", f"h{host}", "addr", "add", f"{address}/24", "dev", "eth1")
        self.run("ip", "link", "set", f"h{host}-1", "up")

    def log(self, host):
        return (self.folder / f"h{host}.log").read_text()

    def steps(self, host):
        """Return the step number, the number of replicas and the hash of the weights for each commit."""
        return [
            (int(s), int(n), h) for s, n, h in re.findall(r"step (\d+) with (\d+): (\w{64})", self.log(host))
        ]

    def wait_for_steps(self, hosts, replicas, number=5):
        """Wait until each of the hosts has committed `number` more steps with that many replicas."""
        before = {host: len(self.steps(host)) for host in hosts}

        def has_trained(host):
            return sum(n == replicas for _, n, _ in self.steps(host)[before[host] :]) >= number

        self.wait_until(lambda: all(map(has_trained, hosts)), f"hosts {hosts} train with {replicas} replicas")

    def addresses(self):
        """Return the address of each live replica, according to `ftkit status`."""
        members = json.loads(self.run(*self.on(2, "ftkit", "status", "--json")).stdout)["members"]
        return {member["replica_id"]: member["address"] for member in members if member["live"]}

    def sent(self, host, network):
        """Return the number of bytes that a host has sent on a network."""
        counter = f"/sys/class/net/eth{network}/statistics/tx_bytes"
        return int(self.run("ip", "netns", "exec", f"h{host}", "cat", counter).stdout)
