"""Measure the control plane of a large job: while idle, after a death, and when 100 members join.

python scripts/scale.py
python scripts/scale.py --members 50,200 --json

The script starts an etcd and simulated members on this host. Each member runs the real components of a keeper
(the sidecar agent that talks to etcd) without a trainer, and dozens share a process (see `scale_member.py`).
They share this host's CPUs with etcd, whereas real keepers have their own, so the times are upper bounds and
the CPU seconds are reported too. Effects that arise only from running dozens of keepers in one process are
disabled. The script prints etcd's idle load, the time until all members know of a death or of 100 joiners,
and the power of the member count with which each metric grew. The exit code is 1 if a target is missed.
The figures of a death exclude the idle load. `scale_ranks.py` measures what the trainers do.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import math
import multiprocessing
import multiprocessing.connection
import re
import signal
import statistics
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from scale_member import obey

from ftkit.dashboard.text import table
from ftkit.etcd.embedded import EtcdServer

JOB = "scale"
STATS_S = 10.0
RECENT_S = 10.0
"""The least number of seconds between two renewals of the second lease, which holds a member's recent key."""
SETTLE_S = 3.0
WAVE = 100
"""The number of members that start at a time. On a few CPUs, a thousand at once would starve etcd."""
DEATH_S = 2.0
"""The number of seconds within which all members must learn of a death."""
GROWTH = math.log10(15)
"""The power of the member count with which a death's cost may grow: 15 times for ten times the members."""
TOLERANCE = 1.1
"""The tolerance on the allowed request rates, because the measurement is not aligned with keep-alives."""
SLACK = 5
"""The number of members that the first quorum may lack. Growing one member at a time is not measured here."""
PROPOSER = "trainer-00001"
"""The member that proposes after each death, since the first one dies first. It has the last worker alone."""

Row = dict[str, float]
Counter = dict[str, float]


_PLAIN = {
    "etcd_network_client_grpc_received_bytes_total": "bytes in",
    "etcd_network_client_grpc_sent_bytes_total": "bytes out",
    "process_cpu_seconds_total": "cpu",
    "etcd_mvcc_db_total_size_in_bytes": "database",
    "process_resident_memory_bytes": "memory",
}


def figures(etcd: EtcdServer) -> Counter:
    """Return a server's metrics: requests by method, bytes, CPU seconds, database size and memory."""
    with urllib.request.urlopen(f"{etcd.url}/metrics", timeout=30) as answer:
        text = answer.read().decode()
    found: Counter = {}
    for line in text.splitlines():
        name, _, value = line.rpartition(" ")
        if name.startswith("grpc_server_msg_received_total"):
            method = re.search(r'grpc_method="(\w+)"', name)
            key = f"requests {method[1] if method else name}"
        elif name in _PLAIN:
            key = _PLAIN[name]
        else:
            continue
        found[key] = found.get(key, 0.0) + float(value)
    return found


def difference(after: Counter, before: Counter) -> Counter:
    """Return the increase of each counter between two readings."""
    return {name: value - before.get(name, 0.0) for name, value in after.items()}


def requests(counter: Counter) -> float:
    """Sum the requests of all methods."""
    return sum(value for name, value in counter.items() if name.startswith("requests "))


class Workers:
    """The processes that host the members, with a pipe to each. They exit together with this process."""

    def __init__(self, num: int, setup: dict[str, Any]) -> None:
        self.members: list[list[str]] = [[] for _ in range(num)]
        self.trouble: list[str] = []
        self._held: dict[int, int] = {}
        self._quorums: dict[tuple[int, int], dict[int, tuple[int, float]]] = {}
        self._switched = 0
        spawn = multiprocessing.get_context("spawn")
        pipes = [spawn.Pipe() for _ in range(num)]
        self._pipes = [ours for ours, _ in pipes]
        self._processes = [spawn.Process(target=obey, args=(its, setup), daemon=True) for _, its in pipes]
        for process, (_, its) in zip(self._processes, pipes, strict=True):
            process.start()
            its.close()

    def order(self, worker: int | None = None, **command: Any) -> None:
        """Send a command to one worker, or to all workers if `worker` is None."""
        for index, pipe in enumerate(self._pipes):
            if worker in (None, index):
                pipe.send(command)

    def start(self, names: list[str]) -> None:
        """Start members, spread over the workers."""
        others, num = [name for name in names if name != PROPOSER], len(self.members) - 1
        shares = [*(others[index::num] for index in range(num)), [PROPOSER] if PROPOSER in names else []]
        for index, mine in enumerate(shares):
            self.members[index] += mine
            self.order(index, start=mine)

    def watch(self) -> None:
        """Start the first members' watches, one worker at a time, so that no lease expires meanwhile."""
        for index, names in enumerate(self.members):
            self.order(index, watch=True)
            for _ in names:
                next(self.wait("listed", 600.0))

    def kill(self, name: str) -> None:
        """Kill one member."""
        index = next(i for i, names in enumerate(self.members) if name in names)
        self.members[index].remove(name)
        self.order(index, kill=name)

    def wait(self, kind: str, timeout_s: float) -> Iterator[tuple[int, dict[str, Any]]]:
        """Yield the workers' messages of one kind as they arrive, and record all other messages."""
        deadline = time.monotonic() + timeout_s
        while True:
            left = deadline - time.monotonic()
            if left <= 0:
                raise SystemExit(f"timed out after {timeout_s:g} s; {self.trouble[-3:]} {self._last()}")
            for pipe in multiprocessing.connection.wait(self._pipes, left):
                index, message = self._pipes.index(pipe), pipe.recv()
                self._note(index, message)
                if kind in message:
                    yield index, message

    def _last(self) -> str:
        return str({at: sum(n for n, _ in by.values()) for at, by in list(self._quorums.items())[-3:]})

    def _note(self, index: int, message: dict[str, Any]) -> None:
        if "trouble" in message:
            self.trouble.append(message["trouble"])
        elif "epoch" in message:
            by = self._quorums.setdefault((message["epoch"], message["size"]), {})
            count, at = by.get(index, (0, 0.0))
            by[index] = (max(count, message["members"]), max(at, message["at"]))
            ready = sum(count for count, _ in by.values()) == message["size"]
            if ready and message["epoch"] > self._switched:
                # Emulate the trainers' vote: all members learn at the same step boundary that they can enter
                # the quorum.
                self._switched = message["epoch"]
                self.order(boundary=self._switched)

    def wait_together(self, timeout_s: float) -> tuple[int, float]:
        """Wait until one quorum has all members. Return its id and when the last member learned of it."""
        wanted = sum(len(names) for names in self.members)
        messages = self.wait("epoch", timeout_s)
        while True:
            by = self._quorums.get((self.newest_quorum(), wanted), {})
            if sum(count for count, _ in by.values()) == wanted:
                return self.newest_quorum(), max(at for _, at in by.values())
            next(messages)

    def newest_quorum(self) -> int:
        """Return the highest quorum id that any worker has reported."""
        return max((quorum_id for quorum_id, _ in self._quorums), default=0)

    def wait_held(self, num: int, timeout_s: float) -> None:
        """Wait until `num` member keys exist in etcd."""
        for index, message in self.wait("held", timeout_s):
            self._held[index] = message["held"]
            if sum(self._held.values()) >= num:
                return

    def cpu(self) -> Counter:
        """Return the processor seconds that all workers have used, and those of the proposer's worker."""
        self.order(cpu=1)
        used: dict[int, float] = {}
        for index, message in self.wait("cpu", 60.0):
            used[index] = message["cpu"]
            if len(used) == len(self._processes):
                break
        return {"all": sum(used.values()), "proposer": used[len(used) - 1]}

    def close(self) -> None:
        """Kill all workers."""
        for process in self._processes:
            process.kill()
        for process, pipe in zip(self._processes, self._pipes, strict=True):
            process.join()
            pipe.close()


def measure(num: int, args: argparse.Namespace) -> Row:
    """Run all measurements for a job with `num` members."""
    with tempfile.TemporaryDirectory(prefix="ftkit-scale-") as folder, contextlib.ExitStack() as stack:
        etcd = stack.enter_context(EtcdServer(data_dir=Path(folder) / "etcd", durable=True))
        names = [f"trainer-{i:05d}" for i in range(num)]
        setup = {
            "etcd": etcd.url,
            "job": JOB,
            "lease_ttl": args.lease_ttl,
            "min_replicas": max(1, num - args.deaths - SLACK),
            "per_connection": args.per_connection,
        }
        workers = Workers(1 + max(2, math.ceil(num / args.per_process)), setup)
        stack.callback(workers.close)
        began = time.monotonic()
        for first in range(0, num, WAVE):
            workers.start(names[first : first + WAVE])
            workers.wait_held(min(num, first + WAVE), 600.0)
        held = time.monotonic()
        workers.watch()
        _, known = workers.wait_together(600.0)
        say(f"{num} members: {held - began:.1f} s to start, in one quorum after {known - began:.1f} s")
        row: Row = {"members": num}
        time.sleep(SETTLE_S)
        for part in (steady, partial(deaths, idle=row), joiners):
            found = part(workers, etcd, names, args)
            say("  " + ", ".join(f"{name} {value:.4g}" for name, value in found.items()))
            row |= found
        last = figures(etcd)
        row |= {"etcd_memory_mib": last["memory"] / 2**20, "database_mib": last["database"] / 2**20}
        row["troubles"] = len(workers.trouble)
        for line in workers.trouble[:3]:
            say(f"  {line}")
    return row


def steady(workers: Workers, etcd: EtcdServer, names: list[str], args: argparse.Namespace) -> Row:
    """Measure the load on etcd while the membership does not change."""
    num = len(names)
    before, cpu, began = figures(etcd), workers.cpu(), time.monotonic()
    time.sleep(args.steady)
    seconds = time.monotonic() - began
    more = difference(figures(etcd), before)
    keepers = difference(workers.cpu(), cpu)
    per_s = {name: value / seconds for name, value in more.items()}
    keep_alives, stats = per_s["requests LeaseKeepAlive"], per_s["requests Put"]
    others = requests(more) - more["requests LeaseKeepAlive"] - more["requests Put"]
    period_s = args.lease_ttl / 3
    return {
        "steady_requests_per_s": requests(per_s),
        "steady_bytes_per_s": per_s["bytes in"] + per_s["bytes out"],
        "keep_alives_of_allowed": keep_alives / (num / period_s + num / max(period_s, RECENT_S)),
        "stats_of_allowed": stats / (num / STATS_S),
        "other_requests_per_s": others / seconds,
        "steady_etcd_cpu": per_s["cpu"],
        "steady_keeper_cpu_per_member": keepers["all"] / seconds / num,
        "steady_proposer_cpu": keepers["proposer"] / seconds,
    }


def deaths(workers: Workers, etcd: EtcdServer, names: list[str], args: argparse.Namespace, idle: Row) -> Row:
    """Kill members one at a time, including the first quorum proposer, and measure each recovery."""
    times: list[float] = []
    costs: list[Counter] = []
    idle_cpu = idle["steady_keeper_cpu_per_member"] * len(names)
    victims = [names[0], *names[len(names) // 2 :]][: args.deaths]
    for victim in victims:
        before, used, began = figures(etcd), workers.cpu(), time.monotonic()
        workers.kill(victim)
        at = next(message["at"] for _, message in workers.wait("killed", 60.0))
        _, known = workers.wait_together(120.0)
        say(f"  {victim}: {known - at:.3f} s")
        times.append(known - at)
        used = difference(workers.cpu(), used)
        more, seconds = difference(figures(etcd), before), time.monotonic() - began
        costs.append(
            {
                "death_requests": requests(more) - more["requests LeaseKeepAlive"] - more["requests Put"],
                "death_bytes": more["bytes in"] + more["bytes out"] - seconds * idle["steady_bytes_per_s"],
                "death_etcd_cpu_s": more["cpu"] - seconds * idle["steady_etcd_cpu"],
                "death_keeper_cpu_s": used["all"] - seconds * idle_cpu,
                "death_proposer_cpu_s": used["proposer"] - seconds * idle["steady_proposer_cpu"],
            }
        )
        time.sleep(1.0)
    return {
        "death_p50_s": statistics.median(times),
        "death_max_s": max(times),
        **{name: statistics.median(cost[name] for cost in costs) for name in costs[0]},
    }


def joiners(workers: Workers, etcd: EtcdServer, names: list[str], args: argparse.Namespace) -> Row:
    """Start many members at once, and measure how long they take to join."""
    many = min(args.joiners, len(names))
    before = figures(etcd)
    began = time.monotonic()
    first = workers.newest_quorum()
    workers.start([f"joiner-{i:05d}" for i in range(many)])
    last, known = workers.wait_together(300.0)
    return {
        "joiners": many,
        "join_s": known - began,
        "join_epochs": last - first,
        "join_requests": requests(difference(figures(etcd), before)),
    }


def growth(rows: list[Row]) -> dict[str, float]:
    """Return, for each metric, the power of N with which it grew from the first row to the last."""
    first, last = rows[0], rows[-1]
    span = math.log(last["members"] / first["members"]) if len(rows) > 1 else 0.0
    return {
        name: math.log(last[name] / first[name]) / span
        for name in last
        if span and name not in ("members", "troubles", "joiners") and first[name] > 0 and last[name] > 0
    }


def as_text(rows: list[Row]) -> str:
    """Format the metrics as a table with one line per metric."""
    grew = growth(rows)
    lines = [["", *(f"{row['members']:.0f}" for row in rows), "grows as"]]
    for name in (name for name in rows[0] if name != "members"):
        power = f"N^{grew[name]:.1f}" if name in grew else ""
        lines.append([name, *(f"{row[name]:.4g}" for row in rows), power])
    return "\n".join(table(lines))


def verdict(row: Row) -> list[str]:
    """Return a description of each target that a measurement misses."""
    who, wrong = f"{row['members']:.0f} members", []
    if row["death_p50_s"] >= DEATH_S:
        wrong.append(f"{who}: all members learned of a death only after {row['death_p50_s']:.2f} s")
    idle = (row["keep_alives_of_allowed"], row["stats_of_allowed"])
    if max(idle) > TOLERANCE or row["other_requests_per_s"] > 1.0:
        wrong.append(f"{who}: etcd receives more requests than allowed while the job is idle")
    return wrong


def say(text: str) -> None:
    """Print a progress message to stderr, separately from the result."""
    print(text, file=sys.stderr, flush=True)


def main() -> int:
    """Parse the command line and measure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    add = parser.add_argument
    add("--members", default="100,1000", metavar="N,N", help="job sizes (default: 100,1000)")
    add("--per-process", type=int, default=25, metavar="N", help="members in one process (default: 25)")
    add("--per-connection", type=int, default=16, metavar="N", help="members on one connection (default: 16)")
    add("--lease-ttl", type=int, default=45, metavar="S", help="lease TTL in seconds (default: 45)")
    add("--steady", type=float, default=30.0, metavar="S", help="idle seconds to measure (default: 30)")
    add("--deaths", type=int, default=5, metavar="N", help="members to kill, one by one (default: 5)")
    add("--joiners", type=int, default=100, metavar="N", help="members that join at once (default: 100)")
    add("--json", action="store_true", help="print JSON")
    args = parser.parse_args()
    # Exit cleanly on SIGTERM, so that etcd and the workers are not left running.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    rows = [measure(int(num), args) for num in args.members.split(",")]
    wrong = [line for row in rows for line in verdict(row)]
    for name in ("death_bytes", "death_keeper_cpu_s"):
        if (power := growth(rows).get(name, 0.0)) > GROWTH:
            wrong.append(f"{name} grows as N^{power:.2f}")
    if args.json:
        print(json.dumps({"rows": rows, "grows_as_power_of_n": growth(rows), "wrong": wrong}))
    else:
        print(as_text(rows))
        print("\n".join(wrong) or "all as promised")
    return int(bool(wrong))


if __name__ == "__main__":
    sys.exit(main())
