"""The kinds of faults: what each does, whom it strikes, and what it needs. A table, no decisions."""

from __future__ import annotations

from functools import partial
from signal import SIGKILL, SIGSTOP, SIGTERM, Signals

import msgspec

SHORT, LONG, OUTAGE = "short", "long", "outage"
"""How long a fault lasts: less than a lease's life, longer, or until a server is started again."""


class Kind(msgspec.Struct, frozen=True):
    """One kind of fault."""

    whom: str
    """What it strikes of one replica group: its `trainer` (one rank of several), its `keeper`, its `machine`,
    which is all of them, its `network`, `lease` or `work`; empty: etcd, or all groups at once."""
    act: Signals | str
    """What is sent to these processes, or done inside of the trainer (see `orders`)."""
    phase: str
    """in this phase of its step."""
    meaning: str
    lasts: str = ""
    """`SHORT`, `LONG` or `OUTAGE`; empty: it is over at once."""


_kill = partial(Kind, "trainer", "kill")
_machine = partial(Kind, "machine")
_part = partial(Kind, "machine", "", "")
_work = partial(Kind, "work")
_net = partial(Kind, "network", "", "")
_all = partial(Kind, "", "", "")

TABLE: dict[str, Kind] = {
    # -- processes --
    "kill": Kind("trainer", SIGKILL, "", "SIGKILL to the trainer"),
    "lose-machine": _machine(SIGKILL, "", "SIGKILL to keeper and trainer: nobody tells of the death"),
    "blink": _machine(SIGSTOP, "", "SIGSTOP to keeper and trainer, for less than a lease's life", SHORT),
    "freeze": _machine(SIGSTOP, "", "SIGSTOP to keeper and trainer, for longer than that", LONG),
    "freeze-trainer": Kind("trainer", SIGSTOP, "", "SIGSTOP to the trainer alone, for as long", LONG),
    "drain": Kind("trainer", SIGTERM, "", "SIGTERM to the trainer: it leaves in order, another one starts"),
    "kill-keeper": Kind("keeper", SIGKILL, "", "SIGKILL to the keeper; training goes on"),
    "expire-lease": Kind("keeper", SIGSTOP, "", "SIGSTOP to the keeper alone for longer than a lease", LONG),
    # -- inside of a step --
    "kill-in-forward": _kill("forward", "SIGKILL in the middle of forward"),
    "kill-in-backward": _kill("backward", "SIGKILL in the middle of backward"),
    "kill-in-vote": _kill("vote", "SIGKILL while the vote is carried"),
    "kill-in-update": _kill("update", "SIGKILL while the optimizer changes the weights, after the vote"),
    "kill-in-meeting": _kill("meeting", "SIGKILL of a newcomer between its quorum and the rendezvous"),
    "kill-in-reform": _kill("meeting", "SIGKILL of a survivor before it meets the others after a death"),
    "kill-in-closing": _kill("closing", "SIGKILL in a quorum's last steps, while the next one forms"),
    "kill-joiner": _kill("heal", "SIGKILL of a newcomer while it receives the state"),
    "kill-source": _kill("heal", "SIGKILL of a member while it serves its state to a newcomer"),
    "raise": Kind("trainer", "raise", "forward", "an exception in the user's forward"),
    "raise-in-update": Kind("trainer", "raise", "update", "an exception in the optimizer, after the vote"),
    "hold-gil": _work("hold-gil", "forward", "a call keeps the GIL for longer than a lease's life", LONG),
    "flip-bit": _work("flip-bit", "backward", "flip a bit in a gradient before its average: all err alike"),
    "nan": _work("nan", "backward", "a NaN in one gradient: training is spoilt, but nobody diverges"),
    "corrupt": _work("corrupt", "updated", "flip a bit in one member's weights: the oracle must find it"),
    # -- inside of a round of local training --
    "kill-in-snapshot": _kill("snapshot", "SIGKILL while a round copies what the member has learnt"),
    "kill-in-round": _kill("round", "SIGKILL while a round is summed over the members"),
    "kill-in-merge": _kill("merge", "SIGKILL right after the model has taken over a round's result"),
    # -- leases --
    "revoke-lease": Kind("lease", "", "", "revoke a lease: its member's keys vanish though it lives"),
    "revoke-all": _all("revoke all members' leases at once"),
    # -- the network between a group's keeper and etcd --
    "net-delay": _net("the way to etcd takes a quarter of a lease's life longer", SHORT),
    "net-throttle": _net("the way to etcd carries 2 kB/s", SHORT),
    "net-reset": _net("all connections to etcd are reset"),
    "net-truncate": _net("all connections to etcd end in the middle of a message", SHORT),
    "net-silent": _net("etcd does not answer, and nobody says so, for longer than a lease's life", LONG),
    "net-flip": _net("flip a bit on the way from etcd; without TLS nobody would notice", SHORT),
    # -- partitions, between network namespaces: packets are lost in silence --
    "part-machine": _part("a machine reaches nobody, nor etcd, for longer than a lease's life", LONG),
    "part-data": _part("a machine reaches etcd but nobody else, for less than a lease's life", SHORT),
    "part-halves": _all("half of the groups reach etcd and each other, the rest only each other", LONG),
    # -- etcd --
    "etcd-kill": _all("SIGKILL to all etcd servers, started again with their data", OUTAGE),
    "etcd-restart": _all("SIGTERM to all etcd servers, started again with their data", OUTAGE),
    "etcd-freeze": _all("SIGSTOP to etcd for longer than a lease's life: all leases are lost at once", LONG),
    "etcd-wipe": _all("SIGKILL to etcd, its data deleted, started again", OUTAGE),
    "etcd-compact": _all("compact etcd's history up to the present: watches must begin anew"),
    "etcd-full": _all("etcd's database is full: it answers reads and refuses writes", LONG),
    "etcd-expire-token": _all("etcd forgets who has proven a password (with --etcd-auth)"),
    "etcd-lose-one": _all("SIGKILL to one of three servers (with --etcd-servers 3)", OUTAGE),
    "etcd-lose-leader": _all("SIGKILL to the leader of three servers", OUTAGE),
    "etcd-lose-majority": _all("SIGKILL to two of three servers", OUTAGE),
}
"""Every kind by its name."""

ALL = tuple(TABLE)
TAKES_TWO = ("kill-in-reform", "kill-in-closing", "kill-source")
"""Another group is taken out first: a third one must keep the state."""
LOCAL = ("kill-in-snapshot", "kill-in-round", "kill-in-merge")
"""Faults of a job that trains locally,"""
NOT_LOCAL = ("nan", "corrupt")
"""and those that mean nothing to one."""
ASKED_FOR = (*NOT_LOCAL, "net-flip")
"""They break what no protocol can mend."""
OF_THREE = tuple(name for name in TABLE if name.startswith("etcd-lose-"))
"""Faults that need an etcd of three servers."""
PARTITIONS = tuple(name for name in TABLE if name.startswith("part-"))
"""Faults that need network namespaces, see `netns.missing`."""
_SPECIAL = {*LOCAL, *ASKED_FOR, *OF_THREE, *PARTITIONS, "etcd-expire-token"}
DEFAULT = tuple(name for name in TABLE if name not in _SPECIAL)
"""What a plan has unless told otherwise."""
FROM_OUTSIDE = tuple(n for n, kind in TABLE.items() if isinstance(kind.act, Signals) or "revoke" in n)
"""What `ftkit chaos` can do to a job that it has not started."""
