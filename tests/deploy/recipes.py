"""What the tests of the recipes in examples/deploy share: host names, an etcd and a training script."""

import re
import shlex
from pathlib import Path

from ftkit.etcd.embedded import find_etcd

RECIPES = Path(__file__).parents[2] / "examples" / "deploy"

SCRIPT = """
import os, pathlib, time, torch, ftkit

model = torch.nn.Linear(4, 1)
with ftkit.Manager(load_state_dict=model.load_state_dict, state_dict=model.state_dict) as manager:
    replica = ftkit.DistributedDataParallel(manager, model)
    steps = ftkit.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.01))
    rank, last = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]) - 1
    fault = pathlib.Path(f"fault-{manager.replica_id}")
    while manager.current_step() < int(pathlib.Path("last-step").read_text()):
        steps.zero_grad()
        time.sleep(0.2)
        if rank == last and fault.exists():
            code = int(fault.read_text())
            fault.unlink()
            os._exit(code)
        replica(torch.ones(2, 4)).square().mean().backward()
        steps.step()
        if steps.committed and rank == 0:
            with open(f"steps-{manager.replica_id}", "a") as file:
                print(os.getpid(), manager.current_step(), len(manager.members()), file=file)
"""


class Training:
    """The script train.py in a sandbox's folder. Files report its progress and tell it to fail or finish."""

    def __init__(self, sandbox):
        self._sandbox, self._folder = sandbox, sandbox.folder
        sandbox.env |= {"FTKIT_LEASE_TTL": "30", "OMP_NUM_THREADS": "1"}  # The machine may be busy.
        self._write("train.py", SCRIPT)
        self._write("last-step", 10**6)

    def steps(self, group):
        """Return (pid, step, number of replicas) for each step that a group has committed."""
        path = self._folder / f"steps-trainer-{group}"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [tuple(map(int, line.split())) for line in lines]

    def lives(self, group):
        """Return how many different processes have trained as this group."""
        return len({pid for pid, _, _ in self.steps(group)})

    def wait_for(self, lives):
        """Wait until exactly these groups train together, each in the given life."""
        before = {group: len(self.steps(group)) for group in lives}

        def trains(group):
            new = self.steps(group)[before[group] :]
            return new and new[-1][2] == len(lives) and self.lives(group) >= lives[group]

        self._sandbox.wait_until(lambda: all(map(trains, lives)), f"training in the lives {lives}")
        assert {group: self.lives(group) for group in lives} == lives
        for group in lives:
            steps = [step for _, step, _ in self.steps(group)]
            assert steps == sorted(set(steps)), "the live state was lost"

    def fail(self, group, code):
        """Make the group's last rank exit with this code in its next step."""
        self._write(f"fault-trainer-{group}", code)

    def finish(self, group):
        """End training a few steps after this group's current step."""
        self._write("last-step", self.steps(group)[-1][1] + 15)

    def _write(self, name, text):
        (self._folder / "new").write_text(str(text))
        (self._folder / "new").rename(self._folder / name)


def add_hosts(sandbox, *names):
    """Give each entry of `names` an address of its own in the sandbox, and return the addresses."""
    path = sandbox.folder / "hosts"
    if not path.exists():
        path.write_text(f"127.0.0.1 localhost {sandbox.run('hostname').stdout}")
        sandbox.run("mount", "--bind", path, "/etc/hosts")
    addresses = []
    for name in names:
        addresses.append(f"10.9.0.{len(path.read_text().splitlines())}")
        sandbox.run("ip", "address", "add", f"{addresses[-1]}/32", "dev", "lo")
        with path.open("a") as file:
            print(addresses[-1], name, file=file)
    return addresses


def start_etcd(sandbox, commands):
    """Start a recipe's etcd servers. `commands` maps each server's host name to its command line."""
    etcd = find_etcd()
    for (host, words), address in zip(commands.items(), add_hosts(sandbox, *commands), strict=True):
        flags = [re.sub(r"(?<=--data-dir=).*", host, word.replace("0.0.0.0", address)) for word in words[1:]]
        sandbox.start(host, etcd, *flags, "--unsafe-no-fsync")
    health = [Path(etcd).with_name("etcdctl"), "endpoint", "health", "--cluster", f"--endpoints={host}:2379"]
    sandbox.wait_until(lambda: sandbox.run(*health, check=False).returncode == 0, "etcd is healthy")


def start_etcd_of_the_unit(sandbox):
    """Start etcd-1, etcd-2 and etcd-3 with the command line of ftkit-etcd.service."""
    unit = (RECIPES / "ftkit-etcd.service").read_text().replace("\\\n", "")
    (line,) = re.findall(r"^ExecStart=(.*)", unit, flags=re.M)
    start_etcd(sandbox, {f"etcd-{n}": shlex.split(line.replace("%l", f"etcd-{n}")) for n in (1, 2, 3)})
