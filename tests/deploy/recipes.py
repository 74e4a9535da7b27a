"""What the tests of the recipes in examples/deploy share: host names, an etcd and a training script."""

import itertools
import json
import re
import shlex
import shutil
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest

from ftkit.etcd.embedded import find_etcd
from tests.deploy import train

RECIPES = Path(__file__).parents[2] / "examples" / "deploy"


class Training:
    """The script train.py in a sandbox's folder, for replica groups of `ranks` ranks."""

    def __init__(self, sandbox, ranks):
        self._sandbox, self._folder, self._ranks = sandbox, sandbox.folder, ranks
        sandbox.env |= {"FTKIT_LEASE_TTL": "30", "OMP_NUM_THREADS": "1"}  # The machine may be busy.
        shutil.copy(train.__file__, self._folder)
        self._write("last-step", 10**6)

    def steps(self, group, rank=0):
        """Return the record of each step that a rank has committed."""
        return _records(self._folder / f"steps-trainer-{group}-{rank}")

    def lives(self, group):
        """Return how many different processes have trained as this group's first rank."""
        return len({record.pid for record in self.steps(group)})

    def wait_for(self, lives):
        """Wait until exactly these groups train together, each in the given life."""
        before = {group: len(self.steps(group)) for group in lives}

        def trains(group):
            new = self.steps(group)[before[group] :]
            return new and new[-1].replicas == len(lives) and self.lives(group) >= lives[group]

        self._sandbox.wait_until(lambda: all(map(trains, lives)), f"training in the lives {lives}")
        assert {group: self.lives(group) for group in lives} == lives
        for group in lives:
            steps = [record.step for record in self.steps(group)]
            assert steps == sorted(set(steps)), "the live state was lost"

    def fail(self, group, code):
        """Make the group's last rank exit with this code in its next step."""
        self._write(f"fault-trainer-{group}", code)

    def finish(self, group):
        """End training a few steps after this group's current step."""
        self._write("last-step", self.steps(group)[-1].step + 15)

    def check_model(self, *finishers):
        """Assert that these groups have finished, and that the ranks shared one plain process's work."""
        last = int((self._folder / "last-step").read_text())
        for group, rank in itertools.product(finishers, range(self._ranks)):
            assert self.steps(group, rank)[-1].step == last
        expected = list(itertools.islice(train.plain_weights(), last))
        records = [record for path in self._folder.glob("steps-*") for record in _records(path)]
        for record in records:
            assert record.weights == pytest.approx(expected[record.step - 1], abs=1e-12), record
            assert record.samples, record
        uses = Counter((record.step, sample) for record in records for sample in record.samples)
        assert max(uses.values()) == 1, "two ranks have trained on the same sample"

    def _write(self, name, text):
        (self._folder / "new").write_text(str(text))
        (self._folder / "new").rename(self._folder / name)


def _records(path):
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [SimpleNamespace(**json.loads(line)) for line in lines]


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
