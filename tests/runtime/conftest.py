"""Fixtures for tests with whole replica groups."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.algorithms.conftest import replicas
from tests.runtime.cluster import Cluster, keepers_of

__all__ = ["cluster", "replicas"]


@pytest.fixture
def cluster(tmp_path: Path, job: str) -> Iterator[Callable[..., Cluster]]:
    """Return a factory for clusters whose processes are stopped after the test."""
    made: list[Cluster] = []

    def make(etcd: str, **settings: object) -> Cluster:
        made.append(Cluster(tmp_path, etcd, job, **settings))
        return made[-1]

    yield make
    for c in made:
        keepers = [pid for g in c.groups if g.process.poll() is None for pid in keepers_of(g.process.pid)]
        c.end()
        for pid in keepers:  # If the test's etcd is gone, a keeper would try to reach it for minutes.
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
