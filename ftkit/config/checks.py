"""Find settings that contradict each other, and explain how to correct them.

The module performs no I/O. The caller passes the value of each setting, the argument or variable that each
value came from, and the environment variables.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ftkit.config.values import WILDCARDS, write

_ORDERED = (
    ("outage_grace", "takeover_after", True, "a replica without etcd must stop before it is replaced"),
    ("lease_ttl", "outage_grace", True, "a lease must expire before an etcd outage stops training"),
    ("freeze_grace", "outage_grace", False, "a suspended replica must be noticed before training stops"),
    (
        "suspect_grace",
        "collective_timeout",
        True,
        "a replica whose lease has expired must be removed before the collective times out",
    ),
    ("rendezvous_timeout", "join_timeout", False, "a rendezvous must time out before the next quorum forms"),
    ("rendezvous_timeout", "heal_timeout", False, "receiving the state takes longer than a rendezvous"),
    ("join_timeout", "quorum_timeout", False, "the wait for one member is part of the wait for the quorum"),
)
"""Pairs of settings in which the first value must not exceed the second.

Each entry is (first setting, second setting, whether equal values are rejected too, reason for the rule).
"""


def clashes(found: Mapping[str, Any], origin: Mapping[str, str], environ: Mapping[str, str]) -> list[str]:
    """Return one message per contradiction. Each message names the settings and says how to fix them."""

    def show(name: str) -> str:
        source = origin[name]
        text = write(found[name])
        return f"{name} ({text}{', from ' + source if source not in ('', name) else ''})"

    problems = [
        f"{show(low)} must be {'less than' if strict else 'at most'} {show(high)}: {why}; "
        f"lower {low} or raise {high}"
        for low, high, strict, why in _ORDERED
        if (found[low] >= found[high] if strict else found[low] > found[high])
    ]
    size = found["planned_world_size"]
    ranks = found["group_world_size"]
    if size is not None and size % ranks:
        problems.append(
            f"{show('planned_world_size')} is no multiple of a replica's {ranks} ranks, which must all run "
            "equally many batches; change the plan or the number of ranks"
        )
    elif size is not None and size < ranks * max(found["min_replicas"], found["max_replicas"]):
        name = "min_replicas" if found["min_replicas"] > found["max_replicas"] else "max_replicas"
        problems.append(
            f"{show('planned_world_size')} has batches for {size // ranks} replica(s), which is below "
            f"{show(name)}; lower that setting, or plan more ranks"
        )
    elif 0 < found["max_replicas"] < found["min_replicas"]:
        problems.append(
            f"{show('max_replicas')} is below {show('min_replicas')}: no step could commit; "
            "raise max_replicas, or set it to 0 for no limit"
        )
    planned = max(found["expected_replicas"] or 0, found["min_replicas"])
    if size is not None and not found["planned_batch"]:
        problems.append(
            f"{show('planned_world_size')} needs the planned batch, which {show('planned_batch')} turns off; "
            "remove one of them"
        )
    if size is None and found["planned_batch"] and found["max_replicas"] > planned and not found["alone"]:
        problems.append(
            f"{show('planned_batch')} has batches for {planned} replica(s), but {show('max_replicas')} lets "
            "more of them train; set planned_world_size to the number of ranks that may train"
        )
    if found["rehearse"] and found["copy_ahead"] is False:
        problems.append(
            f"{show('rehearse')} needs the early copy, which {show('copy_ahead')} turns off; "
            "remove one of them"
        )
    if found["group_rank"] >= found["group_world_size"]:
        problems.append(
            f"{show('group_rank')} must be below {show('group_world_size')}: "
            "start the script with torchrun, or set both RANK and WORLD_SIZE"
        )
    if found["group_world_size"] > 1:
        problems += _group_problems(found, origin, environ)
    if found["advertise"] in WILDCARDS:
        problems.append(
            f"advertise ({found['advertise']}) is not an address that others can reach; "
            "set it to an address of this host"
        )
    return problems + etcd_problems(found)


def _group_problems(
    found: Mapping[str, Any], origin: Mapping[str, str], environ: Mapping[str, str]
) -> list[str]:
    """Check the settings that a replica with several ranks needs, such as `master_addr`.

    Return one error message for each setting that is missing.
    """
    size = f"group_world_size is {found['group_world_size']}"
    problems = []
    if not origin["group_rank"]:
        problems.append(f"{size} but group_rank is not given: start with torchrun, or set RANK")
    for name in ("master_addr", "master_port"):
        if found[name] is None:
            problems.append(f"{size} but {name} is not given: start with torchrun, or set {name.upper()}")
    local = environ.get("LOCAL_WORLD_SIZE", "")
    if not origin["replica_id"] and local.isdecimal() and int(local) < found["group_world_size"]:
        problems.append(
            f"{size} and the ranks run on several machines, but replica_id is not given; "
            "set FTKIT_REPLICA_ID to the same name on all these machines, "
            "since their hostnames differ"
        )
    return problems


def etcd_problems(found: Mapping[str, Any]) -> list[str]:
    """Return a message for each contradiction among the settings of the etcd connection."""
    problems = []
    for one, other in (("etcd_cert", "etcd_key"), ("etcd_key", "etcd_cert")):
        if found[one] is not None and found[other] is None:
            problems.append(f"{one} is given without {other}: a client certificate needs both")
    urls = found["etcd"]
    if urls[0].startswith("http://"):
        problems += [
            f"{name} is given but etcd ({urls[0]}) is not https; use an https:// URL, or unset {name}"
            for name in ("etcd_ca_cert", "etcd_cert")
            if found[name] is not None
        ]
    user = found["etcd_user"]
    if isinstance(user, str) and not all(user.partition(":")):
        problems.append("etcd_user has no password; write it as user:password, or set ETCDCTL_PASSWORD")
    return problems
