"""The fixtures that the tests of all adapters share."""

from tests.frameworks.conftest import bucket_mount, cluster, plain_cluster

__all__ = ["bucket_mount", "cluster", "plain_cluster"]
