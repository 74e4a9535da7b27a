"""Which node is blamed for a group's failure, and whether the nodes restart their ranks in place."""

import functools
import itertools

import pytest

from ftkit.launcher.blame import NOBODY, Evidence, evidence_of
from ftkit.launcher.links import Hello
from ftkit.launcher.outcome import Outcome
from ftkit.launcher.restarts import FORGIVEN_AFTER_S, Exit, Restart, Restarts
from ftkit.launcher.spec import LaunchSpec

BUG = ("Traceback", '  File "train.py", line 9, in step', "KeyError: 'loss'")
DEVICE = ("Traceback", '  File "linear.py", line 1, in forward', "RuntimeError: CUDA error")
VICTIM = ("Traceback", '  File "c10d.py", line 5, in all_gather', "RuntimeError: Connection closed by peer")


def evidence(first, *failures):
    return functools.reduce(Evidence.merge, (evidence_of(*one) for one in failures), Evidence(first=first))


@pytest.mark.parametrize(
    ("first", "failures", "node"),
    [
        (3, [(3, -11, ()), (0, 1, VICTIM), (2, 1, VICTIM)], 1),
        (3, [(3, 1, DEVICE), (2, 1, DEVICE), (0, 1, VICTIM), (1, 1, VICTIM)], 1),
        (0, [(0, -9, BUG), (2, 1, VICTIM)], 0),
        (3, [(3, 1, BUG), (1, 1, (*BUG[:2], "KeyError: 1")), (2, 1, VICTIM)], None),
        (0, [(0, 1, BUG), (2, 1, VICTIM), (3, 1, VICTIM)], None),
        (NOBODY, [(0, -9, ()), (1, -9, ()), (2, 1, VICTIM)], None),
        (2, [(0, 1, VICTIM), (1, 1, VICTIM)], None),
    ],
    ids=["crash", "device", "crash of rank 0", "bug", "bug of rank 0", "hang", "lost"],
)
def test_the_keepers_account_decides_in_any_order_of_exits(first, failures, node):
    assert {evidence(first, *order).culprit(2) for order in itertools.permutations(failures)} == {node}


def test_before_the_join_only_the_first_exit_can_blame_a_node():
    assert evidence(None, (2, 1, DEVICE), (0, 1, VICTIM)).culprit(2) == 1
    assert evidence(None, (2, 1, BUG), (1, 1, BUG), (3, 1, VICTIM)).culprit(2) is None


def play(failures, *, most=10, ran_s=10.0, joined=True, **more):
    """Return the last decisions of two nodes, after failures that are given by their culprits."""
    nodes = [Restarts(LaunchSpec(argv=("x",), num_groups=1, max_restarts=most)) for _ in range(2)]
    for culprit in failures:
        found = evidence(None, *((rank, -9, ()) for rank in ((0, 1) if culprit is None else (culprit,))))
        restarts = max(node.next_count(ran_s) for node in nodes)
        outcome = Outcome(code=137, cause="why", joined=joined, restarts=restarts, evidence=found, **more)
        decisions = [node.decide(outcome, Hello(n, 2, 1), ran_s) for n, node in enumerate(nodes)]
    return [decision.code if isinstance(decision, Exit) else Restart for decision in decisions]


@pytest.mark.parametrize(
    ("failures", "options", "expected"),
    [
        ([1, 1], {}, [Restart, Restart]),
        ([1, 1, 1], {}, [Restart, 76]),
        ([0, 0, 0], {"joined": False}, [76, Restart]),
        ([1, 1, 1], {"ran_s": 300.0}, [Restart, 76]),
        ([1, 1, 1], {"ran_s": FORGIVEN_AFTER_S}, [Restart, Restart]),
        ([1, 1, 0, 1, 1, None, 1], {}, [Restart, Restart]),
        ([1, 1, 1, 1], {}, [Restart, Restart]),
        ([None] * 3, {"joined": False}, [137, 137]),
        ([None] * 2, {"most": 2}, [Restart, Restart]),
        ([None] * 3, {"most": 2}, [137, 137]),
        ([None] * 3, {"most": 2, "ran_s": 60.0}, [Restart, Restart]),
        ([1], {"most": 0}, [137, 137]),
        ([None], {"repeats": 3}, [2, 2]),
        ([None] * 20, {"repeats": 3, "most": -1}, [Restart, Restart]),
    ],
)
def test_only_a_node_that_keeps_causing_failures_exits_alone(failures, options, expected):
    assert play(failures, **options) == expected


@pytest.mark.parametrize("trained", [False, True])
def test_only_starts_that_get_nowhere_are_slowed_down(trained):
    """The whole job stands still during the delay, which would grow to a minute in a burst of preemptions."""
    restarts = Restarts(LaunchSpec(argv=("x",), num_groups=1))
    outcome = Outcome(code=137, joined=True, restarts=8).merge(Outcome(trained=trained))
    assert (restarts.decide(outcome, Hello(0, 2, 1), 10.0).delay_s == 0) is trained
