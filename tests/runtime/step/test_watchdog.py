"""Tests that the watchdog of a healthy rank sleeps, and that events wake it."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator

import pytest

import ftkit
from ftkit.core import events as ev
from ftkit.runtime.quorum.mailbox import Mailbox
from ftkit.runtime.step import watchdog


@pytest.fixture
def looks(monkeypatch: pytest.MonkeyPatch) -> threading.Semaphore:
    """Count the looks of a watchdog whose calm sleep is far longer than any wait of a test."""
    counter = threading.Semaphore(0)
    monkeypatch.setattr(watchdog, "CALM_S", 100.0)
    earlier = set(threading.enumerate())  # Other tests may have left the watchdog of an open manager.

    def look(_: object) -> None:
        if threading.current_thread() not in earlier:
            counter.release()

    monkeypatch.setattr(watchdog.Watchdog, "_end_with_group", look)
    return counter


@pytest.fixture
def manager(looks: threading.Semaphore, monkeypatch: pytest.MonkeyPatch) -> Iterator[ftkit.Manager]:
    monkeypatch.setenv("FTKIT_ALONE", "1")
    with ftkit.Manager(handle_sigterm=False, timeout=10_000) as manager:
        manager.register_state({"counts": {}})
        manager.start_step()
        assert manager.should_commit()
        deadline = time.monotonic() + 20
        while looks.acquire(timeout=0.5):
            assert time.monotonic() < deadline, "the watchdog of a healthy rank polls"
        yield manager


@pytest.mark.parametrize(
    "event",
    [Mailbox.wake, lambda mailbox: mailbox.deliver(ev.Suspects(quorum_id=1, names=()))],
    ids=["signal", "suspect"],
)
def test_an_event_wakes_the_watchdog(
    manager: ftkit.Manager, looks: threading.Semaphore, event: Callable[[Mailbox], None]
) -> None:
    event(manager._engine.step.quorums.mailbox)
    assert looks.acquire(timeout=20)
