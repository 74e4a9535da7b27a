"""Replica groups as real processes."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.runtime.cluster import Cluster
from tests.runtime.conftest import cluster as plain_cluster

__all__ = ["cluster", "plain_cluster"]


@pytest.fixture
def cluster(plain_cluster: Callable[..., Cluster]) -> Callable[..., Cluster]:
    """Spare each trainer five seconds: torchmetrics loads most of what the frameworks do.

    They themselves are not loaded ahead, since they read their rank from the environment then.
    """

    def make(etcd: str, **settings: object) -> Cluster:
        made = plain_cluster(etcd, **settings)
        made.loaded = ("torchmetrics",)
        return made

    return make
