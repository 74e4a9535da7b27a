"""Replica groups as real processes."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.runtime.cluster import Cluster
from tests.runtime.conftest import cluster as plain_cluster

__all__ = ["cluster", "plain_cluster"]

FRAMEWORKS = ("torchmetrics", "transformers.trainer")


@pytest.fixture
def cluster(plain_cluster: Callable[..., Cluster]) -> Callable[..., Cluster]:
    """Import most of the frameworks in the fork server, which saves each trainer five seconds.

    Lightning itself is not imported there, because it reads its rank from the environment at import.
    """

    def make(etcd: str, **settings: object) -> Cluster:
        made = plain_cluster(etcd, **settings)
        made.loaded = FRAMEWORKS
        return made

    return make
