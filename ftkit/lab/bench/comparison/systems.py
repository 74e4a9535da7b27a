"""The command lines and settings with which the benchmark runs ftkit, torchft and torchrun.

Each replica has a supervisor, `ftkit launch` or torchrun, which restarts the replica's training process.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from ftkit.etcd.ports import free_port
from ftkit.lab.bench.comparison.schedule import Schedule
from ftkit.lab.bench.figures import Row, write_flags

FTKIT = {"lease_ttl": 2, "gather_window": 0}
"""The settings of ftkit that differ from the defaults. Both have the lowest values that ftkit accepts."""
LIGHTHOUSE = {"min_replicas": 1, "heartbeat_timeout_ms": 100, "join_timeout_ms": 200, "quorum_tick_ms": 5}
TORCHFT = {"heartbeat_interval_ms": 10, "gloo_timeout_s": 1, "use_async_quorum": True}
AGENT = ("--max-restarts=1000000", "--monitor-interval=0.05")
FORKING = ("--start-method=fork", "--run-path")
"""The flags with which torchrun forks each worker from its agent, so that the worker inherits the imports."""
PRELOADED = f"torch._dynamo, {__package__}.workload"
"""The modules that torchrun's agent imports before it forks workers, so that restarts skip these imports.

This gives torchrun the same advantage as `ftkit launch --standby`. Plain torchrun imports `torch._dynamo`
only when it logs its first failure, so its first restart would be slow.
"""
WAITING = "is_host=0,keep_alive_interval=1,keep_alive_max_attempt=2"
SHRINKING = "is_host=0,keep_alive_interval=1,keep_alive_max_attempt=4,last_call_timeout=2"
"""The settings of torchrun's rendezvous.

`WAITING` is for a fixed number of nodes, and `SHRINKING` for an elastic job. The times are whole seconds. An
agent polls once per second and caches the result for another second. With shorter times in `SHRINKING`, live
agents would consider each other dead, and then train as separate jobs.
"""
CHECKPOINT_EVERY_S = 0.5
"""The seconds between torchrun's checkpoints.

Young's formula gives the optimal interval as sqrt(2 * time to save * time between faults). This value assumes
4 ms to save, and a fault every 30 s.
"""
SHRINK_AFTER_S = 5.0
"""If a killed replica stays away for more seconds than this, torchrun is set up to continue without it.

For a shorter absence, waiting is cheaper, because torchrun restarts all ranks to shrink and again to grow.
"""

_HERE = Path(__file__).parent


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
    has_standby: bool = False


def ftkit(schedule: Schedule, port: int, *, standby: bool) -> System:
    """Return the configuration for ftkit. Each replica runs under its own `ftkit launch`."""
    flags = ["--restart-delay=0", "--max-restarts=-1"]
    flags += [f"--{name.replace('_', '-')}={value}" for name, value in FTKIT.items()]
    flags += [f"--standby={__package__}.workload,ftkit.data.loader"] if standby else []

    def replica(index: int, workload: Row) -> list[str]:
        place = [f"--first-index={index}", f"--expected-replicas={schedule.groups}"]
        launch = ["launch", "--groups=1", *place, f"--etcd=http://127.0.0.1:{port}", *flags]
        script = [str(_HERE / "with_ftkit.py"), write_flags(**workload)]
        return [sys.executable, "-m", "ftkit.cli.main", *launch, "--", *script]

    return System(
        label="ftkit, standby" if standby else "ftkit, cold restart",
        settings={"launch": " ".join(flags)},
        coordinator=None,
        replica=replica,
        has_standby=standby,
    )


def torchft(schedule: Schedule, port: int, *, preloaded: bool) -> System:
    """Return the configuration for torchft. Each replica runs under its own torchrun agent.

    Without `preloaded`, each restart is a new Python process, as with torchrun's default flags.
    """
    modules, restarts = (f"{PRELOADED}, torchft", (*AGENT, *FORKING)) if preloaded else ("", AGENT)

    def replica(index: int, workload: Row) -> list[str]:
        store = ["--master-addr=127.0.0.1", f"--master-port={free_port([port])}"]
        flags = write_flags(**workload, **TORCHFT, port=port, groups=schedule.groups)
        return [*_agent(modules), *store, *restarts, str(_HERE / "with_torchft.py"), flags]

    settings = {"lighthouse": LIGHTHOUSE, "manager": TORCHFT, "torchrun": " ".join(restarts)}
    return System(
        label="torchft, preloaded imports" if preloaded else "torchft, cold restart",
        settings={**settings, "preloaded": modules} if preloaded else settings,
        coordinator=_coordinator(port, LIGHTHOUSE),
        replica=replica,
    )


def torchrun(schedule: Schedule, port: int, *, period_ms: float) -> System:
    """Return the configuration for DDP with checkpoints. Each replica is a node of one torchrun job."""
    shrinks = schedule.return_after_s > SHRINK_AFTER_S
    least, rendezvous = (schedule.groups - 1, SHRINKING) if shrinks else (schedule.groups, WAITING)
    flags = [
        f"--nnodes={least}:{schedule.groups}",
        "--rdzv-backend=c10d",
        f"--rdzv-conf={rendezvous}",
        *AGENT,
    ]
    every = max(1, round(1e3 * CHECKPOINT_EVERY_S / max(period_ms, 10.0)))

    def replica(index: int, workload: Row) -> list[str]:
        place = [f"--rdzv-endpoint=127.0.0.1:{port}", "--rdzv-id=goodput", "--local-addr=127.0.0.1"]
        script = [str(_HERE / "with_torchrun.py"), write_flags(**workload, checkpoint_every_steps=every)]
        # With the agents' shared store, restarted workers would read the addresses of their predecessors.
        own_store = ["env", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1"]
        return [*own_store, *_agent(PRELOADED), *place, *flags, *FORKING, *script]

    saving = f"every {every} steps, with torch.save in a background thread and without fsync"
    return System(
        label="torchrun, preloaded imports",
        settings={"torchrun": " ".join([*flags, *FORKING]), "preloaded": PRELOADED, "checkpoints": saving},
        coordinator=_coordinator(port, None),
        replica=replica,
    )


def _agent(modules: str) -> list[str]:
    """Return a command that imports `modules`, a comma-separated list, and then runs torchrun."""
    imports = f"import {modules}; " if modules else ""
    return [sys.executable, "-c", f"{imports}from torch.distributed.run import main; main()"]


def _coordinator(port: int, lighthouse: Row | None) -> list[str]:
    return [sys.executable, "-m", f"{__package__}.coordinator", write_flags(port=port, lighthouse=lighthouse)]
