"""Start a script that does work on one rank before its loop."""

from contextlib import ExitStack

import pytest

import ftkit


@pytest.fixture
def start(etcd_url, job, fork_server):
    with ExitStack() as stack:

        def create(name, **more):
            settings = {"etcd": etcd_url, "job": job, "expected_replicas": 2, "handle_sigterm": False}
            return stack.enter_context(ftkit.Manager(replica_id=name, **settings | more))

        yield create
