"""Start the ranks of one replica group."""

from __future__ import annotations

from tests.runtime.cluster import Cluster, Group


def start_group(c: Cluster, name: str, *args: object, inside: bool = False) -> list[Group]:
    c.env.setdefault("FTKIT_REPLICATED_RANKS", "0")  # A script may wrap the usual trainer.
    return c.start_ranks(name, "--period-ms", 20, *args, inside=inside)
