"""The decisions of `ftkit run`, with the nodes of a group connected by queues instead of sockets."""

import signal
from collections import deque

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftkit.launcher.group import RANKS_GRACE_S, Action, Phase
from ftkit.launcher.links import Hello, Lost, Report, Start
from ftkit.launcher.node import LAST_REPORT_S, NodeMachine
from ftkit.launcher.outcome import Outcome, combine


class Group:
    """Nodes of two ranks each. A message stays in its connection until `deliver` is called."""

    def __init__(self, size):
        self.nodes = [NodeMachine("a", Hello(n, size, 2), port=n, give_up_at=1000) for n in range(size)]
        self.wires = {pair: deque() for n in range(1, size) for pair in ((0, n), (n, 0))}
        self.acts = [[] for _ in range(size)]
        self.now = 0.0
        for node in self.nodes[1:]:
            self.wires[node.me.node, 0].append(node.me)
        self.settle()

    def apply(self, node, effects):
        for effect in effects:
            if isinstance(effect, Action):
                self.acts[node].append(effect)
            elif isinstance(effect, Start | Report):
                for wire in (wire for (sender, _), wire in self.wires.items() if sender == node):
                    wire.append(effect)

    def exit(self, rank, code):
        self.apply(rank // 2, self.nodes[rank // 2].rank_exited(rank, code, self.now))

    def deliver(self, sender, receiver):
        if wire := self.wires[sender, receiver]:
            self.apply(receiver, self.nodes[receiver].receive(sender, wire.popleft(), self.now))
        self.apply(receiver, self.nodes[receiver].tick(self.now))

    def settle(self):
        for _ in range(30):
            for pair in self.wires:
                self.deliver(*pair)

    def codes(self):
        return [node.outcome.verdict()[0] if node.phase is Phase.OVER else None for node in self.nodes]


@pytest.mark.parametrize(
    ("outcome", "code"),
    [
        (Outcome(), 0),
        (Outcome(asked=True), 75),
        (Outcome(asked=True, finished=True), 0),
        (Outcome(asked=True, code=143), 75),
        (Outcome(asked=True, code=1), 1),
        (Outcome(code=143), 143),
        (Outcome(code=3).merge(Outcome(code=1)), 3),
        (Outcome(code=1).merge(Outcome(code=2)), 2),
    ],
)
def test_the_exit_code_says_whether_to_restart(outcome, code):
    assert outcome.verdict()[0] == code


def test_a_failure_stops_and_then_kills_the_ranks_of_all_nodes():
    group = Group(3)
    assert [node.port for node in group.nodes] == [0, 0, 0]
    group.exit(5, 3)
    group.settle()
    group.now = RANKS_GRACE_S
    group.settle()
    assert group.acts == [[Action.SPAWN, Action.TERMINATE, Action.KILL]] * 3
    for rank in range(5):
        group.exit(rank, -signal.SIGKILL)
    group.settle()
    assert group.codes() == [3, 3, 3]


def test_a_group_that_leaves_gets_one_sigterm_and_no_deadline():
    """A rank may need minutes for its step and a checkpoint, and a second SIGTERM would end it."""
    group = Group(2)
    for node in (1, 0, 1):
        group.apply(node, group.nodes[node].stop(group.now))
        group.settle()
    group.exit(3, 75)
    group.now = 1e6
    group.settle()
    assert group.acts == [[Action.SPAWN, Action.TERMINATE]] * 2


def test_a_node_that_has_finished_waits_for_the_result_of_the_others():
    """Kubernetes would never restart a pod that has succeeded, so its group could not form again."""
    group = Group(2)
    for rank in (1, 2, 3):
        group.exit(rank, 0)
    group.now = 1e6
    group.settle()
    assert (group.codes(), group.acts) == ([None, None], [[Action.SPAWN]] * 2)
    group.exit(0, 1)
    group.settle()
    assert group.codes() == [1, 1]


def test_the_report_of_a_node_that_has_finished_stops_no_rank():
    """Rank 0 may still be saving the result."""
    group = Group(3)
    group.nodes[1].note(Outcome(restarts=1))
    for rank in (2, 3):
        group.exit(rank, 0)
    group.settle()
    assert group.acts == [[Action.SPAWN]] * 3


def test_a_suspended_node_does_not_keep_a_failed_group_from_exiting():
    group = Group(2)
    group.exit(0, 1)
    group.exit(1, 1)
    for now in (RANKS_GRACE_S, LAST_REPORT_S):
        assert group.codes()[0] is None
        group.nodes[0].tick(now)
    assert group.codes()[0] == 1


def test_a_node_may_be_replaced_before_the_start_but_the_wait_is_limited():
    first = NodeMachine("a", Hello(0, 3, 1), port=1, give_up_at=10)
    for node, message in ((1, Hello(1, 3, 1)), (1, Lost("closed")), (2, Hello(2, 3, 1))):
        assert first.receive(node, message, 0) + first.tick(0) == []
    assert first.missing() == [1]
    assert first.tick(10) == [Report(first.outcome, is_last=True)]
    assert first.outcome.verdict()[0] == 1


@given(st.data(), st.lists(st.sampled_from([0, 0, 1, 2, 75, -9, -15]), min_size=6, max_size=6))
def test_all_nodes_exit_with_the_same_code_in_any_order_of_events(data, codes):
    group = Group(3)
    stops = data.draw(st.lists(st.integers(0, 2), max_size=2))
    events = [("exit", rank) for rank in range(6)] + [("deliver", pair) for pair in [*group.wires] * 3]
    for node in stops:
        group.apply(node, group.nodes[node].stop(0))
    for kind, which in data.draw(st.permutations(events)):
        group.exit(which, codes[which]) if kind == "exit" else group.deliver(*which)
    group.settle()
    (code,) = set(group.codes())
    assert code is not None
    assert (code == 2) == (2 in codes)
    assert (code == 0) == (not stops and not any(codes))
    assert all(acts.count(Action.TERMINATE) <= 1 for acts in group.acts)


@pytest.mark.parametrize(
    ("codes", "expected"), [((0, 0), 0), ((0, 2), 2), ((2, 137, 0), 137), ((2, 1, 75), 75), ((0, 75), 75)]
)
def test_a_node_with_several_groups_is_restarted_if_any_of_them_needs_that(codes, expected):
    """Otherwise one broken GPU would take the node's other replicas out of the job."""
    verdicts = {f"g{i}": (code, "why") for i, code in enumerate(codes)}
    assert combine(verdicts)[0] == expected


@pytest.mark.parametrize(
    ("code", "is_short"), [(-signal.SIGKILL, True), (-signal.SIGABRT, False), (1, False)]
)
def test_the_other_ranks_get_time_to_exit_unless_the_cause_is_clear(code, is_short):
    """A rank that raises or aborts may be the victim of one that is still exiting with a final code."""
    group = Group(2)
    for node in group.nodes:
        node.short_grace_s = 0.2
    group.exit(3, code)
    group.settle()
    group.now = 0.3
    group.settle()
    assert [Action.KILL in acts for acts in group.acts] == [is_short] * 2
