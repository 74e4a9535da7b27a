"""The command lines and settings with which the benchmark runs ftkit, torchft and torchrun.

Each replica has a supervisor, `ftkit launch` or torchrun, which restarts the replica's training process.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from ftkit.etcd.ports import free_port
from scripts.bench.comparison.schedule import Schedule
from scripts.bench.figures import Row, write_flags
from scripts.bench.harness import script

NAMES = (
    *("ftkit", "ftkit-cold", "ftkit-default"),
    *("torchft", "torchft-cold", "torchft-default"),
    *("torchrun", "torchrun-default"),
)
FTKIT = ("--restart-delay=0", "--lease-ttl=2", "--gather-window=0", "--no-rehearse")
"""The best settings of ftkit, with the lowest times that it accepts.

A rehearsal spares the survivors a pause, but keeps the joiner out for some steps. With three
replicas, a fast link and no compilation, those steps cost more than the pause.
"""
LIGHTHOUSE = {
    "min_replicas": 1,
    "heartbeat_timeout_ms": 5000,
    "join_timeout_ms": 60000,
    "quorum_tick_ms": 100,
}
"""The defaults of the command `torchft_lighthouse`. Its Python class has other ones, meant for tests."""
RESTARTS = "--max-restarts=1000000"
AGENT = (RESTARTS, "--monitor-interval=0.05")
FORKING = ("--start-method=fork", "--run-path")
"""The flags with which torchrun forks each worker from its agent, so that the worker inherits the imports."""
SHARED = "scripts.bench.workloads.padded,scripts.bench.trainers.base"
"""The modules that the scripts of all systems import."""
LATE_IMPORTS = (
    "ftkit.preparation.prepare",
    "torch.distributed.pipelining",
    "cryptography.hazmat.primitives.ciphers.aead",
)
"""The modules that ftkit imports only in a script's setup."""
PRELOADED = f"torch._dynamo, {SHARED}"
"""The modules that torchrun's agent imports before it forks workers, so that restarts skip these imports.

This gives torchrun the same advantage as `ftkit launch --standby`. Plain torchrun imports `torch._dynamo`
only when it logs its first failure, so its first restart would be slow.
"""
WAITING = "is_host=0,keep_alive_interval=1,keep_alive_max_attempt=2"
SHRINKING = "is_host=0,keep_alive_interval=1,keep_alive_max_attempt=4,last_call_timeout=2"
"""The settings of torchrun's rendezvous.

`WAITING` is for a fixed number of nodes, and `SHRINKING` for an elastic job. The times are whole seconds. An
agent polls once per second and caches the result for another second. With shorter times in `SHRINKING`, live
agents could consider each other dead, and then train as separate jobs.
"""
SAVE_S = (0.004, 0.0003)
"""The seconds for which a checkpoint holds up torchrun's job: a fixed part, and a part per MiB of state.

Young's formula gives the best interval between checkpoints as sqrt(2 * time to save * time between faults).
"""
SHRINK_AFTER_S = 5.0
"""If a killed replica stays away for more seconds than this, torchrun is set up to continue without it.

For a shorter absence, waiting is cheaper, because torchrun restarts all ranks to shrink and again to grow.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class System:
    """How to run the benchmark's job with one of the compared systems: ftkit, torchft or torchrun."""

    label: str
    settings: Row
    """Everything that differs from the system's defaults, for the report."""
    coordinator: Sequence[str] | None
    """The command line of the server that coordinates the replicas, or None if that server is etcd."""
    replica: Callable[[int, Row], Sequence[str]]
    """A function that returns the command line of one replica's launcher (`ftkit launch` or torchrun).

    Its arguments are the replica's index and the flags of the training script.
    """
    cycle_s: float
    """The seconds over which the kills are spread: a step, or the time between two checkpoints."""
    has_standby: bool = False
    first_save_s: float = 0.0
    """The seconds that the first checkpoint takes, which the rate without faults leaves out."""
    lag_s: float = 0.0
    """The seconds after a recovery until a new save is complete. An earlier kill would not be typical."""


def describe(name: str, schedule: Schedule, port: int, workload: Row) -> System:
    """Return how to run the system `name`, such as "torchft-cold".

    A name without a suffix means the best settings. "cold" means the same timeouts, but a restart is a new
    Python process. "default" changes only what this benchmark needs to restart replicas again and again.
    """
    system, _, variant = name.partition("-")
    make = {"ftkit": _ftkit, "torchft": _torchft, "torchrun": _torchrun}[system]
    return make(variant, schedule, port, workload["period_ms"] / 1e3, workload["state_mib"])


def steps_between_saves(state_mib: int, between_faults_s: float, period_s: float) -> int:
    """Return the best number of steps between two checkpoints; see `SAVE_S`."""
    seconds = math.sqrt(2 * (SAVE_S[0] + SAVE_S[1] * state_mib) * between_faults_s)
    return max(1, round(seconds / max(period_s, 0.01)))


def label(system: str, variant: str, best: str = "preloaded imports") -> str:
    """Return the name of a system's line in a chart."""
    return f"{system}, " + {"": best, "cold": "cold restart", "default": "default settings"}[variant]


def _ftkit(variant: str, schedule: Schedule, port: int, period_s: float, state_mib: int) -> System:
    """Return the configuration for ftkit. Each replica runs under its own `ftkit launch`.

    The plan has one batch for each replica, so a step has the same batches as under the other systems.
    """
    has_standby = not variant
    flags = [
        "--healthy-after=0",  # The kills follow each other so closely that they look like a crash loop.
        "--no-same-host",  # The other systems send their state through sockets too.
        *(() if variant == "default" else FTKIT),
        *([f"--standby={SHARED},{','.join(LATE_IMPORTS)}"] if has_standby else []),
    ]

    def replica(index: int, workload: Row) -> list[str]:
        place = [f"--first-index={index}", f"--expected-replicas={schedule.groups}"]
        launch = ["launch", "--groups=1", *place, f"--etcd=http://127.0.0.1:{port}", *flags]
        words = script("with_plan", **workload, plan=schedule.groups)
        return [sys.executable, "-m", "ftkit.cli.main", *launch, "--", *words]

    return System(
        label=label("ftkit", variant, "standby"),
        settings={"launch": " ".join(flags), "planned_world_size": schedule.groups},
        coordinator=None,
        replica=replica,
        cycle_s=period_s,
        has_standby=has_standby,
    )


def _torchft(variant: str, schedule: Schedule, port: int, period_s: float, state_mib: int) -> System:
    """Return the configuration for torchft. Each replica runs under its own torchrun agent."""
    restarts: Sequence[str]
    modules, restarts = ("", AGENT) if variant else (f"{PRELOADED}, torchft", (*AGENT, *FORKING))
    # A member that misses the join timeout has to heal, and the others wait in gloo while it heals. With
    # timeouts below the length of a step, the replicas would take turns at healing forever.
    times = {"heartbeat_interval_s": 0.01, "gloo_timeout_s": max(1.0, 3 * period_s)}
    lighthouse = LIGHTHOUSE | {
        "heartbeat_timeout_ms": 100,
        "quorum_tick_ms": 5,
        "join_timeout_ms": max(200, round(2e3 * period_s)),
    }
    if variant == "default":
        lighthouse = LIGHTHOUSE
        times = {}
        restarts = (RESTARTS,)

    def replica(index: int, workload: Row) -> list[str]:
        store = ["--master-addr=127.0.0.1", f"--master-port={free_port([port])}"]
        more = {"node": index, "port": port, "groups": schedule.groups}
        return [*agent(modules), *store, *restarts, *script("with_torchft", **workload, **times, **more)]

    return System(
        label=label("torchft", variant),
        settings={
            "lighthouse": lighthouse,
            "manager": times,
            "torchrun": " ".join(restarts),
            "preloaded": modules,
        },
        coordinator=coordinator(port, lighthouse),
        replica=replica,
        cycle_s=period_s,
    )


def _torchrun(variant: str, schedule: Schedule, port: int, period_s: float, state_mib: int) -> System:
    """Return the configuration for DDP with checkpoints. Each replica is a node of one torchrun job."""
    shrinks = schedule.return_after_s > SHRINK_AFTER_S
    least, rendezvous = (schedule.groups - 1, SHRINKING) if shrinks else (schedule.groups, WAITING)
    modules, rendezvous, restarts = (
        ("", "is_host=0", (RESTARTS,)) if variant else (PRELOADED, rendezvous, (*AGENT, *FORKING))
    )
    flags = [
        f"--nnodes={least}:{schedule.groups}",
        "--rdzv-backend=c10d",
        f"--rdzv-conf={rendezvous}",
        *restarts,
    ]
    every = steps_between_saves(state_mib, schedule.every_s, period_s)

    def replica(index: int, workload: Row) -> list[str]:
        place = [f"--rdzv-endpoint=127.0.0.1:{port}", "--rdzv-id=goodput", "--local-addr=127.0.0.1"]
        words = script("with_torchrun", **workload, checkpoint_every_steps=every)
        # With the agents' shared store, restarted workers would read the addresses of their predecessors.
        own_store = ["env", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1"]
        return [*own_store, *agent(modules), *place, *flags, *words]

    saving = f"every {every} steps, with torch.save in a background thread and without fsync"
    return System(
        label=label("torchrun", variant),
        settings={"torchrun": " ".join(flags), "preloaded": modules, "checkpoints": saving},
        coordinator=coordinator(port, None),
        replica=replica,
        cycle_s=every * period_s,
    )


def agent(modules: str) -> list[str]:
    """Return a command that imports `modules`, a comma-separated list, and then runs torchrun."""
    imports = f"import {modules}; " if modules else ""
    return [sys.executable, "-c", f"{imports}from {__package__}.agent import main; main()"]


def coordinator(port: int, lighthouse: Row | None, host: str = "127.0.0.1") -> list[str]:
    """Return the command that serves torchft's lighthouse, or else torchrun's rendezvous store."""
    flags = write_flags(host=host, port=port, lighthouse=lighthouse)
    return [sys.executable, "-m", f"{__package__}.coordinator", flags]
