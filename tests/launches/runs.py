"""Run a launch under `ftkit run` or torchrun, and judge the result."""

import os
import re
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

from tests.launches.dimensions import obstacles
from tests.launches.hosts import Hosts, addresses

ROOT = Path(__file__).resolve().parents[2]
OLDER = "8be1f649"
"""The release that the older node has."""
RATES = (1, 3)
"""The learning rates of the first and the second job."""
LIMIT_S = 60.0
"""The time within which a job must have refused to start, or have begun to train."""
_MODULES = {"ftkit": ["ftkit", "run"], "torchrun": ["torch.distributed.run", "--no-python"]}


class Outcome(NamedTuple):
    """How a job has ended. `kind` is "trains", "wrong", "fails" or "waits"."""

    kind: str
    words: str = ""
    """The last line of each node that has failed, or else of all nodes."""


def unpack_older(folder):
    """Write the code of the older release into a folder, and return whether this checkout has it."""
    archive = subprocess.run(["git", "archive", OLDER, "ftkit", "transport"], cwd=ROOT, capture_output=True)
    if not archive.returncode:
        subprocess.run(["tar", "x"], cwd=folder, input=archive.stdout, check=True)
    return not archive.returncode


def flags(launch, job, node):
    """Return torchrun's flags for one node of the first or the second job."""
    host = addresses(0, launch.family)[0]
    if launch.endpoint in ("name", "portless"):
        host = "node0"
    elif launch.endpoint == "localhost" and node == 0:
        host = "localhost"
    port = 29600 if job and launch.second == "beside" else None if launch.endpoint == "portless" else 29500
    words = ["--nnodes=2", "--nproc_per_node=1"]
    if launch.backend == "static":
        return [
            *words,
            f"--node_rank={node}",
            f"--master_addr={host}",
            *([f"--master_port={port}"] if port else []),
        ]
    words.append("--rdzv_endpoint=" + (f"[{host}]" if ":" in host else host) + (f":{port}" if port else ""))
    return words + (
        ["--rdzv_backend=c10d", f"--rdzv_id={job}"] if launch.backend == "c10d" else [f"--node_rank={node}"]
    )


def slurm(launch, job, node):
    """Return the variables that Slurm gives to one node of a job."""
    number = 100 + 10 * job
    step = {"STEP_NUM_TASKS": 2, "PROCID": node, "LOCALID": 0, "STEP_NODELIST": "node[0-1]"}
    array = {"ARRAY_JOB_ID": 100, "ARRAY_TASK_ID": job, "ARRAY_TASK_COUNT": 2}
    found = {
        "none": {},
        "srun": {"JOB_ID": number, **step},
        "array": {"JOB_ID": number, **step, **array},
        "first": {} if node else {"JOB_ID": number},
        "second": {"JOB_ID": number} if node else {},
        "separate": {"JOB_ID": number + node},
    }
    return {f"SLURM_{name}": str(value) for name, value in found[launch.scheduler].items()}


class _Job:
    def __init__(self, hosts, launch, launcher, job, folder, older):
        self._rate = RATES[job]
        self._logs = [folder / f"job{job}-node{node}.log" for node in (0, 1)]
        self._nodes = []
        for node, log in enumerate(self._logs):
            env = os.environ | slurm(launch, job, node) | {"FTKIT_TOKEN": "the token of both jobs"}
            if launcher == "ftkit" and launch.older == ("first", "second")[node]:
                env["PYTHONPATH"] = str(older)
            script = [sys.executable] * (launcher == "torchrun") + [str(Path(__file__).with_name("train.py"))]
            words = [sys.executable, "-m", *_MODULES[launcher], *flags(launch, job, node), *script]
            self._nodes.append(hosts.start(node, [*words, launcher, str(self._rate)], log, env))

    def has_ended(self):
        """Return whether all nodes have exited, or one has failed. No node can tell why another is absent."""
        codes = [node.poll() for node in self._nodes]
        return any(codes) or None not in codes

    def trains(self):
        return all("trains\n" in log.read_text() for log in self._logs)

    def wait_for_start(self, limit_s):
        _wait(lambda: self.has_ended() or self.trains(), limit_s)

    def outcome(self):
        _wait(lambda: self.has_ended() or not self.trains(), LIMIT_S)
        codes, texts = [node.poll() for node in self._nodes], [log.read_text() for log in self._logs]
        lines = [text.strip().rpartition("\n")[2] for text in texts]
        if any(codes):
            return Outcome("fails", " | ".join(line for line, code in zip(lines, codes, strict=True) if code))
        if None in codes:
            return Outcome("waits", " | ".join(lines))
        # Each of the four steps averages the gradients 0 and 2.
        is_right = all(f"weight {-4 * self._rate} in a group of 2\n" in text for text in texts)
        return Outcome("trains") if is_right else Outcome("wrong", " | ".join(lines))


def _wait(condition, limit_s):
    deadline = time.monotonic() + limit_s
    while not condition() and time.monotonic() < deadline:
        time.sleep(0.05)


def run(launch, launcher, folder, older, limit_s=LIMIT_S):
    """Return the outcome of each job. If the first does not train, the second is left out."""
    folder.mkdir(parents=True)
    hold = folder / f"hold-{RATES[0]}"
    if launch.second in ("beside", "same-port"):
        hold.touch()
    with Hosts(launch, folder) as hosts:
        first = _Job(hosts, launch, launcher, 0, folder, older)
        first.wait_for_start(limit_s)
        if launch.second == "none" or not first.trains():
            return [first.outcome()]
        if launch.second == "after":
            first.outcome()
        second = _Job(hosts, launch, launcher, 1, folder, older)
        second.wait_for_start(limit_s)
        last = second.outcome()
        hold.unlink(missing_ok=True)
        return [first.outcome(), last]


def true_causes(launch, job):
    """Return a pattern for each reason for which ftkit may refuse a job that torchrun trains."""
    causes = {
        ("scheduler",): "different run id. If they are separate Slurm jobs",
        ("older",): r"node 1 has .*ftkit \d|older release",
    }
    found = [causes[one] for one in obstacles(launch) if one in causes]
    return found + ["choose another port"] * (job == 1 and launch.second == "same-port")


def fault(launch, ours, theirs):
    """Return what is wrong with ftkit's outcomes, given torchrun's, or ""."""
    for job, outcome in enumerate(ours):
        is_expected = job < len(theirs) and theirs[job].kind == "trains"
        is_refused = outcome.kind == "fails" and any(
            re.search(one, outcome.words) for one in true_causes(launch, job)
        )
        if outcome.kind == "wrong" or (is_expected and outcome.kind != "trains" and not is_refused):
            return f"job {job} {outcome.kind}: {outcome.words}"
    return ""
