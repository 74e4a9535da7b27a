"""An NCCL abort never overlaps a launch on another communicator, unless waiting could deadlock."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

import pytest

from ftkit.groups import exclusion
from ftkit.groups.exclusion import Exclusion

QUIET_S, LONG_S = 0.05, 20.0


class Abort:
    """An abort on its own thread, which lasts until the test sets `may_end`."""

    def __init__(self, gpu: Exclusion, name: str, *, is_idle: bool = True) -> None:
        self.begun, self.may_end = threading.Event(), threading.Event()

        def run() -> None:
            with gpu.abort(name, is_idle=lambda: is_idle):
                self.begun.set()
                self.may_end.wait(LONG_S)

        gpu.request_abort(name)
        in_background(run)


def in_background(work: Callable[[], object]) -> threading.Event:
    """Run `work` on a thread, and return an event that is set afterwards."""
    done = threading.Event()
    threading.Thread(target=lambda: (work(), done.set()), daemon=True).start()
    return done


def launch(gpu: Exclusion, name: str) -> None:
    with gpu.launch(name):
        pass


def visit(gpu: Exclusion) -> None:
    with gpu.script_waits():
        pass


def test_an_abort_and_a_launch_on_another_communicator_wait_for_each_other() -> None:
    gpu = Exclusion()
    with gpu.launch("new"):
        abort = Abort(gpu, "old")
        assert not abort.begun.wait(QUIET_S)
    assert abort.begun.wait(LONG_S)
    launched = in_background(lambda: launch(gpu, "new"))
    assert not launched.wait(QUIET_S)
    abort.may_end.set()
    assert launched.wait(LONG_S)


def test_an_abort_does_not_wait_for_the_launch_that_it_must_interrupt() -> None:
    gpu = Exclusion()
    with gpu.launch("only"):
        abort = Abort(gpu, "only", is_idle=False)
        assert abort.begun.wait(LONG_S)
    abort.may_end.set()


def test_an_abort_runs_while_the_script_waits_inside_ftkit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exclusion, "SCRIPT_S", 0.0)
    gpu = Exclusion()
    visit(gpu)
    abort = Abort(gpu, "old")
    assert not abort.begun.wait(QUIET_S), "the script may be launching FSDP2's collectives"
    returned = in_background(lambda: visit(gpu))
    assert abort.begun.wait(LONG_S)
    assert not returned.wait(QUIET_S)
    abort.may_end.set()
    assert returned.wait(LONG_S)


def test_running_kernels_are_aborted_even_if_the_script_never_returns(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The script may be blocked in `item()` behind an all-reduce that waits for a dead peer."""
    monkeypatch.setattr(exclusion, "SCRIPT_S", QUIET_S)
    gpu = Exclusion()
    visit(gpu)
    abort = Abort(gpu, "old", is_idle=False)
    assert abort.begun.wait(LONG_S)
    abort.may_end.set()


def test_no_launch_begins_while_an_initialization_is_being_issued() -> None:
    gpu = Exclusion()
    before = time.monotonic()
    gpu.reserve_for_init()
    launch(gpu, "current")
    assert time.monotonic() - before >= exclusion._ISSUE_S
