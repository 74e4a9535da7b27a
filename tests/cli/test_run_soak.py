"""A sharded group on three hosts survives random faults, and `ftkit report` names each of them once.

Each host has its own host name and process ids, through `unshare`. SOAK_SEED chooses other faults.
"""

import itertools
import json
import os
import random
import re
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest

from ftkit.cli.main import main
from ftkit.etcd.ports import free_port
from ftkit.launcher.guardian import die_with_parent
from tests.support.nodes import SHARDED, send

NUM_FAULTS, NODES, NPROC = 30, 3, 2
UNSHARE = ["unshare", "--map-root-user", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"]
BOOT = f"""
import socket, subprocess, sys
sys.path.insert(0, {str(Path(__file__).parents[2])!r})
from tests.runtime.warm import forking
socket.sethostname(sys.argv[1])
with forking():
    sys.exit(subprocess.call([sys.executable, "-m", "ftkit", "run", *sys.argv[2:]]))
"""
IN_A_RANK = {
    "kill": "os.kill(os.getpid(), 9)",
    "segfault": "os.kill(os.getpid(), 11)",
    "exit": "sys.exit(3)",
    "exception": "raise OSError('truncated image')",
    "device": "raise RuntimeError('CUDA error: uncorrectable ECC error encountered')",
    "linger": "import threading; threading.Thread(target=time.sleep, args=[3000]).start(); raise MemoryError",
    "suspend": "os.kill(os.getpid(), 19)",
    "hang": "time.sleep(3000)",
}
FAULTS = (*IN_A_RANK, "lose", "freeze")


def descendants(pid):
    found = [pid]
    for path in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(OSError):
            found += [one for child in path.read_text().split() for one in descendants(int(child))]
    return found


class Cluster:
    """Hosts that share one log. A host that has exited is replaced."""

    def __init__(self, folder, flags):
        self.folder, self.flags, self.hosts = folder, flags, {}
        self.log = folder / "log"
        self.log.touch()

    def refill(self):
        while sum(host.poll() is None for host in self.hosts.values()) <= NODES:
            name = f"127.0.0.{len(self.hosts) + 2}"  # Such a name needs no resolver.
            command = [
                *UNSHARE,
                sys.executable,
                "-c",
                BOOT,
                name,
                *self.flags,
                f"--bind={name}",
                "--",
                "train.py",
            ]
            with self.log.open("a") as log:
                env = {**os.environ, "FORK_SERVERS": "1", "GLOO_SOCKET_IFNAME": "lo"}
                self.hosts[name] = subprocess.Popen(
                    command,
                    cwd=self.folder,
                    env=env,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                    preexec_fn=die_with_parent(),
                )

    def steps(self, rank):
        """Return the host, the pid and the step of each step that a rank has committed."""
        return re.findall(rf"/{rank}\] (\S+) pid (\d+) step (\d+)", self.log.read_text())

    def host_of(self, rank):
        """Return the host of a rank's highest step. The last line may be a late one of a thawed host."""
        return max(self.steps(rank), key=lambda one: int(one[2]))[0]

    def wait_for_progress(self):
        """Wait until a new start has trained beyond all earlier ones."""
        before = self.steps(0)
        starts, goal = {one[:2] for one in before}, max((int(one[2]) for one in before), default=0) + 8

        def has_progress():
            self.refill()
            return any(one[:2] not in starts and int(one[2]) >= goal for one in self.steps(0)[-1:])

        for _ in range(600):
            if has_progress():
                return
            time.sleep(0.5)
        raise AssertionError(self.log.read_text()[-10_000:])

    def write(self, name, text):
        (self.folder / "next").write_text(text)
        (self.folder / "next").rename(self.folder / name)


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.usefixtures("fork_server")
def test_each_fault_is_one_row_with_the_right_host_and_changes_no_weight(
    start, tmp_path, etcd_url, job, capsys
):
    if subprocess.call([*UNSHARE, "true"]):
        pytest.skip("this user may not create namespaces")
    (tmp_path / "train.py").write_text(SHARDED.replace('print("pid"', 'print(os.uname().nodename, "pid"'))
    flags = f"--nnodes={NODES} --nproc-per-node={NPROC} --max-restarts=3 --replica-id=a --progress-timeout=20"
    cluster = Cluster(
        tmp_path, [*flags.split(), f"--etcd={etcd_url}", f"--job={job}", f"--master-port={free_port()}"]
    )
    rng, truth = random.Random(int(os.environ.get("SOAK_SEED", 0))), []
    try:
        cluster.wait_for_progress()
        for fault in rng.sample(FAULTS * (NUM_FAULTS // len(FAULTS)), NUM_FAULTS):
            rank = rng.randrange(NODES * NPROC)
            host = cluster.host_of(rank)
            truth.append((fault, host))
            pids = [] if fault in IN_A_RANK else descendants(cluster.hosts[host].pid)[1:]
            if fault in IN_A_RANK:
                # A host that has just thawed still runs its old ranks, which must not take the fault.
                order = f"if os.uname().nodename == {host!r}: os.remove('fault-{rank}'); {IN_A_RANK[fault]}"
                cluster.write(f"fault-{rank}", order)
            send(pids, signal.SIGSTOP, *[signal.SIGKILL] * (fault == "lose"))
            cluster.wait_for_progress()
            send(pids * (fault == "freeze"), signal.SIGCONT)
        cluster.write("last", last := str(max(int(step) for _, _, step in cluster.steps(0)) + 30))
        nodes = {cluster.host_of(rank) for rank in range(NODES * NPROC)}
        assert [cluster.hosts[name].wait(120) for name in nodes] == [0] * NODES
    finally:
        for process in cluster.hosts.values():
            process.kill()
            process.wait()

    assert main(["report", str(tmp_path / "saved"), "--json"]) == 0
    rows = json.loads(capsys.readouterr().out)["faults"]
    print(
        *itertools.zip_longest(truth, [(row["kind"], row["host"], row["cost_s"]) for row in rows]), sep="\n"
    )
    assert [row["host"] for row in rows] == [host for _, host in truth]
    assert all(row["cost_s"] > 0 for row in rows)

    plain = start(
        "launch",
        "--groups",
        1,
        "--nproc-per-group",
        NODES * NPROC,
        "--etcd",
        etcd_url,
        "--",
        "train.py",
        last,
    )
    assert plain.wait(600) == 0
    ours, theirs = (
        dict(re.findall(r"/(\d)\] weights (\d+)", text)) for text in (cluster.log.read_text(), plain.text)
    )
    assert (ours, len(ours)) == (theirs, NODES * NPROC)
