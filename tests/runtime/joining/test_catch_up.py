"""A joiner catches up during the others' steps, and affects nothing until it has healed."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from ftkit.runtime.joining.sweep import units_of
from tests.emulator.control import emulated
from tests.runtime.catching_up_trainer import DEPTH, LAYER_BYTES, losses_of_plain_torch


@pytest.fixture
def site(cluster, etcd_url):
    made = cluster(etcd_url, catch_up=True, lease_ttl=10)
    made.trainer = Path(__file__).parents[1] / "catching_up_trainer.py"
    return made


def start(site, name, layout="one", *args):
    if layout == "one":
        return [site.start(name, *args)]
    return site.start_ranks(name, *args, *["--sharded"] * (layout == "sharded"))


def train(site, groups, n=None):
    before = [len(group.commits(n=n)) for group in groups]
    site.wait(
        lambda: all(len(g.commits(n=n)) > done + 2 for g, done in zip(groups, before, strict=True)),
        "some steps",
        groups,
    )
    return groups


def stalled(site, *names, layout="one", args=()):
    """Start members, and then a joiner that stays in its catching up. Its name sorts first."""
    members = train(site, [rank for name in names for rank in start(site, name, layout, *args)], len(names))
    (site.folder / "stall").touch()
    return members, train(site, start(site, "a", layout, "--seed", 1, *args), len(names))


def ask(site, name, member):
    """Name a step in the near future at which all replicas do something."""
    for group in site.groups:
        if group.alive:
            group.signal(signal.SIGSTOP)
    (site.folder / name).write_text(str(member.commits()[-1]["step"] + 4))
    for group in site.groups:
        if group.alive:
            group.signal(signal.SIGCONT)


def check(site, members):
    """Check that the job has trained as one process does, and that its members have lost no step."""
    site.check_versions()
    assert not any(row["exempt"] for group in site.groups for row in group.commits())
    rows = members[0].commits()
    expected = losses_of_plain_torch(rows[-1]["step"] + 1)
    for row in (row for group in site.groups for row in group.commits()):
        assert row["step"] >= len(expected) or row["loss"] == pytest.approx(expected[row["step"]], rel=1e-9)
    assert all(row["ok"] or row["rehearsed"] for member in members for row in member.steps())


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["one", "sharded", pytest.param("copies", marks=pytest.mark.extended)])
def test_the_heal_after_catching_up_moves_almost_nothing(site, layout):
    members, joiners = stalled(site, "b", layout=layout)
    (site.folder / "stall").unlink()
    train(site, members + joiners, 2)
    check(site, members)
    for member, joiner in zip(members, joiners, strict=True):
        assert joiner.events("catching_up")[0]["bytes"] == 4 * DEPTH * LAYER_BYTES // (
            1 + (layout == "sharded")
        )
        assert [event["bytes"] < LAYER_BYTES for event in joiner.events("healed")] == [True]
        assert joiner.events("caught_up")[0]["is_equal"]
        behind = joiner.commits(n=1)
        assert {(row["adds"], row["writes"], row["rank"]) for row in behind} == {(False, False, 1)}
        assert {(row["quorum"], row["n"]) for row in member.commits() + joiner.commits()} == {(1, 1), (2, 2)}
        hashes = {row["step"]: row["hash"] for row in member.commits()}
        assert behind[0]["hash"] != hashes[behind[0]["step"]]
        assert behind[-1]["hash"] == hashes[behind[-1]["step"]]


@pytest.mark.slow
def test_the_heal_compares_every_byte_if_the_hashes_of_the_last_step_differ(site):
    (member,), (joiner,) = stalled(site, "b", args=["--swaps"])
    (site.folder / "stall").unlink()
    train(site, [member, joiner], 2)
    assert not joiner.events("caught_up")[0]["is_equal"]
    assert joiner.events("healed")[0]["bytes"] >= LAYER_BYTES
    hashes = {row["step"]: row["hash"] for row in member.commits()}
    assert all(row["hash"] == hashes.get(row["step"], row["hash"]) for row in joiner.commits(n=2))
    check(site, [member])


@pytest.mark.slow
def test_a_joiner_that_dies_costs_no_step_even_if_the_members_have_weights(site):
    (member,), (joiner,) = stalled(site, "b", args=["--weighted"])
    (site.folder / "die").touch()
    site.wait(lambda: not joiner.alive, "the joiner to die", [member])
    train(site, [member])
    assert member.events("salvaged")
    check(site, [member])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "least"),
    [
        (signal.SIGKILL, 1),
        *(pytest.param(how, 2, marks=pytest.mark.extended) for how in (signal.SIGKILL, signal.SIGTERM)),
        pytest.param(signal.SIGTERM, 1, marks=pytest.mark.extended),
    ],
)
def test_a_hot_spare_replaces_a_member_without_a_download(site, how, least):
    site.env |= {"FTKIT_MAX_REPLICAS": "2", "FTKIT_MIN_REPLICAS": str(least)}
    (stays, ends), (spare,) = stalled(site, "b", "c")
    (site.folder / "stall").unlink()
    since = len(spare.commits())
    site.wait(lambda: len(spare.commits()) > since + 60, "the spare to follow", [stays, ends, spare])
    assert {(row["adds"], row["n"]) for row in spare.commits()} == {(False, 2)}
    check(site, [stays, ends])
    ends.signal(how)
    site.wait(lambda: spare.commits()[-1]["adds"], "the spare to contribute", [stays, spare])
    train(site, [stays, spare], 2)
    assert len(spare.events("catching_up")) == 1
    assert [event["bytes"] < LAYER_BYTES for event in spare.events("healed")] == [True]
    assert not stays.commits(n=3)
    site.check_versions()


@pytest.mark.parametrize(
    "limit",
    [
        pytest.param("timeout", marks=pytest.mark.slow),
        pytest.param("heal_timeout", marks=pytest.mark.extended),
    ],
)
def test_a_slow_joiner_heals_instead_of_slowing_the_members_for_ever(site, limit):
    """Its download never ends here, so only the limit on its delay or on its duration lets it contribute."""
    (member,) = train(site, start(site, "b"))
    (site.folder / "stall").touch()
    (site.folder / "slow").touch()
    joiner = site.start("a", "--seed", 1, **{"timeout": 600, "heal_timeout": 600, limit: 5})
    train(site, [member, joiner], 2)
    assert "so it heals now" in joiner.stderr()
    check(site, [member])


@pytest.mark.extended
def test_a_slow_hot_spare_leaves_the_quorum_and_still_replaces_a_member(site):
    site.env["FTKIT_MAX_REPLICAS"] = "2"
    members = train(site, [*start(site, "b"), *start(site, "c")], 2)
    (site.folder / "slow").touch()
    spare = site.start("a", timeout=5)
    site.wait(lambda: "outside the quorum" in spare.stderr(), "the spare to give up", [*members, spare])
    followed = len(spare.commits())
    for _ in range(20):
        train(site, members, 2)
    assert len(spare.commits()) == followed
    check(site, members)
    (site.folder / "slow").unlink()
    members[1].signal(signal.SIGKILL)
    train(site, [members[0], spare], 2)


@pytest.mark.extended
def test_two_joiners_use_different_sources(site):
    """One member's link would otherwise limit all of them."""
    members, (first,) = stalled(site, "b", "c")
    (second,) = train(site, start(site, "d", "one", "--seed", 2), 2)
    (site.folder / "stall").unlink()
    train(site, [*members, first, second], 4)
    assert [one.events("catching_up")[-1]["source"] for one in (first, second)] == ["c", "b"]
    assert all(one.events("caught_up")[-1]["is_equal"] for one in (first, second))
    check(site, members)


@pytest.mark.extended
def test_a_joiner_does_not_evaluate_the_zeros_of_a_tensor_that_its_source_has_freed(site):
    (member,), (joiner,) = stalled(site, "b", args=["--frees"])
    ask(site, "evaluate", member)
    site.wait(lambda: not joiner.alive, "the joiner to stop", [member])
    assert "its source has freed the tensor" in joiner.stderr()
    assert not joiner.events("evaluated")


@pytest.mark.extended
def test_a_spare_that_cannot_catch_up_waits_outside_the_quorum(site):
    site.env |= {"FTKIT_MAX_REPLICAS": "2", "FTKIT_CATCH_UP": "0"}
    members = train(site, [*start(site, "b"), *start(site, "c")], 2)
    site.env["FTKIT_CATCH_UP"] = "1"
    (spare,) = start(site, "a")
    site.wait(lambda: spare.stderr().count("cannot catch up") == 3, "the spare to give up", [*members, spare])
    train(site, members, 2)
    assert not spare.commits()
    check(site, members)
    members[1].signal(signal.SIGKILL)
    train(site, [members[0], spare], 2)


@pytest.mark.gpu
@pytest.mark.slow
@emulated
def test_a_joiner_catches_up_on_a_gpu(site):
    (member,) = train(site, start(site, "b", "one", "--device", "cuda"))
    (joiner,) = start(site, "a", "one", "--device", "cuda", "--seed", 1)
    train(site, [member, joiner], 2)
    check(site, [member])
    assert joiner.events("caught_up")[0]["steps"] > 1
    assert joiner.events("caught_up")[0]["is_equal"]
    assert [event["bytes"] < LAYER_BYTES for event in joiner.events("healed")] == [True]


@pytest.mark.slow
def test_a_joiner_completes_its_state_before_it_evaluates(site):
    (member,), (joiner,) = stalled(site, "b")
    ask(site, "evaluate", member)
    train(site, [member, joiner], 2)
    assert member.events("evaluated") == joiner.events("evaluated") != []
    check(site, [member])


@pytest.mark.slow
def test_a_joiner_ends_with_the_final_state_and_writes_no_checkpoint(site):
    site.env |= {"FTKIT_CHECKPOINT_DIR": str(site.folder / "saved"), "FTKIT_CHECKPOINT_EVERY": "2"}
    (member,), (joiner,) = stalled(site, "b")
    ask(site, "last", member)
    ours, theirs = site.wait_end([member, joiner])
    assert ours["hash"] == theirs["hash"]
    assert not joiner.events("checkpoint")
    assert member.events("checkpoint")[-1]["saved"] == member.commits()[-1]["step"] + 1


@pytest.mark.slow
def test_the_only_source_hands_its_state_over_before_it_leaves(site):
    (member,), (joiner,) = stalled(site, "b")
    member.signal(signal.SIGTERM)
    site.wait(lambda: not member.alive, "the member to leave")
    train(site, [joiner])
    assert joiner.commits()[-1]["writes"]
    check(site, [joiner])


@pytest.mark.extended
@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGTERM])
def test_the_members_go_on_when_the_joiner_ends(site, how):
    members, (joiner,) = stalled(site, "b", "c")
    joiner.signal(how)
    site.wait(lambda: not joiner.alive, "the joiner to end")
    train(site, members, 2)
    site.check_versions()
    assert sum(not (row["ok"] or row["rehearsed"]) for row in members[0].steps()) <= (how == signal.SIGKILL)


@pytest.mark.extended
def test_a_joiner_gets_the_state_from_another_member_when_its_source_dies(site):
    (other, source), (joiner,) = stalled(site, "b", "c")
    source.signal(signal.SIGKILL)
    (site.folder / "stall").unlink()
    site.wait(lambda: joiner.events("healed"), "the heal", [other, joiner])
    train(site, [other, joiner], 2)
    assert joiner.events("catching_up")[0]["source"] == "c"
    assert joiner.events("healing")[-1]["sources"] == ["b"]
    site.check_versions()


@pytest.mark.extended
def test_two_joiners_catch_up_together(site):
    members, (first,) = stalled(site, "b")
    (second,) = train(site, start(site, "c", "one", "--seed", 2), 1)
    (site.folder / "stall").unlink()
    train(site, [*members, first, second], 3)
    check(site, members)
    assert second.steps()[0]["rehearsed"]
    ids = [row["quorum"] for row in second.steps()]
    assert ids == sorted(ids)


@pytest.mark.extended
def test_a_joiner_does_not_train_on_after_all_sources_have_died(site):
    site.env["FTKIT_TAKEOVER_AFTER"], site.env["FTKIT_OUTAGE_GRACE"] = "12", "11"
    (member,), (joiner,) = stalled(site, "b")
    member.signal(signal.SIGKILL)
    site.wait(lambda: not joiner.alive, "the joiner to give up")
    assert "no replica with a complete state" in joiner.stderr()
    assert not any(row["adds"] for row in joiner.commits())


def test_a_unit_covers_the_same_elements_of_tensors_with_different_dtypes():
    units = list(units_of({"weight": 25, "moment": 50}, 10))
    assert [(u.pieces["weight"], u.pieces["moment"], u.nbytes) for u in units] == [
        (range(1), range(2), 30),
        (range(1, 2), range(2, 4), 30),
        (range(2, 3), range(4, 6), 15),
    ]


def test_a_factored_state_is_fetched_at_once():
    (unit,) = units_of({"weight": 1000, "rows": 30}, 100)
    assert (unit.pieces, unit.nbytes) == ({"weight": range(10), "rows": range(1)}, 1030)
