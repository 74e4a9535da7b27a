"""Run generated torchft programs under torchft and under the switch, each with a join, and judge them.

    python -m tests.torchft.programs FOLDER FIRST:END [NAME=VALUE...]

FOLDER holds the packages of `packages.NIGHTLY`, and each NAME=VALUE fixes one of `program.CHOICES`. The logs
stay in the current directory. torchft listens on all addresses, so run this in a network namespace. Each line
of the output is a JSON list of a seed, its program, its verdict and the evidence:

  same      every replica ends with torchft's numbers, and the same overrides have run
  named     the outcome differs, and ftkit has named a feature of this program in a warning or an error
  repaired  torchft fails or diverges, whereas the switch gives the numbers of one undisturbed torchft replica
  diverges  the program leaves out some state, so its replicas end different under both
  void      the second replica has come too late to join, also in a second run
  silent    any other outcome
"""

import contextlib
import faulthandler
import importlib
import json
import multiprocessing
import os
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

import numpy as np
import psutil

import ftkit.torchft
from ftkit.etcd.embedded import Embedded
from tests.torchft.program import Replica, generate

LIMIT_S = 150
AT_ONCE = 4
FORK = multiprocessing.get_context("fork")

NAMED = {
    ("spares", "joiner_is_spare"): "this replica was a spare",
    ("spares", "joiner_is_first"): "torchft would have let this replica train",
    ("state", "none"): "the script has registered none",
    ("state", "object"): "Progress cannot be encoded",
    ("state", "weights_only"): "state that is missing from `state_dict`",
    ("order", "forward_first"): "a forward pass ran before start_quorum",
    ("optimizers", "in_turns"): "has joined in start_quorum(shrink_only=True)",
    ("pause", "one_between_steps"): "train_1 hangs: no progress",
}
"""The words with which ftkit names the difference that a feature makes."""

REFUSED = {
    "group": "Group overrides allreduce",
    "transport": "Transport overrides send_checkpoint",
    "manager": "Manager overrides allreduce",
}
"""The words with which ftkit refuses a subclass, before any replica has trained."""


def use(packages):
    """Return the real torchft from the folder `packages`, or the switch's if that is None."""
    if packages is None:
        ftkit.torchft.install()
    else:
        sys.path.insert(0, packages)
    return importlib.import_module("torchft.coordination")


def log_to(path):
    with path.open("wb") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)


def serve(packages, folder, pipe):
    log_to(folder / "lighthouse.log")
    times = {"join_timeout_ms": 60_000, "quorum_tick_ms": 10} if packages else {}
    lighthouse = use(packages).LighthouseServer(bind="127.0.0.1:0", min_replicas=1, **times)
    pipe.send(lighthouse.address())
    time.sleep(2 * LIMIT_S)


def train(packages, program, number, lighthouse, folder):
    log_to(folder / f"{number}.log")
    faulthandler.dump_traceback_later(LIMIT_S - 5)
    use(packages)
    replica = Replica(program, number, lighthouse, folder)
    (folder / f"{number}.json").write_text(json.dumps(replica.train()))
    replica.manager.shutdown()


def run(packages, program, folder, size=2):
    """Return each replica's numbers or None, the overrides that have run, and the logs."""
    folder.mkdir(parents=True)
    own, servers = FORK.Pipe()
    FORK.Process(target=serve, args=(packages, folder, servers)).start()
    assert own.poll(LIMIT_S), f"the lighthouse has not started; see {folder}"
    address, until = own.recv(), time.monotonic() + LIMIT_S
    replicas = [FORK.Process(target=train, args=(packages, program, n, address, folder)) for n in range(size)]
    for replica in replicas:
        replica.start()
    while any(replica.is_alive() for replica in replicas) and time.monotonic() < until:
        if not any(replica.is_alive() for replica in replicas[1:]):
            (folder / "gone.1").touch()
        if not (replicas[0].is_alive() or (folder / "trained.0").exists()):
            break
        time.sleep(0.1)
    for process in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.Error):
            process.kill()
    ends = [folder / f"{number}.json" for number in range(size)]
    return {
        "ends": [json.loads(end.read_text()) if end.exists() else None for end in ends],
        "called": [name for name in ("sent", "voted") if (folder / name).exists()],
        "has_trained": any(folder.glob("trained.*")),
        "is_late": ends[0].exists() and replicas[-1].exitcode == 0 and not (folder / "trained.1").exists(),
        "said": "".join((folder / f"{number}.log").read_text() for number in range(size)),
    }


def are_equal(*ends):
    return all(end and len(end) == len(ends[0]) and np.allclose(end, ends[0], 0, 1e-5) for end in ends)


def judge(program, theirs, ours, run_alone):
    """Return the verdict and its evidence. `run_alone` runs a program on one torchft replica."""
    if are_equal(*theirs["ends"], *ours["ends"]) and theirs["called"] == ours["called"]:
        return "same", ""
    is_called = program["subclass"] == "manager" and program["average"] != "ddp"  # ftkit calls that override.
    words = None if is_called else REFUSED.get(program["subclass"])
    if words and words in ours["said"] and not ours["has_trained"]:
        return "named", words
    for (name, value), words in NAMED.items():
        if program[name] == value and words in ours["said"]:
            return "named", words
    if theirs["is_late"] or ours["is_late"]:
        return "void", ""
    plain = program | {"pause": None, "spares": None}
    if not are_equal(*theirs["ends"]) and are_equal(*ours["ends"], *run_alone(plain)):
        return "repaired", "torchft diverges" if all(theirs["ends"]) else theirs["said"].strip()[-150:]
    if program["state"] == "weights_only" and all(ours["ends"]) and not are_equal(*theirs["ends"]):
        return "diverges", ""
    return "silent", ours["said"].strip()[-300:]


def compare(packages, fixed, seed):
    program = generate(seed) | fixed
    for attempt in range(2):
        folder = Path(f"{seed}.{attempt}").resolve()
        theirs, ours = run(packages, program, folder / "torchft"), run(None, program, folder / "ftkit")
        verdict, evidence = judge(program, theirs, ours, partial(alone, packages, folder))
        if verdict != "void":
            break
    print(json.dumps([seed, program, verdict, evidence]), flush=True)


def alone(packages, folder, program):
    return run(packages, program, folder / "alone", size=1)["ends"]


def main():
    packages, seeds, *fixed = sys.argv[1:]
    choices = {name: value or None for name, _, value in (one.partition("=") for one in fixed)}
    for name in ("torch._dynamo", "ftkit.torchft.switch"):  # Each forked replica would import these.
        importlib.import_module(name)
    with Embedded() as etcd, ProcessPoolExecutor(AT_ONCE, FORK) as pool:
        os.environ["FTKIT_ETCD"] = etcd.endpoints[0]
        list(pool.map(partial(compare, packages, choices), range(*map(int, seeds.split(":")))))


if __name__ == "__main__":
    main()
