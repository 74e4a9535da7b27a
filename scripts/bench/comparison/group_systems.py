"""The command lines and settings with which the benchmark runs one sharded group on two hosts and a spare."""

from __future__ import annotations

import math
import sys

from ftkit.etcd.embedded import find_etcd
from scripts.bench.comparison import systems
from scripts.bench.comparison.schedule import Schedule
from scripts.bench.comparison.storage import URL
from scripts.bench.comparison.switch import SwitchedMachines
from scripts.bench.figures import Row
from scripts.bench.harness import script

NAMES = ("ftkit", "ftkit-default", "ftkit-stored", "torchrun")
"""The systems: snapshots with the best and the default settings, only stored checkpoints, and torch alone."""
NODES = 2
HOSTS = ("coordinator", *(f"replica-{index}" for index in range(NODES + 1)))
STALL_S_PER_MIB = {"ftkit": 0.0002, "torchrun": 0.0004}
"""For how long a save holds up training. Young's formula derives the best interval from this."""
FAST_MIB_PER_S = 200.0
"""About how fast a rank saves to storage without a limit. A checkpoint must end before the next begins."""
SNAPSHOT_STEPS = 3
"""The least number of steps that a snapshot takes."""
OWN_KERNEL = (
    *("sh", "-c"),
    'r=/proc/sys/kernel/random; cat $r/uuid >boot_id && mount --bind boot_id $r/boot_id && exec "$@"',
    "sh",
)
"""A command prefix that gives a simulated host its own boot id, so that ftkit treats it as remote."""


def describe(
    name: str, schedule: Schedule, port: int, workload: Row, machines: SwitchedMachines
) -> systems.System:
    """Return how to run the system `name`, which is one of `NAMES`."""
    system = name.partition("-")[0]
    period_s = workload["period_ms"] / 1e3
    mib = workload["state_mib"]
    write_s = mib / NODES / (workload["storage_mib_s"] or FAST_MIB_PER_S)
    best_s = math.sqrt(2 * STALL_S_PER_MIB[system] * mib * schedule.every_s)
    every = max(round(best_s / period_s), math.ceil(write_s / period_s) + 1)
    server = f"{machines.address(HOSTS[0])}:{port}"
    lag_s = write_s + (every + 1) * period_s
    if system == "torchrun":
        flags = [*systems.AGENT, *systems.FORKING, "--rdzv-backend=c10d", f"--rdzv-conf={systems.WAITING}"]
        agent = systems.agent(
            f"{systems.PRELOADED}, scripts.bench.trainers.with_dcp as dcp; dcp.wait_for_place()"
        )
        launch = [*agent, f"--rdzv-endpoint={server}", "--rdzv-id=goodput", *flags]
        coordinator = systems.coordinator(port, None, machines.address(HOSTS[0]))
    else:
        flags = ["--max-restarts=-1"]
        if name != "ftkit-default":
            flags += ["--lease-ttl=2", "--gather-window=0", f"--standby={systems.SHARED}"]
        if name == "ftkit-stored":
            flags += [f"--checkpoint-every={every}"]
        else:
            every = max(SNAPSHOT_STEPS, round((best_s if name == "ftkit" else 30) / period_s))
            flags += [f"--snapshot-interval={(every - 1.5) * period_s:g}"] if name == "ftkit" else []
            lag_s = SNAPSHOT_STEPS * period_s
        run = ["run", "--replica-id=trainer", f"--etcd=http://{server}", f"--checkpoint-dir={URL}"]
        launch = [sys.executable, "-m", "ftkit.cli.main", *run, *flags]
        urls = (f"--{kind}-client-urls=http://{server}" for kind in ("listen", "advertise"))
        coordinator = [str(find_etcd()), *urls]

    def replica(index: int, workload: Row) -> list[str]:
        host = HOSTS[1 + index]
        if system == "torchrun":
            own = [
                f"--local-addr={machines.address(host)}",
                *script("with_dcp", **workload, checkpoint_every_steps=every),
            ]
        else:
            snapshots = f"--snapshot-dir={workload['journal'].with_name(host) / 'snapshots'}"
            own = [f"--advertise={machines.address(host)}", *[snapshots] * (name != "ftkit-stored")]
            own += ["--", *script("with_ftkit", **workload)]
        variables = "GLOO_SOCKET_IFNAME=e0", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1", "FTKIT_TOKEN=bench"
        return machines.command(host, *OWN_KERNEL, "env", *variables, *launch, f"--nnodes={NODES}", *own)

    return systems.System(
        label=name,
        settings={"flags": " ".join(flags), "saves_every_steps": every},
        coordinator=machines.command(HOSTS[0], *coordinator),
        replica=replica,
        cycle_s=every * period_s,
        lag_s=lag_s,
        first_save_s=write_s,
        has_standby=name in ("ftkit", "ftkit-stored"),
    )
