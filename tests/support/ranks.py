"""Start the ranks of one replica group."""

from __future__ import annotations

from tests.runtime.cluster import Cluster, Group


def start_group(c: Cluster, name: str, *args: object, inside: bool = False) -> list[Group]:
    return c.start_ranks(name, "--period-ms", 20, *args, inside=inside)
