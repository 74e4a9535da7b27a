"""Run a situation with plain torch and with ftkit, and compare the results."""

from __future__ import annotations

import json
import os
import re
import signal
import time
import uuid
from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np

from ftkit.etcd.ports import free_ports
from tests.parity.catalog import Situation
from tests.runtime import warm

SECONDS = float(os.environ.get("PARITY_SECONDS", 90))
"""A job that takes longer counts as hung."""


class Process:
    """One rank of the oracle, or one rank of a replica until it exits."""

    def __init__(self, situation: Situation, folder: Path, env: dict[str, str], **run: object) -> None:
        self._path = folder / str(run["name"])
        module = f"tests.parity.situations.{situation.module}"
        order = {"folder": str(folder), "module": module, "function": situation.name}
        order["run"] = run | {"layout": situation.layout, "follows_advice": situation.follows_advice}
        words = [
            str(Path(__file__).with_name("script.py")),
            json.dumps(order | {"arguments": situation.arguments}),
        ]
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("FTKIT_")}
        env = inherited | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "HF_HUB_OFFLINE": "1"} | env
        log = self._path.with_suffix(".log")
        # Each fork server takes seconds to start, so situations with the same imports share one.
        shared = module.replace("with_trainer_state", "with_hugging_face")
        loaded = (
            ("tests.parity.loop",) if situation.module.startswith("torch_") else (*warm.FRAMEWORKS, shared)
        )
        self.child = warm.start(words, env, log, log, loaded)

    def read(self, suffix: str) -> str:
        path = self._path.with_suffix(suffix)
        return path.read_text(errors="replace") if path.exists() else ""

    def steps(self) -> list[int]:
        return [int(line) for line in self.read(".steps").split()]

    def __str__(self) -> str:
        state = f"exit code {self.child.poll()}, steps {sorted(set(self.steps()))}"
        return f"--- {self._path} ({state})\n{self.read('.warnings')[-600:]}{self.read('.log')[-1800:]}"


class Job:
    """The processes of one run. Leaving the `with` block kills those that still run."""

    def __init__(self, situation: Situation, folder: Path) -> None:
        folder.mkdir()
        self._situation, self._folder = situation, folder
        self.processes: list[Process] = []

    def __enter__(self) -> Job:
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.processes:
            process.child.kill()
            process.child.wait()

    def start(self, env: dict[str, str], **run: object) -> Process:
        name = f"{'replica' if run['ftkit'] else 'oracle'}{run['index']}-{len(self.processes)}"
        self.processes.append(Process(self._situation, self._folder, env, name=name, **run))
        return self.processes[-1]

    def start_replica(self, settings: dict, index: int, kill: dict | None) -> list[Process]:
        """Start the ranks of one replica. `settings` has the variables of ftkit, without their prefix."""
        size, ranks = self._situation.replicas, self._situation.ranks
        own = settings | {"REPLICA_ID": f"trainer-{index}", "REPLICA_INDEX": index}
        env = {f"FTKIT_{name}": str(value) for name, value in own.items()}
        if ranks > 1:
            env |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_ports(1)[0])}
            env |= dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), str(ranks))
        return [
            self.start(
                env | dict.fromkeys(("RANK", "LOCAL_RANK") * (ranks > 1), str(rank)),
                ftkit=True,
                size=size * ranks,
                index=index * ranks + rank,
                kill=kill,
                is_planned=settings.get("PLANNED_BATCH") != 0,
            )
            for rank in range(ranks)
        ]

    def await_kill(self, replicas: list[Process], kill: dict) -> int:
        """Wait for the victim's death, remove its ranks from `replicas`, and return where they were."""
        lost = slice(kill["victim"] + 1 - self._situation.ranks, kill["victim"] + 1)
        *others, victim = replicas[lost]
        del replicas[lost]
        what = f"the kill {kill}"
        self.wait(lambda: all(p.child.poll() is not None for p in (*others, victim)), what, replicas)
        was_killed = victim.child.poll() == -signal.SIGKILL
        self.wait(lambda: True, what, [] if was_killed else [*others, victim])
        self.require(was_killed and victim.steps()[-1] == kill["step"], f"{what} did not happen")
        return lost.start

    def is_restart_refused(self, restarted: Process) -> bool:
        """Return False for a script that a restart leaves right, and otherwise require its refusal."""
        if not (error := self._situation.refused_after_kill) or self._situation.follows_advice:
            return False
        self.wait(lambda: restarted.child.poll() is not None, "the refusal", [])
        self.require(re.search(error, restarted.read(".log")), f"no error matches {error!r}")
        self.require(len({*restarted.steps()}) <= 3, "the error came after the third step")
        return True

    def await_end(self, replicas: list[Process], kill: dict | None) -> None:
        what = f"the end (kill: {kill})"
        self.wait(lambda: all(p.child.poll() is not None for p in replicas), what, replicas)
        self.require(all(p.read(".json") for p in replicas), "a replica exited in the middle of its script")

    def require(self, condition: object, otherwise: str) -> None:
        if not condition:
            raise AssertionError("\n".join([otherwise, *map(str, self.processes)]))

    def wait(self, condition: Callable[[], object], what: str, healthy: list[Process]) -> None:
        deadline = time.monotonic() + SECONDS
        while True:
            done = condition()
            for process in healthy:
                if process.child.poll():
                    errors = re.findall(r"^(?:\[rank\d\]: )?[\w.]+: .*", process.read(".log"), re.MULTILINE)
                    self.require(False, f"a process failed before {what}: {errors[-1:]}")
            if done:
                return
            self.require(time.monotonic() < deadline, f"the job hangs before {what}")
            time.sleep(0.02)


def run_oracle(situation: Situation, folder: Path) -> list[dict]:
    """Return the result of each rank under plain torch."""
    size = situation.oracle_size * (situation.ranks if situation.oracle_size > 1 else 1)
    with Job(situation, folder) as job:
        for rank in range(size):
            # The frameworks look for torchrun's variables. The ranks meet in a file, so no port is opened.
            env = {
                "RANK": rank,
                "LOCAL_RANK": rank,
                "WORLD_SIZE": size,
                "LOCAL_WORLD_SIZE": size,
                "GROUP_RANK": 0,
            }
            env |= {"TORCHELASTIC_RUN_ID": "oracle", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": 0}
            env = {name: str(value) for name, value in env.items() if size > 1}
            job.start(env, ftkit=False, size=size, index=rank, kill=None)
        job.wait(lambda: all(p.read(".json") for p in job.processes), "the end of the oracle", job.processes)
        return [json.loads(p.read(".json")) for p in job.processes]


def run_ftkit(
    situation: Situation,
    folder: Path,
    etcd: str,
    *,
    killed: bool,
) -> list[dict]:
    """Return the result of each rank, or nothing if ftkit refuses the situation as it should."""
    kill = situation.kill() if killed else None
    late = situation.starts_late and not killed
    settings = {"ETCD": etcd, "JOB": uuid.uuid4().hex, "RUN_ID": "parity", "LEASE_TTL": 30}
    size, ranks = situation.replicas, situation.ranks
    minimum = size if situation.rejoins and not late else 1
    settings |= {"MIN_REPLICAS": minimum, "EXPECTED_REPLICAS": size, "DIGEST_EVERY": 2}
    settings |= {"REHEARSE": 1, "PLANNED_BATCH": 0}

    with Job(situation, folder) as job:
        start = partial(job.start_replica, settings)
        replicas = start(0, kill)
        if late:
            time.sleep(2)  # This delay is the fault. A correct job passes whatever its length.
        replicas += [process for index in range(1, size) for process in start(index, kill)]
        if situation.refused:
            require_refusal(job, situation.refused)
            is_in_time = all(len({*p.steps()}) <= situation.steps_before_refusal for p in replicas)
            job.require(is_in_time, "the error came only after training had begun")
            return []
        if kill:
            lost = job.await_kill(replicas, kill)
            if situation.rejoins:
                replicas[lost:lost] = start(kill["victim"] // ranks, None)
                if job.is_restart_refused(replicas[lost]):
                    return []
        job.await_end(replicas, kill)
        if kill and situation.rejoins:
            # A replica that is killed after a vote may take that step with it, so the job can be one behind.
            steps = replicas[kill["victim"]].steps()
            job.require(steps and steps[0] >= max(1, kill["step"] - 1), "the restarted replica did not heal")
        warned = "".join(p.read(".warnings") + p.read(".log") for p in job.processes)
        pattern = situation.warns
        job.require(not pattern or re.search(pattern, warned), f"no warning matches {pattern!r}")
        if situation.never_warns:
            job.require(not re.search(situation.never_warns, warned), "a warning is a false alarm")
        return [json.loads(p.read(".json")) for p in replicas]


def require_refusal(job: Job, error: str) -> None:
    """Require that each process ends with an error that matches this pattern."""
    job.wait(lambda: all(p.child.poll() is not None for p in job.processes), "the refusal", [])
    for process in job.processes:
        # The keeper exits with rank 0. A slower rank then misses it, because no launcher stops that rank.
        wanted = rf"^(?:\[rank\d\]: )?[\w.]*{error}|^\[rank[1-9]\]: [\w.]*KeeperError: .*cannot be reached"
        named = re.search(wanted, process.read(".log"), re.MULTILINE)
        job.require(process.child.poll() and named, f"no error matches {error!r}")


def differences(found: dict, expected: dict, tolerance: float) -> dict[str, str]:
    """Return how two results differ, by the name of the value."""
    wrong = dict.fromkeys(found.keys() ^ expected.keys(), "is in only one of the results")
    for name in found.keys() & expected.keys():
        ours, theirs = found[name], expected[name]
        if ours["type"] != theirs["type"]:
            wrong[name] = f"is {ours['type']} instead of {theirs['type']}"
        elif not np.allclose(ours["values"], theirs["values"], rtol=tolerance, atol=tolerance):
            gap = np.abs(np.subtract(ours["values"], theirs["values"])).max()
            wrong[name] = f"differs by {gap:.2g}"
            if len(ours["values"]) == 1:
                wrong[name] += f" ({ours['values'][0]:.4g} instead of {theirs['values'][0]:.4g})"
    return wrong


def compare(
    situation: Situation, replicas: list[dict], oracle: list[dict], name: str = "plain torch"
) -> None:
    """Require that each replica has the result of its rank in the oracle.

    Under DDP the buffers of rank 1 hold its last batch until the next forward pass overwrites them. Replica 1
    may therefore also hold the values of rank 0.
    """
    assert oracle[0], "the situation returns nothing to compare"
    for index, found in enumerate(replicas):
        own, first = (differences(found, oracle[i], situation.tolerance) for i in (index % len(oracle), 0))
        wrong = [f"{value} {how}" for value, how in sorted(own.items()) if value in first]
        if wrong:
            raise AssertionError(f"replica {index} differs from {name} in {len(wrong)} values: {wrong[:5]}")
