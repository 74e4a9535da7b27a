"""Scripts create folders and download data on one rank before their loop, while the others wait."""

import threading
import time
from argparse import Namespace
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from pathlib import Path

import pytest

import ftkit
from tests.support.setup_script import start
from tests.timing import limit

__all__ = ["start"]

pytestmark = pytest.mark.slow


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


@pytest.mark.timing
def test_the_first_quorum_does_not_wait_again_for_a_replica_that_has_missed_the_setup(start):
    """It still waits for a replica that has taken part in the setup."""
    first, second = (start(name, join_timeout=8, expected_replicas=3) for name in "ab")
    with ThreadPoolExecutor() as pool:
        [*pool.map(ftkit.Manager.barrier, (first, second))]
        joining = pool.submit(first.join)
        assert not wait([joining], 0.5).done
        began = time.monotonic()
        second.join()
        assert time.monotonic() - began < limit(2.0)
        joining.result()
        [*pool.map(ftkit.Manager.shutdown, (first, second))]


def test_a_first_replica_that_freezes_before_its_claim_does_not_stop_the_others(start):
    """Its keeper lives on, so its key does not expire."""
    with pytest.raises(SystemExit):
        start("a")._engine.bootstrap.meet(lambda: True)  # It asks only once.
    assert start("b", join_timeout=0.2).is_checkpoint_writer()


@pytest.mark.filterwarnings("default")  # Lightning issues warnings
@pytest.mark.parametrize("names", [("a", "b"), ("node-1", "node-2")])
@pytest.mark.parametrize("kind", ["trainer", "fabric", "fabric on each host"])
def test_lightning_has_one_rank_zero_before_the_loop_and_waits_for_it(kind, names, etcd_url, job):
    """By their names, both of these replicas would have rank 0, or neither."""
    lightning = pytest.importorskip("lightning")
    from lightning.pytorch.demos.boring_classes import BoringModel

    from ftkit.lightning import FtkitStrategy, fabric, place

    order, passed = [], threading.Event()

    def download(rank):
        if rank == 0:
            passed.wait(0.5)
        order.append(rank == 0)
        passed.set()

    class Module(BoringModel):
        def setup(self, stage):
            if self.trainer.is_global_zero:
                download(self.global_rank)
            self.trainer.strategy.barrier("download")
            if not self.trainer.is_global_zero:
                download(self.global_rank)
            self.trainer.strategy.barrier()
            both.wait(60)
            raise InterruptedError

    def script(name):
        settings = {"etcd": etcd_url, "job": job, "expected_replicas": 2, "handle_sigterm": False}
        strategy = (FtkitStrategy if kind == "trainer" else fabric.FtkitStrategy)(replica_id=name, **settings)
        if kind == "trainer":
            with pytest.raises(InterruptedError):
                lightning.Trainer(accelerator="cpu", strategy=strategy, barebones=True).fit(Module())
            return
        own = lightning.Fabric(accelerator="cpu", strategy=strategy)
        own.launch()
        stack.callback(strategy.teardown)
        with own.rank_zero_first(local=kind != "fabric"):
            download(own.global_rank)

    both = threading.Barrier(2)
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        stack.callback(place.tell_rank, 0)
        [*pool.map(script, names)]
    with lightning.Fabric(accelerator="cpu").rank_zero_first():  # Other strategies keep Fabric's method.
        assert order == [True, False]


@pytest.mark.filterwarnings("default")  # Lightning issues warnings
def test_fabric_broadcasts_before_the_loop_also_to_a_replica_that_starts_after_the_writer_has_gone(
    etcd_url, job, caplog
):
    """Scripts share a run's folder or a random split in this way."""
    lightning = pytest.importorskip("lightning")
    from ftkit.lightning import fabric, place

    def script(name):
        settings = {"etcd": etcd_url, "job": job, "expected_replicas": 2, "handle_sigterm": False}
        strategies[name] = fabric.FtkitStrategy(replica_id=name, **settings)
        stack.callback(strategies[name].teardown)
        own = lightning.Fabric(accelerator="cpu", strategy=strategies[name])
        own.launch()
        if own.is_global_zero:
            time.sleep(0.3)  # The other replica asks first.
        values = Path(f"run of {name}"), {"split": [name]} if own.is_global_zero else None
        return [own.broadcast(value) for value in values]

    expected = [Path("run of node-0"), {"split": ["node-0"]}]
    strategies = {}
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        stack.callback(place.tell_rank, 0)
        assert [*pool.map(script, ("node-0", "node-1"))] == [expected, expected]
        [*pool.map(lambda strategy: strategy.manager.join(), strategies.values())]
        strategies.pop("node-0").teardown()
        assert script("later-0") == expected
        assert strategies["later-0"].broadcast("an extra call") == "an extra call"
        assert caplog.text.count("returns this replica's own value") == 1


def test_a_value_that_fabric_cannot_broadcast_stops_the_job(start):
    objects = pytest.importorskip("ftkit.lightning.objects")
    manager = start("a", join_timeout=0.2)
    objects.broadcast_in_setup(manager, Namespace(), is_source=True)
    manager.start_step()
    with pytest.raises(ftkit.errors.ConfigError, match="cannot send this value"):
        manager.should_commit()
    with pytest.raises(ftkit.errors.ConfigError):
        manager.shutdown()


def test_a_replica_that_never_starts_delays_the_setup_only_by_join_timeout(start):
    manager = start("b", join_timeout=0.2)
    manager.barrier()
    assert manager.is_checkpoint_writer()
