"""Which node is blamed for a group's failure, and whether the nodes restart their ranks in place."""

import functools
import itertools
import json
import re
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftkit.core.exits import Failure, Kind
from ftkit.launcher.blame import find_blame, symptom_of
from ftkit.launcher.outcome import KeeperView, StartOutcome
from ftkit.launcher.restarts import (
    FORGIVEN_AFTER_S,
    NodeHost,
    Replacement,
    RestartHistory,
    Review,
    restart_delay,
)
from ftkit.launcher.spec import LaunchSpec
from ftkit.launcher.tracebacks import LastTraceback
from tests.launcher.group import RUN, Group, trained_to
from tests.launcher.histories import BUG, CASES, DEVICE, EXITS, MOST_STARTS, VICTIM

KILLED = [(0, -9, ())]


def accused(reported, *exits):
    outcomes = (StartOutcome(symptoms=symptom_of("", *one)) for one in exits)
    return find_blame(
        functools.reduce(StartOutcome.merge, outcomes, StartOutcome(view=KeeperView(failure=reported))), 2
    ).accused


@pytest.mark.parametrize(
    ("kind", "first", "exits", "node"),
    [
        (Kind.CRASH, 3, [(3, -11, ()), (0, 1, VICTIM), (2, 1, VICTIM)], 1),
        (Kind.CRASH, 3, [(3, -11, ()), (0, -6, ()), (5, -6, ())], 1),
        (Kind.HARDWARE, 3, [(3, 1, DEVICE), (2, 1, DEVICE), (0, 1, VICTIM), (1, 1, VICTIM)], 1),
        (Kind.HARDWARE, 0, [(0, 1, DEVICE), (2, 1, VICTIM)], 0),
        (Kind.CRASH, 0, [(0, -9, BUG), (2, 1, VICTIM)], 0),
        (Kind.SCRIPT, 3, [(3, 1, BUG), (1, 1, (*BUG[:2], "KeyError: 1")), (2, 1, VICTIM)], None),
        (Kind.SCRIPT, 0, [(0, 1, BUG), (2, 1, VICTIM), (3, 1, VICTIM)], None),
        (Kind.HANG, None, [(0, -9, ()), (1, -9, ()), (2, 1, VICTIM)], None),
        (Kind.CRASH, 2, [(0, 1, VICTIM), (1, 1, VICTIM)], None),
    ],
)
def test_the_keepers_account_decides_in_any_order_of_exits(kind, first, exits, node):
    assert {accused(Failure(kind, rank=first), *order) for order in itertools.permutations(exits)} == {node}


def test_before_the_join_only_the_first_exit_can_blame_a_node():
    assert accused(None, (2, 1, DEVICE), (0, 1, VICTIM)) == 1
    assert accused(None, (2, 1, BUG), (1, 1, BUG), (3, 1, VICTIM)) is None


CHANGES = {
    # A final code wins on one node too.
    r"(launch|one node), 1 before 2, .*": (1, 2),
    # A CUDA error counts against its host, even on rank 0, and never as a bug in the script.
    r"two nodes, device of rank 0, .*": (3, 76),
    r".*, device of rank 0, same step, .*": (11, 1),
    # Progress resets the count, however short the run was.
    r".*, later step, 10": (MOST_STARTS, None),
    # A long run does not reset it. Before the join, a kill or a request to restart is no sign of a bug.
    r".*, (bug.*|device.*), setup, 90": (3, 1),
    r".*, code 75, (setup|same step), .*": (11, 75),
    r".*, segfault, (setup|same step), 90": (11, 139),
    r".*, all killed, (setup|same step), .*": (11, 137),
}
"""The intended differences from the recorded decisions: the number of starts, and the code of node 0."""


def test_the_decisions_are_those_of_the_last_release_except_for_the_intended_changes():
    recorded = json.loads(Path(__file__).with_name("decisions-c038b4f.json").read_text())
    used = set()
    for case in CASES:
        size = 2 if case.command == "two nodes" else 1
        group = Group(size, 2 // size, **({} if case.command == "launch" else RUN))
        for start in range(MOST_STARTS):
            step = {"setup": None, "same step": 5, "later step": 5 + start}[case.reaches]
            group.run(EXITS[case.exits], case.ran_s, step, repeats=start * (case.reaches == "same step"))
            if set(group.codes()) != {None}:
                break
        if [start + 1, group.codes()] != recorded[str(case)]:
            used.add(change := next((one for one in CHANGES if re.fullmatch(one, str(case))), None))
            assert (start + 1, group.codes()[0]) == CHANGES.get(change), case
    assert used == set(CHANGES)


@pytest.mark.parametrize(
    ("culprits", "ran_s", "codes"),
    [
        ([1, 1], 10, [None, None]),
        ([1, 1, 1], 10, [None, 76]),
        ([0, 0, 0], 300, [76, None]),
        ([1, 1, 1], FORGIVEN_AFTER_S, [None, None]),
        ([1, 1, 0, 1, 1, None, 1], 10, [None, None]),
    ],
)
def test_only_a_node_that_keeps_causing_failures_exits_alone(culprits, ran_s, codes):
    group = Group(2, **RUN)
    for step, node in enumerate(culprits, 1):
        group.run(
            EXITS["all killed"] if node is None else [(node, -9, ()), (1 - node, 1, VICTIM)], ran_s, step
        )
    assert group.codes() == codes


def test_a_crash_loop_whose_step_varies_still_ends():
    """A process that runs out of memory after ten minutes dies at about the same step each time."""
    group = Group(max_restarts=3)
    for step in (100, 97, 98, 99):
        assert group.codes() == [None]
        group.run(KILLED, 600, step)
    assert (group.codes(), "--max-restarts" in group.first.exit.why) == ([137], True)


def test_the_steps_of_a_second_training_are_progress_although_they_begin_at_zero():
    group = Group(max_restarts=1)
    for position in ((0, 1000), (1, 5), (1, 6)):
        assert group.run(KILLED, step=0, position=position).codes() == [None]


def test_a_heal_to_a_later_step_is_no_progress():
    group = Group(max_restarts=1).run(KILLED, step=5, trained=False).run(KILLED, step=9, trained=False)
    assert group.codes() == [137]


@pytest.mark.parametrize("size", [1, 2])
def test_max_restarts_of_zero_means_never_and_minus_one_means_unlimited(size):
    assert Group(size, 2 // size, **RUN, max_restarts=0).run(EXITS["bug"]).codes() == [1] * size
    group = Group(size, 2 // size, **RUN, max_restarts=-1)
    for repeats in range(50):
        assert group.run(EXITS["bug"], step=5, repeats=repeats).codes() == [None] * size


def test_a_script_that_never_joins_gets_fewer_restarts_unless_a_signal_killed_it():
    group = Group().run([(0, 1, ())]).run(KILLED).run([(0, 1, ())])
    assert "failed 3 times before it joined the job" in group.first.exit.why


def test_an_excluded_group_is_not_restarted_even_if_another_rank_exits_first():
    group = Group(nproc=2, max_restarts=-1).run([(0, 1, ()), (1, 76, ())])
    assert (group.codes(), "bad gradients" in group.first.exit.why) == ([76], True)


def test_a_rank_that_fails_repeatedly_is_dropped():
    """The rank's GPU may be broken, and the remaining ranks can hold the whole model."""
    group, left = Group(nproc=3, min_nproc=2), []
    for _ in range(4):
        left.append([*group.first.kept_ranks])
        group.run([(1, 1, ()), *((rank, -15, ()) for rank in group.first.ranks if rank != 1)], step=5)
    assert left == [[0, 1, 2], [0, 1, 2], [0, 2], [0, 2]]


def test_a_message_says_what_happened_and_what_follows():
    assert Group().run(KILLED, 2.0).said == ["SIGKILL after 2.0 s; restart 1 of 10 in 1.0 s"]


@pytest.mark.parametrize(
    ("start", "delays"),
    [
        ({}, [1, 2, 4]),
        ({"step": 5, "has_peers": True}, [0, 2, 4]),
        ({"step": 5, "has_peers": True, "ran_s": 60}, [0, 0, 0]),
        ({"step": 5, "trained": False}, [0, 2, 4]),
        ({"step": 5}, [0, 0, 0]),
    ],
)
def test_only_a_crash_loop_has_to_wait_for_its_restart(start, delays):
    """Each join pauses the peers. Without peers, the whole job would stand still during the delay."""
    group = Group(**RUN)
    assert [float(group.run(KILLED, **start).said[-1].split()[-2]) for _ in delays] == delays


def test_delays_double_up_to_the_limit():
    spec = LaunchSpec(argv=("true",), num_groups=1, max_restart_delay_s=8.0)
    assert [restart_delay(spec, n, 0.5) for n in range(1, 7)] == [1, 2, 4, 8, 8, 8]


@given(st.integers(1, 10**6), st.floats(0, 1, exclude_max=True))
@pytest.mark.slow
def test_the_delay_with_jitter_is_bounded(restarts, uniform):
    spec = LaunchSpec(argv=("true",), num_groups=1, max_restart_delay_s=8.0)
    assert 0.75 <= restart_delay(spec, restarts, uniform) <= 8.0 * 1.25


@pytest.mark.parametrize(("node", "host", "code"), [(1, "gone", 2), (1, "id-1", None), (0, "gone", None)])
def test_a_failure_has_followed_the_data_only_if_its_own_node_has_another_host(node, host, code):
    """The spare may have failed its health check, so that the suspect host has returned."""
    group = Group(2, **RUN)
    for one in group.nodes:
        one.history = RestartHistory(furthest=(0, 5), replacements=(Replacement(node, host, "-11"),))
    assert group.run(EXITS["segfault"], step=5).codes() == [code] * 2


@pytest.mark.parametrize(("was_spare", "code"), [(True, None), (False, 1)])
def test_a_spare_replica_may_wait_for_as_long_as_its_peers_train(was_spare, code):
    group = Group(max_restarts=1)
    for _ in range(2):
        group.run(
            [(0, 1, ("ftkit.errors.QuorumTimeout: none",))], 3600, 0, trained=False, was_spare=was_spare
        )
    assert group.codes() == [code]


@pytest.mark.parametrize("policy", [{}, RUN])
@pytest.mark.parametrize("size", [1, 2])
@pytest.mark.parametrize(("first", "second", "code"), [(8, None, 2), (8, 20, 0), (None, None, 0)])
def test_a_restart_that_declines_to_resume_the_training_is_no_success(policy, size, first, second, code):
    group = Group(size, 2 // size, **policy).run(EXITS["all killed"], step=first)
    assert group.run(EXITS["success"], step=second).codes() == [code] * size


OLDER = "  what():  [PG ID 0 Rank 1] Process group watchdog thread terminated with exception: "
NEWER = "[rank1]:[E102 10:00:00.0 ProcessGroupNCCL.cpp:1] [TC][rank=1] Aborting process on rank 1 due to "
ASSERTED = "Indexing.cu:1: select: block: [3,0,0], thread: [64,0,0] Assertion `index < size` failed."


def aborts(error, nodes, start=OLDER, before=""):
    """Return the decisions about four starts in which the ranks of these nodes die of SIGABRT."""
    output = LastTraceback()
    output.read(before)
    if error:
        output.read(start + error)
    view = trained_to(5, failure=Failure(Kind.CRASH, rank=nodes[0]))
    outcome = StartOutcome(status=-6, failed=True, view=view, has_spare=True)
    for node in nodes:
        outcome = outcome.merge(StartOutcome(symptoms=symptom_of("", node, -6, output.lines)))
    spec = LaunchSpec(argv=("true",), num_groups=1, nodes=2, **RUN)
    hosts = [NodeHost("a", "a", True), NodeHost("b", "b", True)]
    history = RestartHistory()
    for _ in range(4):
        decision = Review(spec, history, outcome, find_blame(outcome, 1), hosts).decide(0.5, is_stopped=False)
        history = decision.history
        yield decision


TIMEOUT = "[Rank 1] Watchdog caught collective operation timeout: WorkNCCL(SeqNum=9)"


@pytest.mark.parametrize(("error", "nodes"), [("", [0, 1]), (TIMEOUT, [0, 1]), (TIMEOUT, [1])])
def test_after_aborts_of_nccl_the_hosts_change_places_with_the_spare_in_turn(error, nodes):
    """The first rank that times out has only waited for the broken one, so its host is not retired."""
    decisions = [*aborts(error, nodes)]
    assert [one.steps_aside for one in decisions] == [None, None, 0, 1]
    assert {one.retired for one in decisions} == {None}


@pytest.mark.parametrize(
    "reason",
    [
        "timeout - timeout watchdog detected operation timeout",
        "timeout - collective operation timed out",
        "error - nccl hit async error: remote process exited or there was a network error",
    ],
)
def test_the_newer_watchdog_does_not_retire_the_host_that_has_waited(reason):
    """From torch 2.15 on, the script's own group aborts with other words."""
    decisions = [*aborts(reason, [1], NEWER)]
    assert [one.steps_aside for one in decisions] == [None, None, 0, 1]
    assert {one.retired for one in decisions} == {None}


def test_the_newer_watchdog_tells_a_broken_device_from_a_bug():
    reason = "error - timeout watchdog detected operation error"
    assert [*aborts(reason, [1], NEWER)][2].retired == 1
    assert [one.code for one in aborts(reason, [0, 1], NEWER, ASSERTED)] == [None, None, None, 2]


@pytest.mark.parametrize("place", [None, 0, 2, 3])
def test_an_error_of_cublas_is_the_scripts_if_a_kernel_has_printed_an_assertion(place):
    """A scheduler would otherwise restart a script with an index out of range for ever."""
    lines = [
        "Traceback (most recent call last):",
        '  File "train.py", line 9, in <module>',
        "RuntimeError: CUDA error: CUBLAS_STATUS_NOT_INITIALIZED when calling `cublasCreate(handle)`",
    ]
    if place is not None:
        lines.insert(place, ASSERTED)
    output = LastTraceback()
    for line in lines:
        output.read(line)
    (symptom,) = symptom_of("", 0, 1, output.lines).values()
    assert symptom.failure.kind is (Kind.HARDWARE if place is None else Kind.SCRIPT)
    assert "CUBLAS" in symptom.error


def test_the_watchdogs_message_tells_a_broken_device_from_a_bug():
    assert [*aborts("CUDA error: uncorrectable ECC error encountered", [1])][2].retired == 1
    decisions = aborts("CUDA error: device-side assert triggered", [0, 1])
    assert [(one.code, one.steps_aside) for one in decisions] == [(None, None)] * 3 + [(2, None)]


@pytest.mark.parametrize(("failure", "node"), [(Failure(Kind.HANG, "c", 2), 2), (Failure(Kind.HANG), 0)])
def test_after_repeated_hangs_the_spare_first_replaces_the_host_that_was_named(failure, node):
    outcome = StartOutcome(
        status=-9, cause="SIGKILL", failed=True, view=trained_to(5, failure=failure), has_spare=True
    )
    spec = LaunchSpec(argv=("true",), num_groups=1, nodes=3, **RUN)
    hosts, history = [NodeHost(name, name, True) for name in "abc"], RestartHistory()
    for _ in range(3):
        decision = Review(spec, history, outcome, find_blame(outcome, 1), hosts).decide(0.5, is_stopped=False)
        history = decision.history
    assert (decision.steps_aside, decision.retired) == (node, None)
    assert ("rank 2 on c has stopped" in decision.why) == bool(failure.host)
