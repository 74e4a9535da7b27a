"""The commands and settings with which ftkit, torchft and elastic torchrun replay a trace.

Each node of the trace is a forked process. With ftkit and torchft, that process is the trainer itself. With
torchrun it is the agent, which forks its workers. ftkit's trainer also forks its keeper, after a delay as
long as the measured start of a real one.

The best settings of each system come from trials. Most of torchft's nodes notice a lost node only through the
gloo timeout. With a timeout of 2 s, torchft loses more time, and with 0.5 s, its 32 nodes keep timing out.
Heartbeats that expire after 0.25 s gain nothing. torchrun loses about a tenth more time if the two waits of
its rendezvous are each a second longer.

The replay has these further rules:

* A restarted trainer takes 10 s to start, as a new one does. The best settings of torchft and torchrun are
  exempt from that delay.
* All systems run under Linux's policy `SCHED_BATCH`, and look up hosts only in `/etc/hosts`.
* ftkit and torchft save checkpoints only if the trace loses all nodes at once.
* To simulate a slow transfer under torchrun, every worker sleeps when it loads the checkpoint.
"""

from __future__ import annotations

import itertools
import math
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from ftkit.core.notice import EXIT_S
from scripts.bench.comparison import forked_keeper, forks, systems
from scripts.bench.comparison.trace import START_S, Period, between_changes_s
from scripts.bench.figures import Row, write_flags
from scripts.bench.harness import OVER_SOCKETS, script

TRAINER = "scripts.bench.trainers.replayed"
AGENT = "scripts.bench.comparison.agent"
FTKIT = {"lease_ttl": 2, "suspect_grace": 0.05, "rehearse": False, "outage_grace": 3, "takeover_after": 4}
"""The best settings of ftkit. The script does not compile, so a rehearsal cannot pay."""
GLOO_TIMEOUT_S = 1.0
"""After how long the tuned peers give up a collective. torchft waits for at least one step.

Most of their nodes notice a lost node only through this timeout. With half a step, 32 nodes of torchft keep
timing out, because a failure lets them begin the next step at different times.
"""
HEARTBEAT_TIMEOUT_MS = 500
"""When tuned torchft's heartbeats expire. Dozens of replicas on few cores send theirs irregularly."""
RENDEZVOUS = "is_host=0,keep_alive_interval=1,keep_alive_max_attempt=3,last_call_timeout=1"
"""The settings of tuned torchrun's rendezvous. They lack the second of margin in `systems.SHRINKING`."""
NOTICE_STEPS = 12
"""A replay runs the end of a notice, which has this many steps and the time that ftkit keeps for its exit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TraceSystem(systems.System):
    """A system whose only `replica` is the process that forks the nodes."""

    node: Callable[[Row], list[str]]
    """A function that returns a node's module and its arguments, given the flags of the training script."""
    forgets_s: float
    """The seconds after a total loss until the coordinator has forgotten the nodes. No replay skips them."""
    notice_s: float = 0.0
    """The replayed part of a notice, or 0 if a node does best to train until it is gone."""
    plan: int = 0
    """The number of batches in each step, or 0 if each node that is present has one."""


def describe(name: str, periods: Sequence[Period], port: int, workload: Row) -> TraceSystem:
    """Return how to run the system `name`. `systems.describe` explains the names.

    A name such as "ftkit-plan8" has the best settings, and keeps a batch of eight batches for each machine of
    the full job.

    torchrun saves at the interval of Young's formula. The others do so only if the trace has a total loss.
    """
    system, _, variant = name.partition("-")
    plan = int(variant.removeprefix("plan")) * workload["groups"] if variant.startswith("plan") else 0
    period_s = workload["period_ms"] / 1e3
    every = systems.steps_between_saves(workload["state_mib"], between_changes_s(periods), period_s)
    pairs = itertools.pairwise(periods)
    if system != "torchrun" and all(before.nodes & period.nodes for before, period in pairs):
        every = 0
    is_preloaded = (plan or not variant) and system != "ftkit"
    own = {"system": system, "checkpoint_every_steps": every, "restart_s": 0.0 if is_preloaded else START_S}
    own |= {"plan": plan, "workload": "accumulated:Accumulated" if plan else "counted:Counted"}
    make = {"ftkit": _ftkit, "torchft": _torchft, "torchrun": _torchrun}[system]
    return TraceSystem(
        label=f"{system}, {plan} batches" if plan else systems.label(system, variant, "best settings"),
        plan=plan,
        cycle_s=max(1, every) * period_s,
        lag_s=every * period_s,
        **make(own, port, {**workload, "first_size": len(periods[0].nodes)}, is_tuned=variant != "default"),
    )


def _forks(*modules: str) -> Callable[[int, Row], list[str]]:
    # With the agents' shared store, restarted workers would read the addresses of their predecessors.
    command = ["env", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1", sys.executable, "-m", forks.__name__]
    return lambda _, flags: [*command, str(flags["journal"].parent), "torch._dynamo", TRAINER, *modules]


def _ftkit(own: Row, port: int, workload: Row, *, is_tuned: bool) -> Row:
    notice_s = EXIT_S + NOTICE_STEPS * workload["period_ms"] / 1e3
    own = own | {"keeper_s": forked_keeper.start_s()}
    settings: Row = {**OVER_SOCKETS}
    if is_tuned:
        settings |= {**FTKIT, "sigterm_notice": notice_s}
    else:  # A launcher would set this. After a total loss, fewer nodes then wait for the missing ones.
        settings["expected_replicas"] = workload["first_size"]

    def node(flags: Row) -> list[str]:
        place = {"etcd": f"http://127.0.0.1:{port}", "replica_id": f"node-{flags['node']}"}
        if own["checkpoint_every_steps"]:
            place["checkpoint_dir"] = flags["journal"].with_name("saved")
        return [TRAINER, write_flags(**flags, **own, manager_options=settings | place)]

    return {
        "settings": own | settings,
        "coordinator": None,
        "replica": _forks("ftkit.data.samples.loader", *systems.LATE_IMPORTS),
        "node": node,
        "forgets_s": 17.0 if is_tuned else 107.0,
        "notice_s": notice_s,
    }


def _torchft(own: Row, port: int, workload: Row, *, is_tuned: bool) -> Row:
    lighthouse = dict(systems.LIGHTHOUSE)
    if is_tuned:
        # The members wait in gloo for the part of a transfer that outlasts their step.
        late_s = max(0.0, workload["transfer_ms"] - workload["period_ms"]) / 1e3
        own = own | {"gloo_timeout_s": max(GLOO_TIMEOUT_S, workload["period_ms"] / 1e3) + late_s}
        # A member whose collective fails at once must wait for those that run into the timeout.
        lighthouse["join_timeout_ms"] = math.ceil(1e3 * own["gloo_timeout_s"] + workload["period_ms"])
        lighthouse |= {"heartbeat_timeout_ms": HEARTBEAT_TIMEOUT_MS, "quorum_tick_ms": 10}
    return {
        "settings": own | {"lighthouse": lighthouse},
        "coordinator": systems.coordinator(port, lighthouse),
        "replica": _forks("torchft"),
        "node": lambda flags: [TRAINER, write_flags(**flags, **own, port=port)],
        "forgets_s": lighthouse["heartbeat_timeout_ms"] / 1e3 + 1,
    }


def _torchrun(own: Row, port: int, workload: Row, *, is_tuned: bool) -> Row:
    words = [f"--nnodes=1:{workload['groups']}", "--rdzv-backend=c10d", *systems.FORKING]
    if is_tuned:
        words += [f"--rdzv-conf={RENDEZVOUS}", *systems.AGENT]
        own = own | {"gloo_timeout_s": GLOO_TIMEOUT_S}
    else:
        words += ["--rdzv-conf=is_host=0", systems.RESTARTS]
    place = [f"--rdzv-endpoint=127.0.0.1:{port}", "--rdzv-id=goodput", "--local-addr=127.0.0.1"]
    return {
        "settings": own | {"torchrun": " ".join(words)},
        "coordinator": systems.coordinator(port, None),
        "replica": _forks(AGENT),
        "node": lambda flags: [AGENT, *place, *words, *script("replayed", **flags, **own)],
        "forgets_s": 6.0 if is_tuned else 20.0,
    }
