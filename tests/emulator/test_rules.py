"""Test that each rule of the checker fires on a planted misuse, and not on a similar correct use."""

from __future__ import annotations

import os
import re
import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.emulator.control import emulated
from tests.emulator.driver import (
    IN_PROGRESS,
    LARGE,
    Rank,
    blocking_communicator,
    broken_rules,
    communicator,
    emulate,
    finish,
    group,
    new_id,
    on_a_thread,
    stays,
    until,
)
from tests.emulator.violations import order_violations

pytestmark = [pytest.mark.gpu, emulated]


def launch(*ranks: Rank) -> None:
    for rank in ranks:
        rank.allreduce()
        rank.settle()


def has_violation() -> bool:
    return Path(os.environ["EMULATED_NETWORK"], "violations").exists()


def two_communicators_launch(wrongly: bool) -> None:
    (a0, a1), (b0, b1) = communicator(), communicator()
    launch(a0, b0, *((b1, a1) if wrongly else (a1, b1)))
    finish(a0, a1, b0, b1)


def two_threads_launch(wrongly: bool) -> None:
    (a0, a1), (b0, _) = communicator(), communicator()
    a0.allreduce(LARGE)  # This launch lasts until the peer connects.
    if not wrongly:
        a1.allreduce(LARGE)
        finish(a0, a1)
    on_a_thread(lambda: launch(b0)).result()


def a_launch_meets_an_initialization_in_progress(wrongly: bool) -> None:
    a0, _ = blocking_communicator() if wrongly else communicator()
    os.environ["EMULATED_NCCL_INIT_MS"], unique = "1000000", new_id()
    new = on_a_thread(lambda: Rank(unique, 0)).result()
    Rank(unique, 1)
    assert stays(lambda: new.state() == IN_PROGRESS)
    launch(a0)


def a_launch_meets_the_call_that_initializes(wrongly: bool) -> None:
    a0, _ = communicator()
    call = on_a_thread(lambda: Rank(new_id(), 0, blocking=wrongly))
    assert stays(lambda: call.done() != wrongly)
    launch(a0)


def an_abort_meets_a_connection(wrongly: bool) -> None:
    a0, _ = blocking_communicator() if wrongly else communicator()
    call = on_a_thread(lambda: a0.allreduce(LARGE))
    assert stays(lambda: call.done() != wrongly)
    a0.abort()


def a_poll_follows_a_grouped_abort(wrongly: bool) -> None:
    a0, _ = communicator()
    a0.allreduce()
    until(lambda: not a0.is_idle())
    time.sleep(0.3)
    if not wrongly:
        a0.settle()
    with group():
        a0.abort()
        a0.state()


def a_launch_meets_the_abort_of_another_communicator(wrongly: bool) -> None:
    (a0, _), (b0, b1) = communicator(), communicator()
    launch(a0, b0)
    abort = on_a_thread(a0.abort)  # This abort lasts until the other communicator's kernel ends.
    until(a0.is_idle)
    if not wrongly:
        launch(b1)
        abort.result()
    launch(b0)


def two_threads_poll(wrongly: bool) -> None:
    a0, a1 = communicator()
    for _ in range(2000 if wrongly else 20):
        a0.allreduce()
        launch(a1)
        until(a0.is_idle)
        if not wrongly:
            a0.settle()
        for poll in [on_a_thread(lambda: [a0.state() for _ in range(20)]) for _ in range(3)]:
            poll.result()
        a0.settle()
        if has_violation():
            return


def two_communicators_with_waiting_kernels_are_aborted(wrongly: bool) -> None:
    os.environ["EMULATED_NCCL_STUCK_MS"] = "100" if wrongly else "5000"
    (a0, _), (b0, _) = communicator(), communicator()
    launch(a0, b0)
    if wrongly:
        on_a_thread(a0.abort)
        return until(has_violation)
    with group():
        a0.abort()
        b0.abort()
    return None


@pytest.mark.parametrize("wrongly", [True, False], ids=["misuse", "correct"])
@pytest.mark.parametrize(
    ("case", "rule"),
    [
        (two_communicators_launch, "order"),
        (two_threads_launch, "threads"),
        (a_launch_meets_an_initialization_in_progress, "init"),
        (a_launch_meets_the_call_that_initializes, "init"),
        (an_abort_meets_a_connection, "abort"),
        (a_poll_follows_a_grouped_abort, "abort"),
        (a_launch_meets_the_abort_of_another_communicator, "abort-beside"),
        (two_threads_poll, "poll"),
        (two_communicators_with_waiting_kernels_are_aborted, "stuck"),
    ],
)
def test_a_rule_fires_only_on_its_misuse(case: Callable[[bool], None], rule: str, wrongly: bool) -> None:
    assert broken_rules(case, wrongly) == ({rule} if wrongly else set())


def test_an_exception_covers_only_the_rules_that_it_names() -> None:
    case = a_launch_meets_the_abort_of_another_communicator
    assert not broken_rules(case, True, EMULATED_NCCL_ALLOW="init,abort-beside")
    assert broken_rules(case, True, EMULATED_NCCL_ALLOW="abort") == {"abort-beside"}


def a_child_breaks_rules_and_is_killed() -> None:
    if child := os.fork():
        os.waitpid(child, 0)
        return
    two_communicators_launch(True)
    two_threads_launch(True)
    os.kill(os.getpid(), signal.SIGKILL)


def test_the_violations_of_a_killed_process_fail_the_run() -> None:
    assert broken_rules(a_child_breaks_rules_and_is_killed) == {"order", "threads"}


def test_pytest_blames_the_test_that_broke_a_rule(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(
        f"from {__name__} import two_communicators_launch as case\n"
        "def test_guilty(): case(True)\n"
        "def test_innocent(): case(False)\n"
    )
    run = emulate("-m", "pytest", "-q", "-rE", tmp_path / "test_it.py")
    assert re.findall(r"^ERROR .*::(\w+)", run.stdout, re.MULTILINE) == ["test_guilty"], run.stdout


def test_a_cycle_is_found_when_no_two_devices_share_two_communicators() -> None:
    """The devices form a grid of 2 by 2, as in HSDP, with a communicator for each row and each column."""
    three = ["1 column0 row0", "2 row1 column0", "3 column1 row1"]
    assert not order_violations([*three, "4 column1 row0"])
    (text,) = order_violations([*three, "4 row0 column1"])
    assert "process 4 launched column1 before row0" in text
