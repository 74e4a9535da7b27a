"""How a node starts and ends its ranks, alone and together with the other nodes of its group."""

import signal

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ftkit.config.release import release
from ftkit.core.exits import Failure, Kind
from ftkit.keeper.status_pipe import Alone, Exiting, GroupWaits, Position, Trains
from ftkit.launcher.group_start import LAST_REPORT_S, RANKS_GRACE_S
from ftkit.launcher.messages import Ended, NodeAction, NodeExit, NodeHello, NodeLost, Send
from ftkit.launcher.node import REFUSED_S, NodePhase
from ftkit.launcher.outcome import KeeperView, ScriptStage, StartOutcome
from ftkit.launcher.restarts import RestartHistory
from ftkit.launcher.status import StatusTracker
from ftkit.launcher.summary import combine
from tests.launcher.group import ONCE, RUN, Group, machine, trained_to
from tests.launcher.histories import BUG, VICTIM

SPAWN, TERMINATE, KILL = NodeAction.SPAWN, NodeAction.TERMINATE, NodeAction.KILL


def test_the_failure_of_a_rank_stops_the_others_and_restarts_the_group():
    """Each rank holds a shard of the model, so the other ranks cannot continue without it."""
    group = Group(nproc=3)
    assert group.acts == [[SPAWN]]
    assert group.exit(1, 5, 1.0) == [TERMINATE]
    assert group.exit(0, -15, 1.1) + group.at(2.0) == []
    assert group.at(6.0) == [KILL], "the grace of the other ranks is over"
    assert group.exit(2, -9, 6.1) + group.at(7.0) == []
    assert group.at(7.2) == [SPAWN]


def test_the_group_exits_with_the_code_of_the_rank_that_failed_first():
    """The other ranks die from the launcher's SIGTERM, and their code 143 would hide the cause."""
    assert Group(nproc=2, max_restarts=0).run([(1, 7, ()), (0, -15, ())]).codes() == [7]


def test_ranks_may_finish_one_after_the_other():
    group = Group(nproc=2)
    assert group.exit(0, 0, 1.0) + group.exit(1, 0, 9.0) == []
    assert group.codes() == [0]


def test_stop_allows_one_grace_period_and_then_kills():
    group = Group(grace_s=10.0)
    assert group.stop(5.0) == [TERMINATE]
    assert group.stop(14.0) == [], "asking again does not prolong it"
    assert group.at(15.0) == [KILL]
    group.exit(0, -9, 15.1)
    assert group.codes() == [137]


def test_a_second_stop_kills_at_once():
    group = Group()
    assert group.stop(5.0) + group.stop(5.1, at_once=True) == [TERMINATE, KILL]


@pytest.mark.parametrize(("policy", "code"), [({}, 4), (RUN, 75)])
def test_stop_cancels_a_pending_restart(policy, code):
    group = Group(**policy).run([(0, 4, ())])
    assert group.stop(1.5) + group.at(100.0) == []
    assert group.codes() == [code]


@pytest.mark.parametrize(("status", "code"), [(0, 0), (-9, 137), (1, 1), (-15, 0), (143, 0), (-1, 0)])
def test_nothing_is_restarted_while_stopping(status, code):
    """A group that is still importing has no SIGTERM handler yet, and has nothing to lose."""
    group = Group()
    group.stop(1.0)
    group.exit(0, status, 2.0)
    assert group.codes() == [code]


@given(
    st.lists(
        st.tuples(st.sampled_from("etsk"), st.integers(0, 2), st.sampled_from([0, 0, 1, 2, -9])), max_size=60
    )
)
@settings(deadline=None)
def test_whatever_happens_ranks_are_never_started_twice_and_the_end_is_final(script):
    """Two concurrent runs of a group would compete for one replica id."""
    group, alive, over = Group(nproc=3), {0, 1, 2}, False
    for what, rank, status in script:
        now = group.now + 0.7
        if what == "e" and rank in alive:
            alive.remove(rank)
            acts = group.exit(rank, status, now)
        else:
            acts = group.stop(now, at_once=what == "k") if what in "sk" else group.at(now)
        if SPAWN in acts:
            assert (alive, over) == (set(), False)
            alive = {0, 1, 2}
        over = over or group.first.phase is NodePhase.OVER
        assert (group.first.exit is not None) == over
        assert bool(alive) == (group.first.phase is NodePhase.RUNNING)


@pytest.mark.parametrize(
    ("outcome", "code"),
    [
        (StartOutcome(), 0),
        (StartOutcome(stopped="h"), 75),
        (StartOutcome(view=KeeperView(asked=True)), 75),
        (StartOutcome(stopped="h", view=KeeperView(finished=True)), 0),
        (StartOutcome(stopped="h", status=143), 75),
        (StartOutcome(stopped="h", status=1), 1),
        (StartOutcome(status=-15), 143),
        (StartOutcome(status=3).merge(StartOutcome(status=1)), 3),
        (StartOutcome(status=1).merge(StartOutcome(status=2)), 2),
    ],
)
def test_the_exit_code_says_whether_to_restart(outcome, code):
    assert outcome.verdict()[0] == code


def test_a_failure_stops_and_then_kills_the_ranks_of_all_nodes():
    group = Group(3, 2, **ONCE)
    assert [node.start.port for node in group.nodes] == [7, 7, 7]
    group.exit(5, 3)
    group.at(RANKS_GRACE_S)
    assert group.acts == [[SPAWN, TERMINATE, KILL]] * 3
    for rank in range(5):
        group.exit(rank, -signal.SIGKILL)
    assert group.codes() == [3, 3, 3]


def test_a_group_that_leaves_gets_one_sigterm_and_hours():
    """A rank may need minutes for its step and a checkpoint, and a second SIGTERM would end it."""
    group = Group(2, 2, **ONCE)
    group.hear(trained_to(5))
    for node in (1, 0, 1):
        group.stop(0.0, node)
    group.exit(3, 75)
    group.at(5 * 3600)
    assert group.acts == [[SPAWN, TERMINATE]] * 2
    assert group.at(6 * 3600) == [KILL]
    assert "--exit-timeout" in group.said[-1]


def test_a_node_that_has_finished_waits_for_the_result_of_the_others():
    """Kubernetes would never restart a pod that has succeeded, and rank 0 may still be saving the result."""
    group = Group(2, 2, **ONCE)
    for rank in (1, 2, 3):
        group.exit(rank, 0)
    group.at(5 * 3600)
    assert (group.codes(), group.acts) == ([None, None], [[SPAWN]] * 2)
    group.exit(0, 1)
    assert group.codes() == [1, 1]


def test_a_suspended_node_does_not_keep_a_failed_group_from_exiting():
    first = Group(2, **ONCE).first
    first.attempt.rank_exited(0, 1, (), 0.0)
    for now in (0, RANKS_GRACE_S, RANKS_GRACE_S + LAST_REPORT_S):
        assert first.exit is None
        first.tick(now)
    assert first.exit.code == 1


def test_a_node_may_be_replaced_before_the_start_but_the_wait_is_limited():
    first, *others = (machine(n, {"quorum_timeout": 10}, nodes=3, **ONCE) for n in range(3))
    first.tick(0)
    for node, message in ((1, others[0].hello), (1, NodeLost("closed")), (2, others[1].hello)):
        first.receive(node, message, 0)
        assert SPAWN not in first.tick(0)
    assert "waiting for node 1 of a" in first.tick(5)
    effects = first.tick(10)
    assert Send(first.exit) in effects
    assert (first.exit.code, "quorum_timeout" in first.exit.why) == (1, True)


@pytest.mark.parametrize(("told", "named"), [("", "(unknown)"), (" with ftkit 9.1", "9.1")])
def test_nodes_with_different_releases_exit_and_name_both(told, named):
    """Their ranks would crash at each start, because they share one keeper."""
    first, other = (machine(n, nodes=2, **RUN) for n in range(2))
    first.tick(0)
    first.receive(
        1, NodeHello(other.hello.flags.partition(" with")[0] + told, other.hello.host, RestartHistory()), 0
    )
    assert Send(first.exit) in first.tick(0)
    assert first.exit.code == 2
    assert f"node 1 has ftkit {named}, but node 0 has ftkit {release()}" in first.exit.why


def test_a_node_gives_up_only_if_node_0_keeps_refusing_it():
    """The first node of the previous run may still have the port."""
    other, refusal = machine(1, nodes=2, **ONCE), NodeLost("another job", is_refused=True)
    other.tick(0)
    for now, message in ((0, refusal), (1, NodeLost("closed")), (2, refusal), (1 + REFUSED_S, refusal)):
        other.receive(0, message, now)
        assert other.exit is None
    other.receive(0, refusal, 2 + REFUSED_S)
    assert (other.exit.code, other.exit.why.endswith("another job")) == (1, True)


@pytest.mark.parametrize("new", [0, 1])
def test_a_replacement_with_other_flags_exits_alone(new):
    nodes = [machine(n, nodes=2, nproc=1 + n, **RUN) for n in range(2)]
    nodes[1 - new].history = RestartHistory(starts=1)
    nodes[0].tick(0)
    nodes[0].receive(1, nodes[1].hello, 0)
    told = [
        one.node for one in nodes[0].tick(0) if isinstance(one, Send) and isinstance(one.message, NodeExit)
    ]
    assert (told, nodes[0].exit is None) == (([1], True) if new else ([], False))


@given(st.data(), st.lists(st.sampled_from([0, 0, 1, 2, 75, -9, -15]), min_size=6, max_size=6))
@settings(deadline=None)
def test_all_nodes_exit_with_the_same_code_in_any_order_of_events(data, codes):
    group = Group(3, 2, **ONCE)
    stops = data.draw(st.lists(st.integers(0, 2), max_size=2))
    events = [("exit", rank) for rank in range(6)] + [("deliver", pair) for pair in [*group.wires] * 3]
    for node in stops:
        group.nodes[node].stop(0)
    for kind, which in data.draw(st.permutations(events)):
        if kind == "exit":
            group.nodes[which // 2].attempt.rank_exited(which, codes[which], (), 0)
        else:
            group.deliver(*which)
    group.at(1)
    (code,) = set(group.codes())
    assert code is not None
    assert (code == 2) == (2 in codes)
    assert (code == 0) == (not stops and not any(codes))
    assert all(acts.count(TERMINATE) <= 1 for acts in group.acts)


@pytest.mark.parametrize(
    ("codes", "expected"), [((0, 0), 0), ((0, 2), 2), ((2, 137, 0), 137), ((2, 1, 75), 75), ((0, 75), 75)]
)
def test_a_node_with_several_groups_is_restarted_if_any_of_them_needs_that(codes, expected):
    """Otherwise one broken GPU would take the node's other replicas out of the job."""
    verdicts = {f"g{i}": (code, "why") for i, code in enumerate(codes)}
    assert combine(verdicts)[0] == expected


@pytest.mark.parametrize(
    ("status", "is_short"), [(-signal.SIGKILL, True), (-signal.SIGABRT, False), (1, False)]
)
def test_the_other_ranks_get_time_to_exit_unless_the_cause_is_clear(status, is_short):
    """A rank that raises or aborts may be the victim of one that is still exiting with a final code."""
    group = Group(2, 2, **RUN)
    group.exit(3, status)
    group.at(0.3)
    assert [KILL in acts for acts in group.acts] == [is_short] * 2


@pytest.mark.parametrize("policy", [{}, RUN, ONCE])
@pytest.mark.parametrize(
    ("view", "limit_s", "setting"),
    [
        (KeeperView(), 1000, "--setup-timeout"),
        (trained_to(5, stage=ScriptStage.AFTER), 2000, "--exit-timeout"),
        (trained_to(5, stage=ScriptStage.AFTER, failure=Failure(Kind.SCRIPT)), 300, "progress_timeout"),
        (trained_to(5, stage=ScriptStage.AFTER, failure=Failure(Kind.HANG)), 60, "timeout"),
    ],
)
def test_each_stage_outside_the_job_has_a_limit_that_names_its_setting(policy, view, limit_s, setting):
    group = Group(settings={"progress_timeout": 300}, setup_timeout_s=1000, exit_timeout_s=2000, **policy)
    group.hear(view)
    assert (group.at(limit_s - 1), group.at(limit_s)) == ([], [TERMINATE])
    assert f"within {limit_s} s ({setting})" in group.said[-1]
    group.exit(0, 0)
    assert group.codes() != [0], "a script that answers SIGTERM with 0 has still failed"


@pytest.mark.parametrize("message", [Trains("a", 5), Alone("a"), GroupWaits("a", "for a quorum")])
def test_no_limit_of_the_launcher_ends_a_long_training(message):
    group, status = Group(**ONCE), StatusTracker("job", ["a"], 0.0)
    status.receive(message, 0.0)
    group.hear(status.view("a"))
    assert group.at(30 * 86400) == []


def test_a_rank_that_has_raised_gets_time_for_its_exit_handlers_and_keeps_its_code():
    group = Group(nproc=2)
    group.first.attempt.rank_raised(1, 2, 0.0)
    assert group.at(59) == []
    group.exit(0, 1, traceback=VICTIM)
    group.exit(1, -15, traceback=BUG)
    assert group.codes() == [2]


@pytest.mark.parametrize("policy", [{}, RUN, ONCE])
def test_a_node_whose_rank_survives_sigkill_exits_with_76_and_proves_no_death(policy):
    group = Group(nproc=2, **policy)
    group.exit(0, 1)
    assert group.at(5) + group.at(64) == [KILL]
    assert not any(isinstance(effect, Ended) for effect in group.first.tick(65))
    assert (group.codes(), "60 s (timeout)" in group.first.exit.why) == ([76], True)


@pytest.mark.parametrize("policy", [{}, RUN, ONCE])
def test_a_suspended_rank_is_killed_after_progress_timeout(policy):
    group = Group(settings={"progress_timeout": 10}, **policy)
    for now, ranks in ((0, [0]), (9, []), (10, [0]), (19, [0]), (20, [0])):
        group.first.attempt.see_suspended(ranks, now)
        assert (KILL in group.at(now)) == (now == 20)


@pytest.mark.parametrize("seen_first", [2, 3])
def test_a_suspended_rank_is_blamed_whichever_killed_rank_the_keeper_notices_first(seen_first):
    """Its node kills both of its ranks, and the ranks of the other nodes then exit without a traceback."""
    group = Group(3, 2, settings={"progress_timeout": 10}, **RUN)
    for now in (0, 10):
        group.nodes[1].attempt.see_suspended([3], now)
        group.at(now)
    group.hear(trained_to(5, failure=Failure(Kind.CRASH, "host-1", seen_first)))
    for rank, status in ((2, -9), (3, -9), (4, 1), (5, 1), (1, 1), (0, 1)):
        group.exit(rank, status)
    verdicts = {(event.host, event.text) for event in group.events if event.kind == "verdict"}
    assert verdicts == {("host-1", "rank 3 was suspended")}


def test_a_late_message_of_the_last_keeper_does_not_end_the_next_start():
    status = StatusTracker("job", ["a"], 0.0)
    status.receive(Position("a", "old", 0, 5, None), 0.0)
    status.started("a", 1.0)
    status.receive(Exiting("a", 5, failure=Failure(Kind.CRASH), incarnation="old"), 1.0)
    assert status.view("a") == KeeperView()


def test_a_failure_during_a_stop_does_not_shorten_the_grace_of_the_rank_that_saves():
    group = Group(nproc=2, grace_s=60.0)
    group.stop(0.0)
    assert (group.exit(1, 1, 1.0), group.at(59.0), group.at(60.0)) == ([], [], [KILL])


def test_a_host_that_reports_a_broken_device_and_dies_takes_no_other_host_with_it():
    group = Group(2, 2, **RUN)
    group.exit(3, 76)
    group.first.receive(1, NodeLost("closed"), 0.0)
    for rank in (0, 1):
        group.first.attempt.rank_exited(rank, 1, VICTIM, 0.0)
    group.first.tick(0.0)
    assert group.first.phase is NodePhase.WAITING


@pytest.mark.parametrize(("why", "kinds"), [("", []), ("waiting for etcd", ["verdict"] * 2)])
def test_a_group_that_the_job_has_refused_logs_no_crash(why, kinds):
    """A duplicate's verdict would appear in the report of the healthy job."""
    status = StatusTracker("job", ["a"], 0.0)
    status.receive(GroupWaits("a", why), 0.0)
    group = Group(2, **ONCE)
    group.hear(status.view("a"))
    group.run([(0, 2, ()), (1, 2, ())])
    assert [event.kind for event in group.events] == kinds
