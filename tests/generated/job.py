"""Start the processes of a generated script, carry out its faults, and restart the victims."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
import uuid
import zlib
from dataclasses import asdict, replace
from functools import cache
from pathlib import Path

from ftkit.core.notice import EXIT_S
from ftkit.etcd.ports import free_port
from ftkit.launcher.gpus import as_another_host, as_node_with_one_gpu
from ftkit.launcher.guardian import die_with_parent
from tests.generated.explained import explains_exit
from tests.generated.spec import JOINS, Spec
from tests.runtime import warm

PATIENCE_S = float(os.environ.get("GENERATED_PATIENCE", 100))
"""A job hangs if none of its processes records anything for this long."""
HANG_S = 4
"""The `timeout` of a job in which a script hangs."""
_OWN = (
    "tests.generated.host",
    "torchdata.stateful_dataloader",
    "torch.distributed.checkpoint.state_dict",
    "torch._dynamo.backends.debugging",
    "torch._inductor.compile_fx",
    "ftkit.local.local_sgd",
    "ftkit.runtime.checkpoints.checkpointer",
    "fsspec.implementations.local",
)
_LIGHTNING = (*warm.FRAMEWORKS, *_OWN, "ftkit.lightning.strategy", "ftkit.lightning.fabric")
_HUGGING_FACE = (*warm.FRAMEWORKS, *_OWN, "ftkit.accelerate", "ftkit.transformers")
IMPORTS = {
    "plain": _OWN,
    "accelerate": _HUGGING_FACE,
    "trainer": _HUGGING_FACE,
    "fabric": _LIGHTNING,
    "lightning": _LIGHTNING,
}
"""What the fork server of each front end imports."""
_starting = threading.Lock()


@cache
def gpus() -> list[str]:
    """Return the names of this machine's GPUs. An emulator with several has as many as a job needs."""
    if "EMULATED_NETWORK" in os.environ and "," in os.environ["CUDA_VISIBLE_DEVICES"]:
        return [*map(str, range(8))]
    import torch  # The import takes seconds.

    count = torch.cuda.device_count()
    return os.environ.get("CUDA_VISIBLE_DEVICES", ",".join(map(str, range(count)))).split(",")[:count]


def placement(groups: int, ranks: int = 1) -> tuple[list[str], dict[str, str]]:
    """Return the flags and variables of a launch whose ranks have their own GPUs, or else share the first."""
    flags = [f"--groups={groups}", f"--nproc-per-group={ranks}"]
    if len(gpus()) < groups * ranks:
        return flags, {"CUDA_VISIBLE_DEVICES": gpus()[0]}
    return [*flags, f"--devices-per-group={ranks}"], {"CUDA_VISIBLE_DEVICES": ",".join(gpus())}


class Broken(Exception):
    """A job has not done what it should. The message begins with the kind of failure and a colon."""


class Refused(Exception):
    """ftkit has refused a script before its first step."""


class Process:
    """One rank, from its start to its exit."""

    def __init__(self, spec: Spec, folder: Path, env: dict[str, object], **order: object) -> None:
        self.order, self._path = order, folder / str(order["name"])
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("FTKIT_")}
        inherited.pop("PYTHONDONTWRITEBYTECODE", None)  # The fork server must have the same variables.
        env = {"OMP_NUM_THREADS": 1, "GLOO_SOCKET_IFNAME": "lo", "HF_HUB_OFFLINE": 1} | env
        loaded = IMPORTS[spec.front]
        if spec.device == "cuda":
            loaded = ("tests.generated.before_cuda", *loaded)
            # The ranks of plain torch see the GPUs of all replicas.
            size = spec.ranks if "replica" in order else spec.world
            first = order.get("replica", 0) * size
            if max(first + size, spec.world) <= len(gpus()):
                env["CUDA_VISIBLE_DEVICES"] = ",".join(gpus()[first:][:size])
            else:
                env["CUDA_VISIBLE_DEVICES"] = gpus()[0]
                if "RANK" in env:  # Accelerate takes a process with a LOCAL_RANK for one of torchrun's.
                    env |= as_node_with_one_gpu(env["RANK"], size, gpus())
                env |= as_another_host(str(order["name"]))
        words = [str(Path(__file__).with_name("host.py"))]
        words.append(json.dumps(order | {"folder": str(folder), "spec": asdict(spec)}))
        log = self._path.with_suffix(".log")
        with _starting, log.open("ab") as output:
            self.child = warm.Child(
                [sys.executable, *words],
                loaded=loaded,
                env=inherited | env,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,  # as under the launcher
                preexec_fn=die_with_parent(),
            )

    def log(self) -> str:
        return self._path.with_suffix(".log").read_text(errors="replace")

    def notes(self, kind: str) -> list[dict]:
        path = self._path.with_suffix(".jsonl")
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [note for note in map(json.loads, lines) if note["kind"] == kind]

    def error(self) -> str:
        """Return the exception that has ended the process, or else its exit code."""
        found = re.findall(r"(?m)^(?:\[rank\d\]: )?(?:\w+\.)*([A-Z]\w+: .*)", self.log())
        return found[-1] if found else f"exit code {self.child.poll()}"

    def send(self, number: signal.Signals) -> None:
        if self.child.poll() is None:
            os.kill(self.child.pid, number)

    def kill(self) -> None:
        self.send(signal.SIGKILL)
        self.child.wait()


class _Processes:
    """The processes in one folder. Leaving the `with` block kills those that still run."""

    def __init__(self, spec: Spec, folder: Path, source: str) -> None:
        self.spec, self.folder = spec, folder
        self.processes: list[Process] = []
        folder.mkdir(parents=True)
        (folder / "train.py").write_text(source)
        self._progress, self._deadline = -1, 0.0

    def __enter__(self):
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.processes:
            process.kill()

    def _pause(self, otherwise: str) -> None:
        progress = sum(path.stat().st_size for path in self.folder.glob("*.jsonl"))
        if progress != self._progress:
            self._progress, self._deadline = progress, time.monotonic() + PATIENCE_S
        if time.monotonic() > self._deadline:
            raise Broken(otherwise)
        time.sleep(0.08)


class Torchrun(_Processes):
    """The unported script, with as many ranks as all replicas have together."""

    def run(
        self,
        seed: int,
        factors: list[list[float]],
        second_turns: dict,
        lost_plateaus: list[int],
    ) -> None:
        """Run to the end. All ranks start from `seed`.

        `factors` are the weights of each rank's batches, which are 1 by default. `second_turns` holds the
        batches of all ranks for the steps whose second optimizer has other batches than the first. A
        `ReduceLROnPlateau` is not stepped before the steps in `lost_plateaus`.
        """
        size = self.spec.world
        env = {"WORLD_SIZE": size, "LOCAL_WORLD_SIZE": size, "GROUP_RANK": 0, "TORCHELASTIC_RUN_ID": "oracle"}
        env |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": free_port()}
        if self.spec.front in ("fabric", "lightning"):  # They build DDP on a stream for which nothing waits.
            env["EMULATED_NCCL_ALLOW"] = "race"
        for rank in range(size):
            order = {"name": f"rank{rank}", "script": "train.py", "seed": seed}
            order |= {"rank": rank % self.spec.ranks, "factors": factors and factors[rank]}
            order["second_turns"] = {step: batches[rank][0] for step, batches in second_turns.items()}
            order["lost_plateaus"] = lost_plateaus
            own = env | {"RANK": rank, "LOCAL_RANK": rank}
            self.processes.append(Process(self.spec, self.folder, own, **order))
        while running := [process for process in self.processes if not process.notes("end")]:
            for process in running:
                if process.child.poll() is not None and not process.notes("end"):
                    raise Broken(f"oracle: plain torch cannot repeat the job: {process.error()}")
            self._pause("oracle: plain torch hangs")


class Job(_Processes):
    """The ported script under ftkit. This class takes the place of the launcher.

    Empty files order the events of fault n. The victim writes `struck-n`, and waits for `signalled-n` unless
    it causes the fault itself. The survivors write `due-n` after the victim's absence. This class writes
    `back-n` when it has restarted the victim, which writes `ready-n` when it is about to join.
    """

    def run(self, etcd: str, world: int = 0) -> None:
        """Run to the end. `world` is a `planned_world_size` in place of the spec's."""
        spec = self.spec
        self._settings = {"ETCD": etcd, "JOB": uuid.uuid4().hex, "RUN_ID": "generated"}
        self._settings |= {"EXPECTED_REPLICAS": spec.replicas, **JOINS[spec.join]}
        kinds = {fault.kind for fault in spec.faults}
        if "late start" in kinds:
            self._settings["EXPECTED_REPLICAS"] -= 1
        if "hang" in kinds:
            self._settings |= {"TIMEOUT": HANG_S, "HANG_GRACE": 10 * PATIENCE_S}
        if spec.waits:
            self._settings["MIN_REPLICAS"] = spec.replicas
        if spec.checkpoint_every:
            self._settings |= {"CHECKPOINT_DIR": "checkpoints", "CHECKPOINT_EVERY": spec.checkpoint_every}
        if spec.snapshots:
            self._settings |= {"CHECKPOINT_DIR": "checkpoints", "SNAPSHOT_INTERVAL": 0.02}
        if world or spec.plan != "replicas":
            self._settings["PLANNED_WORLD_SIZE"] = world or spec.world
        elif not spec.has_default_plan:
            self._settings["PLANNED_BATCH"] = int(spec.planned_batch)
        if spec.notices:
            self._settings["SIGTERM_NOTICE"] = EXIT_S + 1
        if spec.checks_gradients:
            self._settings["CHECK_GRADIENTS"] = 1
        if spec.transport != "http":
            self._settings["TRANSPORT"] = spec.transport
        self._replicas = {index: self._start(index, after=-1) for index in range(spec.replicas)}
        number = 0
        while True:
            has_ended = all(self._has_exited(index) for index in self._replicas)
            if (self.folder / f"struck-{number}").exists():
                self._carry_out(number)
                number += 1
            elif has_ended:
                return self._check_exits(self._replicas)
            else:
                self._check_exits(self._replicas, unless=self.folder / f"struck-{number}")
                self._pause("hang: the job makes no progress")

    def _start(self, index: int, *, after: int) -> list[Process]:
        spec = self.spec
        own = self._settings | {"REPLICA_ID": f"trainer-{index}", "REPLICA_INDEX": index}
        if spec.snapshots:
            own["SNAPSHOT_DIR"] = self.folder / f"snapshots-{index}"
        env = {f"FTKIT_{name}": value for name, value in own.items()}
        if spec.ranks > 1:
            env |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": free_port()}
            env |= {"WORLD_SIZE": spec.ranks, "LOCAL_WORLD_SIZE": spec.ranks}
        for rank in range(spec.ranks):
            name = f"trainer-{index}-rank{rank}-process{len(self.processes)}"
            order = {"name": name, "script": "train.py", "seed": zlib.crc32(name.encode()), "after": after}
            order |= {"replica": index, "rank": rank}
            if spec.shards and rank:  # FSDP2 does not broadcast the initial weights.
                order["seed"] = self.processes[-1].order["seed"]
            ranks = {"RANK": rank, "LOCAL_RANK": rank} if spec.ranks > 1 else {}
            self.processes.append(Process(spec, self.folder, env | ranks, **order))
        self._progress = -1  # The wait for a fork server is no hang.
        return self.processes[-spec.ranks :]

    def _has_exited(self, index: int) -> bool:
        return all(process.child.poll() is not None for process in self._replicas[index])

    def _has_failed(self, process: Process) -> bool:
        if not process.child.poll():
            return False
        if (number := process.order["after"]) < 0:
            return True
        spec, steps_after = self.as_it_happened(), self.steps_after(number)
        return not explains_exit(spec, process.error(), spec.faults[number], steps_after=steps_after)

    def steps_after(self, number: int) -> int:
        """Return how many steps the job has committed since a fault has struck."""
        done = max((note["step"] + 1 for one in self.processes for note in one.notes("commit")), default=0)
        return done - int((self.folder / f"struck-{number}").read_text())

    def as_it_happened(self) -> Spec:
        """Return the spec without the faults that have not struck, and without a `break` that has not run."""
        ends = [note["values"] for process in self.processes for note in process.notes("end")]
        has_stopped = self.spec.stops_early and any(end["stats.bad_epochs"][1][0] >= 2 for end in ends)
        struck = self.spec.faults[: len([*self.folder.glob("struck-*")])]
        return replace(self.spec, faults=struck, stops_early=has_stopped)

    def _check_exits(self, indices, unless: Path | None = None) -> None:
        """Raise if a process of these replicas has failed, unless that file announces a fault."""
        failed = [
            process for index in indices for process in self._replicas[index] if self._has_failed(process)
        ]
        if not failed or (unless and unless.exists()):
            return
        error = failed[0].error()
        allowed = self.spec.quirk == "teacher"  # Its first step changes no weight of the teacher.
        steps = (len(one.notes("commit") + one.notes("step")) for one in self.processes)
        if error.startswith("ConfigError") and max(steps) <= allowed:
            raise Refused(error)
        raise Broken(f"crash: {error} ({failed[0].order['name']})")

    def _carry_out(self, number: int) -> None:
        fault = self.spec.faults[number]
        if fault.kind == "error":
            return
        victims = [*self._replicas] if fault.hits_all else [fault.victim]
        others = [index for index in self._replicas if index not in victims]
        ranks = [process for index in victims for process in self._replicas[index]]
        if fault.kind in ("hang", "late start"):
            self._wait_until_due(number, others)
            for name in ("signalled", "ready", "back"):
                (self.folder / f"{name}-{number}").touch()
            return
        how = {"freeze": signal.SIGSTOP, "sigterm": signal.SIGTERM, "preemption": signal.SIGTERM}
        for process in ranks:
            process.send(how.get(fault.kind, signal.SIGKILL))
        (self.folder / f"signalled-{number}").touch()
        while not (fault.kind == "freeze" or all(map(self._has_exited, victims))):
            self._check_exits(others)
            self._pause(f"hang: a replica does not exit after a {fault.kind}")
        if fault.kind in ("sigterm", "preemption"):
            # After the last step, a script has no handler any more, or its framework exits with 143.
            self._check_exits(index for index in victims if not self._has_heeded_sigterm(index))
        # The victim's host is replaced, unless no other host would have a snapshot.
        if fault.kind == "total loss" and min(self.spec.replicas, self.spec.replicas_after(number)) > 1:
            shutil.rmtree(self.folder / f"snapshots-{fault.victim}", ignore_errors=True)
        self._wait_until_due(number, others)
        if fault.kind == "freeze":
            for process in ranks:
                process.send(signal.SIGCONT)
            (self.folder / f"ready-{number}").touch()
        elif (size := self.spec.replicas_after(number)) != self.spec.replicas:
            self._settings |= dict.fromkeys(
                self._settings.keys() & {"EXPECTED_REPLICAS", "MIN_REPLICAS"}, size
            )
            self._replicas = {index: self._start(index, after=number) for index in range(size)}
        else:
            self._replicas |= {index: self._start(index, after=number) for index in victims}
        (self.folder / f"back-{number}").touch()

    def _wait_until_due(self, number: int, others: list[int]) -> None:
        due = self.folder / f"due-{number}"
        while not (self.spec.waits or due.exists() or all(map(self._has_exited, others))):
            self._check_exits(others)
            self._pause(f"hang: the survivors make no progress after a {self.spec.faults[number].kind}")

    def _has_heeded_sigterm(self, index: int) -> bool:
        return all(process.child.poll() in (0, 143, -signal.SIGTERM) for process in self._replicas[index])
