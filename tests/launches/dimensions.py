"""The ways in which users start one group on two hosts, and a covering array of them."""

import itertools
import random
from typing import NamedTuple


class Launch(NamedTuple):
    """One value of each dimension. `VALUES` describes them."""

    family: str = "ipv4"
    endpoint: str = "address"
    names: str = "right"
    backend: str = "static"
    scheduler: str = "none"
    etcd: str = "none"
    second: str = "none"
    older: str = "none"

    def __str__(self):
        return ",".join(self)


VALUES = {
    "family": ("ipv4", "ipv6", "both"),
    # How the nodes write the first host. With `localhost`, the other node uses the address.
    "endpoint": ("address", "name", "localhost", "portless"),
    # What /etc/hosts has. Debian maps a host's own name to 127.0.1.1, and with `own` that is the only name.
    "names": ("right", "debian", "own"),
    "backend": ("static", "static-endpoint", "c10d"),
    # Which nodes have Slurm's variables. With `separate`, each node is a Slurm job of its own.
    "scheduler": ("none", "srun", "array", "first", "second", "separate"),
    "etcd": ("none", "system"),
    # A job with another learning rate runs on another port, on the same port, or after the first one.
    "second": ("none", "beside", "same-port", "after"),
    # Which node has the previous release.
    "older": ("none", "first", "second"),
}


def obstacles(launch):
    """Return the dimensions whose values keep the launch from training, for each such reason."""
    is_unknown = launch.names == "own" and launch.endpoint in ("name", "portless")
    reasons = {
        ("names", "endpoint"): is_unknown,
        ("scheduler",): launch.scheduler == "separate",
        ("older",): launch.older != "none",
    }
    return [dimensions for dimensions, applies in reasons.items() if applies]


def is_beyond_repair(launch):
    """Return whether the older release waits without a word, which no change to this checkout can alter.

    As node 0, it admits no other host if it calls itself localhost. It meets only a node that derives the
    same names from Slurm's variables, and its default port depends on those names.
    """
    if launch.older == "second":
        return launch.scheduler in ("array", "second", "separate")
    has_other_port = (launch.endpoint, launch.backend) == ("portless", "static") and launch.scheduler not in (
        "none",
        "srun",
    )
    return launch.older == "first" and (launch.endpoint == "localhost" or has_other_port)


def pairs_of(launch):
    """Return the pairs of values that a launch tests. One that cannot train tests only its obstacles."""
    if is_beyond_repair(launch):
        return set()
    pairs = itertools.combinations(launch._asdict().items(), 2)
    found = obstacles(launch)
    return {(one, other) for one, other in pairs if all({one[0], other[0]} >= {*names} for names in found)}


def all_pairs():
    """Return all pairs of values, except the four that are beyond repair."""
    values = [(name, value) for name, its in VALUES.items() for value in its]
    pairs = ((one, other) for one, other in itertools.combinations(values, 2) if one[0] != other[0])
    return {pair for pair in pairs if not is_beyond_repair(Launch(**dict(pair)))}


def covering_array(seed):
    """Return launches that test each pair of values. A greedy search keeps their number small."""
    chance, missing, launches = random.Random(seed), all_pairs(), []
    while missing:
        wanted = dict(chance.choice(sorted(missing)))
        drawn = ({name: chance.choice(its) for name, its in VALUES.items()} for _ in range(100))
        best = max(
            (Launch(**values | wanted) for values in drawn), key=lambda one: len(pairs_of(one) & missing)
        )
        missing -= pairs_of(best)
        launches.append(best)
    return launches
