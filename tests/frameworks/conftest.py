"""Replica groups as real processes, and a file system that behaves like a mounted bucket."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.runtime.cluster import Cluster
from tests.runtime.conftest import cluster as plain_cluster
from tests.runtime.warm import FRAMEWORKS

__all__ = ["cluster", "plain_cluster"]


@pytest.fixture
def cluster(plain_cluster: Callable[..., Cluster]) -> Callable[..., Cluster]:
    """Import the frameworks in the fork server, which saves each trainer several seconds."""

    def make(etcd: str, **settings: object) -> Cluster:
        made = plain_cluster(etcd, **settings)
        made.loaded = FRAMEWORKS
        return made

    return make


@pytest.fixture
def bucket_mount(monkeypatch: pytest.MonkeyPatch) -> None:
    """Refuse to rename a path, as Mountpoint for Amazon S3 does in a general purpose bucket."""

    def refuse(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    for name in ("rename", "replace"):
        monkeypatch.setattr(os, name, refuse)
        monkeypatch.setattr(Path, name, refuse)  # In Python 3.10, pathlib keeps the original functions.
