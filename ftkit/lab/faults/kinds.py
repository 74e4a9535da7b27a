"""The table of fault kinds: what each kind does, what it targets and what it requires."""

from __future__ import annotations

from functools import partial
from signal import SIGKILL, SIGSTOP, SIGTERM, Signals

import msgspec

SHORT = "short"
LONG = "long"
OUTAGE = "outage"
"""The possible durations of a fault.

A `SHORT` fault ends before an etcd lease expires, and a `LONG` fault ends afterwards. An `OUTAGE` lasts until
the stopped etcd server is restarted.
"""


class FaultKind(msgspec.Struct, frozen=True):
    """One kind of fault."""

    whom: str
    """What the fault hits. The value is "" for etcd or for all replica groups at once.

    The other values name a part of one replica group:

    * `trainer`: one rank.
    * `keeper`: the helper process that talks to etcd.
    * `machine`: the keeper and all ranks.
    * `network`: the connection to etcd.
    * `lease`: the etcd lease.
    * `work`: the computation in a step.
    """
    act: Signals | str
    """How the fault is caused: either a signal or the name of an action.

    A signal is sent to the target process. An action, such as "hang", is performed by the trainer itself (see
    the module `orders`).
    """
    phase: str
    """When the trainer injects the fault into itself, for example "backward".

    The value is "" for a fault that is injected from outside the trainer.
    """
    meaning: str
    lasts: str = ""
    """The duration: `SHORT`, `LONG`, `OUTAGE`, or an empty string for an instantaneous fault."""


_kill = partial(FaultKind, "trainer", "kill")
_kill_peer = partial(FaultKind, "trainer", "kill-peer")
_hang = partial(FaultKind, "trainer", "hang")
_machine = partial(FaultKind, "machine")
_part = partial(FaultKind, "machine", "", "")
_work = partial(FaultKind, "work")
_net = partial(FaultKind, "network", "", "")
_all = partial(FaultKind, "", "", "")

TABLE: dict[str, FaultKind] = {
    # -- processes --
    "kill": FaultKind("trainer", SIGKILL, "", "SIGKILL to the trainer"),
    "lose-machine": _machine(SIGKILL, "", "SIGKILL to keeper and trainer: the death is not reported"),
    "blink": _machine(SIGSTOP, "", "SIGSTOP to keeper and trainer, for less than the lease TTL", SHORT),
    "freeze": _machine(SIGSTOP, "", "SIGSTOP to keeper and trainer, for longer than the lease TTL", LONG),
    "freeze-trainer": FaultKind(
        "trainer", SIGSTOP, "", "SIGSTOP to only the trainer, beyond the lease TTL", LONG
    ),
    "drain": FaultKind(
        "trainer", SIGTERM, "", "SIGTERM to the trainer: it exits gracefully and is restarted"
    ),
    "kill-keeper": FaultKind("keeper", SIGKILL, "", "SIGKILL to the keeper; training continues"),
    "expire-lease": FaultKind(
        "keeper", SIGSTOP, "", "SIGSTOP to only the keeper, beyond the lease TTL", LONG
    ),
    # -- inside of a step --
    "kill-in-forward": _kill("forward", "SIGKILL in the middle of forward"),
    "kill-in-backward": _kill("backward", "SIGKILL in the middle of backward"),
    "kill-in-vote": _kill("vote", "SIGKILL during the commit vote"),
    "kill-in-update": _kill("update", "SIGKILL while the optimizer changes the weights, after the vote"),
    "kill-in-meeting": _kill("meeting", "SIGKILL to a joining replica just before the rendezvous"),
    "kill-in-reform": _kill("meeting", "SIGKILL to a survivor before the rendezvous after a death"),
    "kill-in-closing": _kill("closing", "SIGKILL in a quorum's last steps, while the next one forms"),
    "kill-joiner": _kill("heal", "SIGKILL to a joining replica while it receives the state"),
    "kill-source": _kill("heal", "SIGKILL to a member while it sends its state to a joining replica"),
    "kill-in-save": _kill("save", "SIGKILL while a checkpoint file is only partly written"),
    "raise": FaultKind("trainer", "raise", "forward", "an exception in the user's forward"),
    "raise-in-update": FaultKind(
        "trainer", "raise", "update", "an exception in the optimizer, after the vote"
    ),
    "hang-in-forward": _hang("forward", "the training thread hangs in forward until its keeper kills it"),
    "hang-in-backward": _hang("backward", "the same hang in backward"),
    "hang-in-update": _hang("update", "the same hang in the optimizer, after the vote"),
    "hang-in-loader": _hang("loader", "the same hang between two steps, where the data is loaded"),
    "hold-gil": _work("hold-gil", "forward", "a call holds the GIL for longer than the lease TTL", LONG),
    "flip-bit": _work("flip-bit", "backward", "flip a gradient bit before averaging: replicas stay equal"),
    "nan": _work("nan", "backward", "a NaN in one gradient: training is ruined, but no replica diverges"),
    "nan-gradients": FaultKind(
        "trainer", "nan-gradients", "backward", "a bad GPU: NaN gradients from now on"
    ),
    "huge-gradients": FaultKind(
        "trainer", "huge-gradients", "backward", "a bad GPU: huge gradients from now on"
    ),
    "corrupt": _work("corrupt", "updated", "flip a bit in one member's weights: verification must fail"),
    # -- the stages of a join before the heal --
    "kill-joiner-in-copy": _kill("copy", "SIGKILL to a joining replica while it copies a member's state"),
    "kill-joiner-in-rehearsal": _kill("rehearsal", "SIGKILL to a joining replica while it rehearses"),
    "kill-joiner-in-catch-up": _kill("catch-up", "SIGKILL to a joining replica as its heal begins"),
    "kill-source-in-copy": _kill_peer("copy", "SIGKILL to the member whose state a joiner is copying"),
    "kill-source-in-rehearsal": _kill_peer("rehearsal", "SIGKILL to the source of a joiner that rehearses"),
    "kill-source-in-catch-up": _kill_peer("catch-up", "SIGKILL to a joiner's source as the heal begins"),
    # -- inside of a round of local training --
    "kill-in-snapshot": _kill("snapshot", "SIGKILL while a round copies the member's local progress"),
    "kill-in-round": _kill("round", "SIGKILL while a round is summed over the members"),
    "kill-in-merge": _kill("merge", "SIGKILL right after the model has merged a round's result"),
    # -- total losses --
    "lose-all": _all("SIGKILL to all keepers and trainers: the job resumes from a checkpoint"),
    "lose-all-and-etcd": _all("the same, and etcd restarts without its data", OUTAGE),
    # -- leases --
    "revoke-lease": FaultKind("lease", "", "", "revoke a lease: the keys of a running member are deleted"),
    "revoke-all": _all("revoke all members' leases at once"),
    # -- the network between a group's keeper and etcd --
    "net-delay": _net("traffic to and from etcd is delayed by a quarter of the lease TTL", SHORT),
    "net-throttle": _net("the link to etcd is limited to 2 kB/s", SHORT),
    "net-reset": _net("all connections to etcd are reset"),
    "net-truncate": _net("all connections to etcd end in the middle of a message", SHORT),
    "net-silent": _net("traffic to etcd stalls without an error for longer than the lease TTL", LONG),
    "net-flip": _net("flip a bit in a response from etcd; undetectable without TLS", SHORT),
    # -- partitions, between network namespaces: packets are silently dropped --
    "part-machine": _part("a host reaches neither peers nor etcd for longer than the lease TTL", LONG),
    "part-data": _part("a host reaches etcd but not its peers for less than the lease TTL", SHORT),
    "part-halves": _all("half of the replicas reach etcd and each other, the rest only each other", LONG),
    # -- etcd --
    "etcd-kill": _all("SIGKILL to all etcd servers, then a restart with their data", OUTAGE),
    "etcd-restart": _all("SIGTERM to all etcd servers, then a restart with their data", OUTAGE),
    "etcd-freeze": _all("SIGSTOP to etcd for longer than the lease TTL: all leases are lost at once", LONG),
    "etcd-wipe": _all("SIGKILL to etcd, then a restart without its data", OUTAGE),
    "etcd-compact": _all("compact etcd's history up to the present: watches must restart"),
    "etcd-full": _all("etcd's database is full: it answers reads and refuses writes", LONG),
    "etcd-expire-token": _all("etcd invalidates its authentication tokens (with --etcd-auth)"),
    "etcd-lose-one": _all("SIGKILL to one of three servers (with --etcd-servers 3)", OUTAGE),
    "etcd-lose-leader": _all("SIGKILL to the leader of three servers", OUTAGE),
    "etcd-lose-majority": _all("SIGKILL to two of three servers", OUTAGE),
}
"""All fault kinds, by name."""

ALL = tuple(TABLE)
STAGES = tuple(name for name, kind in TABLE.items() if kind.phase in ("copy", "rehearsal", "catch-up"))
"""The faults in the stages of a join before the heal.

They are injected only if the user names them, because a joiner may skip these stages in a disturbed job.
"""
AT_REJOIN = ("kill-in-meeting", "kill-joiner", *STAGES)
"""The faults that first kill their target, and that occur when its next process joins."""
TAKES_TWO = ("kill-in-reform", "kill-in-closing", *(name for name in TABLE if name.startswith("kill-source")))
"""The faults that kill two replica groups.

These faults need a job of at least three groups, so that one group survives with the training state.
"""
LOCAL = ("kill-in-snapshot", "kill-in-round", "kill-in-merge")
"""The faults that occur during a synchronization of LocalSGD or DiLoCo. Other jobs cannot have them."""
HANGS = tuple(name for name in TABLE if name.startswith("hang-"))
"""The fault kinds that make a trainer hang.

These faults are off by default, because each one stalls the job until the `timeout` setting expires.
"""
SICK = {"nan-gradients": float("nan"), "huge-gradients": 1e6}
"""The faults that multiply every later gradient of one process, with their factors.

They ruin the training unless the job has `check_gradients`, which excludes that replica.
"""
TOTAL = ("lose-all", "lose-all-and-etcd")
"""The faults that leave no replica with the state. The job needs checkpoints to survive them."""
NOT_LOCAL = ("nan", "corrupt", *SICK, *STAGES, *TOTAL)
"""The faults that do not apply to a job that trains with LocalSGD or DiLoCo."""
ASKED_FOR = ("nan", "corrupt", "net-flip", *SICK)
"""The faults that silently corrupt data.

A job with the default settings cannot repair that damage, so they are injected only if the user names them.
"""
OF_THREE = tuple(name for name in TABLE if name.startswith("etcd-lose-"))
"""The faults that need an etcd cluster of three servers."""
PARTITIONS = tuple(name for name in TABLE if name.startswith("part-"))
"""The faults that split the network between hosts.

The hosts are simulated with network namespaces. `netns.missing` tells whether that is possible here.
"""
_SPECIAL = {*LOCAL, *STAGES, *HANGS, *ASKED_FOR, *OF_THREE, *PARTITIONS, *TOTAL, "etcd-expire-token"}
DEFAULT = tuple(name for name in TABLE if name not in _SPECIAL)
"""The faults that a plan contains by default."""
FROM_OUTSIDE = tuple(n for n, kind in TABLE.items() if isinstance(kind.act, Signals) or "revoke" in n)
"""The faults that `ftkit chaos` can inject into a job that is already running.

These faults only send a signal or revoke an etcd lease, so the job needs no preparation.
"""
ON_REQUEST = ("hang-in-forward", "hang-in-backward", "hang-in-loader", "hang-in-update", "kill-in-save")
"""The additional faults that `ftkit chaos` can inject into a running job with the trainer's help.

The training script must have been started through the wrapper `ftkit.lab.faults.inside`.
"""
