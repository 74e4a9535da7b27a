"""Replicas as threads, each with a real manager and its keeper, over a real etcd."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any

import pytest

import ftkit

DEADLINE_S = 100.0

Replicas = Callable[..., list[Any]]


@pytest.fixture
def replicas(etcd_url: str, job: str, fork_server: None) -> Replicas:
    """Return a runner that calls `fn(manager, index)` on each replica and returns all results."""

    def run_all(num: int, fn: Callable[[ftkit.Manager, int], Any], **settings: Any) -> list[Any]:
        found: list[Any] = [None] * num
        failures: list[BaseException] = []

        def run(i: int) -> None:
            try:
                options = {"etcd": etcd_url, "job": job, "min_replicas": num, "rehearse": True, **settings}
                with ftkit.Manager(replica_id=f"r{i}", handle_sigterm=False, **options) as manager:
                    found[i] = fn(manager, i)
            except BaseException as error:
                failures.append(error)

        threads = [threading.Thread(target=run, args=(i,), daemon=True) for i in range(num)]
        for thread in threads:
            thread.start()
        until = time.monotonic() + DEADLINE_S
        while any(t.is_alive() for t in threads) and not failures and time.monotonic() < until:
            time.sleep(0.005)
        for thread in threads:  # after one replica has failed, the others may still be waiting for it
            thread.join(1.0 if failures else 0.0)
        if failures:
            raise failures[0]
        assert not any(thread.is_alive() for thread in threads), "a replica hangs"
        return found

    return run_all
