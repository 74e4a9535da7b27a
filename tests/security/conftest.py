"""Fixtures for the security tests."""

from __future__ import annotations

from tests.cli.conftest import start
from tests.etcd.conftest import auth_server
from tests.keeper.conftest import world
from tests.runtime.conftest import cluster

__all__ = ["auth_server", "cluster", "start", "world"]
