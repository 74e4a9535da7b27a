"""Replicas as threads and as processes."""

from tests.algorithms.conftest import replicas
from tests.runtime.conftest import cluster

__all__ = ["cluster", "replicas"]
