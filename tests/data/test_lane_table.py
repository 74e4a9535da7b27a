"""The decisions about lanes hold for any lengths, members and faults."""

from collections import Counter

import msgspec
from hypothesis import given, settings
from hypothesis import strategies as st

from ftkit.data.lanes.table import LaneOffer, LaneReport, LaneTable, Point


def owners_of(replicas, ranks=1):
    return [(str(replica), rank) for replica in replicas for rank in range(ranks)]


def draw(table, owners, lengths, width=1, late=(), planned=0):
    """Deal one batch as the ranks do, and return each owner's (lane, batch). `late` replicas seek once."""
    while True:
        table.assign(owners)
        reports, places = [], {}
        for slot, owner in enumerate(owners):
            cursors = table.owned_by(owner)
            if not cursors or owner[0] in late:
                reports.append(LaneReport(slot, width=width, seeks=bool(cursors)))
                continue
            cursor = cursors[key := table.due([*cursors])]
            length, places[key] = lengths[cursor.number % len(lengths)], (cursor.number, cursor.position)
            offer = LaneOffer(key, table.following(cursor) >= length)
            reports.append(LaneReport(slot, width=width, offer=offer, is_void=cursor.position >= length))
        late = ()
        reports = [msgspec.structs.replace(report, num_planned=planned) for report in reports]
        if (offers := table.accept(reports)) is not None:
            return [(table.take(offer), places[offer.key]) for offer in offers]


def train(table, owners, lengths, steps, width=1, planned=0):
    found = []
    for _ in range(steps):
        found += draw(table, owners, lengths, width, planned=planned)
        table.settle({replica for replica, _ in owners})
    return found


SOME = st.sets(st.sampled_from("abcde"))
STEPS = st.lists(st.tuples(SOME.filter(bool), SOME, SOME, st.integers(1, 3), st.integers(1, 3)), max_size=15)


@settings(deadline=None, max_examples=60)
@given(st.lists(st.integers(0, 60), min_size=1, max_size=14), st.booleans(), st.integers(1, 2), STEPS)
def test_each_batch_is_trained_once_through_deaths_joins_and_resumes(lengths, interleaves, ranks, steps):
    """In each step, some members die and some seek. The table passes through its stored form."""
    table, trained = LaneTable(len(lengths), 1, 1, interleaves), []
    for members, dead, late, accumulate, width in steps:
        running, owners = table.copy(), owners_of(sorted(members), ranks)
        drawn = [one for _ in range(accumulate) for one in draw(running, owners, lengths, width, late)]
        if members - dead:
            running.settle(members - dead)
            trained += [place for (replica, _), place in drawn if replica not in dead]
            table = msgspec.json.decode(msgspec.json.encode(running), type=LaneTable)
    while not table.has_ended:
        drawn = train(table, owners_of("abz"), lengths, 1)
        assert drawn or table.has_ended
        trained += [place for _, place in drawn]
    assert sorted(trained) == [(lane, at) for lane, length in enumerate(lengths) for at in range(length)]


@settings(deadline=None, max_examples=25)
@given(st.integers(1, 9), st.lists(SOME.filter(bool), min_size=1, max_size=6))
def test_every_rank_and_every_endless_lane_gets_its_turn_after_any_change(num_lanes, memberships):
    table = LaneTable(num_lanes, 1, 1, interleaves=True)
    for members in memberships:
        owners = owners_of(sorted(members))
        drawn = train(table, owners, [10**9], 9)
        assert Counter(owner for owner, _ in drawn) == dict.fromkeys(owners, 9)
        assert {lane for _, (lane, _) in drawn} == {*range(num_lanes)}


@settings(deadline=None, max_examples=15)
@given(st.lists(st.integers(1, 150), min_size=4, max_size=20), st.booleans(), st.integers(1, 3))
def test_moves_without_faults_replay_at_most_a_twentieth(lengths, interleaves, width):
    table, last, replayed = LaneTable(len(lengths), 1, 1, interleaves), {}, 0
    while not table.has_ended:
        for owner, (lane, at) in train(table, owners_of("abcd"), lengths, 1, width):
            replayed += at * (last.get(lane) != owner)
            last[lane] = owner
    assert replayed <= sum(lengths) / 20


@settings(deadline=None, max_examples=25)
@given(st.booleans(), st.lists(SOME.filter(bool), min_size=1, max_size=4))
def test_endless_lanes_of_absent_ranks_get_their_turn_without_interleaving(repeats, memberships):
    table = LaneTable(5, 1, 1, repeats=repeats)
    for members in memberships:
        drawn = train(table, owners_of(sorted(members)), [10**9], 9, planned=5)
        assert {lane for _, (lane, _) in drawn} == {*range(5)}
        assert not table.num_waiting()


def test_the_table_does_not_begin_to_interleave_beside_an_older_release():
    table = LaneTable(5, 1, 1)
    table.assign(owners_of("ab"))
    table.accept([LaneReport(0, num_planned=5), LaneReport(1)])
    assert (table.interleaves, table.num_waiting()) == (False, 3)


def test_an_idle_rank_takes_a_lane_that_is_cheap_to_move():
    table = LaneTable(8, 1, 1)
    drawn = train(table, owners_of("ab"), [400, 50, 50, 50, 50, 50, 50, 50], 400)
    assert table.has_ended
    assert {lane for (replica, _), (lane, _) in drawn if replica == "a"} == {0}


def test_the_table_of_a_thousand_ranks_stays_small_while_replicas_are_replaced():
    table = LaneTable(10**6, 1, 1, width=2)
    for first in range(0, 200, 20):
        table.assign(owners_of(range(first, first + 125), 8))
        assert len(table.cursors) == 3000
    assert len(msgspec.json.encode(table)) < 200_000
    offer = LaneOffer(10**6, False, mark=(10**9, 2**32 - 1))
    assert len(msgspec.msgpack.encode(LaneReport(999, 2**32 - 1, 8, offer=offer))) < 35


def test_only_a_running_job_goes_on_without_a_rank_that_seeks():
    table, offer = LaneTable(2, 1, 1), LaneOffer(1, False, Point())
    assert table.accept([LaneReport(0, offer=offer), LaneReport(1, seeks=True)]) == [offer]
    assert table.accept([LaneReport(0, offer=offer, is_running=False), LaneReport(1, seeks=True)]) is None


def test_tensor_parallel_ranks_report_again_until_they_offer_the_same_batch():
    table, first = LaneTable(2, 1, 1), LaneReport(0, offer=LaneOffer(1, False))
    assert table.accept([first, LaneReport(0, offer=LaneOffer(2, False))]) is None
    assert table.accept([first, LaneReport(0, seeks=True)]) is None
    assert table.accept([first, first]) == [first.offer]


def test_repeated_lanes_end_only_if_all_are_empty():
    for lengths in ([0, 0, 0], [0, 0, 2]):
        table = LaneTable(3, 1, 1, repeats=True)
        drawn = train(table, owners_of("ab"), lengths, 20)
        assert (table.has_ended, len(drawn) > 35) == (not any(lengths), any(lengths))
