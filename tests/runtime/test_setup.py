"""Scripts create folders and download data on one rank before their loop, while the others wait."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

import ftkit

pytestmark = pytest.mark.slow


@pytest.fixture
def start(etcd_url, job, fork_server):
    with ExitStack() as stack:

        def create(name, **more):
            settings = {"etcd": etcd_url, "job": job, "expected_replicas": 2, "handle_sigterm": False}
            return stack.enter_context(ftkit.Manager(replica_id=name, **settings, **more))

        yield create


def test_the_writer_of_the_setup_stays_the_writer_and_a_joiner_waits_for_nobody(start):
    prepared, passed = [], threading.Event()

    def script(manager):
        writes = manager.is_checkpoint_writer()
        if writes:
            assert not passed.wait(0.5)
            prepared.append(manager.replica_id)
        manager.barrier()
        passed.set()
        manager.register_state({"declared after the barrier": {}})
        manager.join()
        assert manager.is_checkpoint_writer() == writes
        for _ in manager.steps(2):
            manager.barrier()
            assert manager.is_checkpoint_writer() == writes
            manager.should_commit()
        manager.barrier()
        assert manager.is_checkpoint_writer() == writes
        return manager

    with ThreadPoolExecutor() as pool:
        members = [*pool.map(script, (start(name) for name in ("c", "b")))]
        assert prepared == ["b"]
        joiner = start("a", join_timeout=1000)
        assert not joiner.is_checkpoint_writer()
        joiner.barrier()
        [*pool.map(ftkit.Manager.shutdown, members)]
    assert not start("d").is_checkpoint_writer(), "the job has finished"


def test_a_writer_that_exits_during_the_setup_repeats_it_after_its_restart(start):
    first, second = start("a"), start("b")
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(second.barrier)
        assert first.is_checkpoint_writer()
        first.shutdown()
        again = start("a")
        assert again.is_checkpoint_writer()
        assert not waiting.done()
        again.barrier()
    assert not second.is_checkpoint_writer()


def test_a_replica_that_never_starts_delays_the_setup_only_by_join_timeout(start):
    manager = start("b", join_timeout=0.2)
    manager.barrier()
    assert manager.is_checkpoint_writer()
