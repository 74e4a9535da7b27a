"""A joiner receives the optimizer's moments during its first step, and nobody uses half of them."""

from __future__ import annotations

import signal
import time
from pathlib import Path

import pytest
import torch

from ftkit.checkpoint.store import CheckpointStore
from ftkit.runtime.state.tree import tensors_in
from tests.runtime.streaming_trainer import MOMENT_BYTES, SHAPE, hash_of, plain_states

pytestmark = pytest.mark.slow
extended = pytest.mark.extended


@pytest.fixture
def site(cluster, etcd_url):
    # No digest must be what repairs a wrong moment.
    made = cluster(etcd_url, digest_every=0, lease_ttl=10, expected_replicas=1, rehearse=0, copy_ahead=0)
    made.trainer = Path(__file__).parents[1] / "streaming_trainer.py"
    made.stall = made.folder / "stall"
    return made


def train(site, *args, names="a", ranks=1, **settings):
    site.env |= {f"FTKIT_{name.upper()}": str(value) for name, value in settings.items()}
    site.env["FTKIT_EXPECTED_REPLICAS"] = str(len(names))
    members = [one for name in names for one in start(site, name, *args, ranks=ranks)]
    site.wait_together(members[::ranks], commits=4)
    return members


def start(site, name, *args, ranks=1):
    return site.start_ranks(name, *args) if ranks > 1 else [site.start(name, *args)]


def stalled_joiner(site, *args, name="z", ranks=1):
    site.stall.touch()
    joiner = start(site, name, "--seed", 1, *args, ranks=ranks)
    site.wait(lambda: joiner[0].events("stalled"), "half of the stream", site.groups)
    return joiner


def has_passed(member, num):
    return any(event["n"] == num for event in member.events("passed"))


def assert_like_plain_torch(groups, kind="adamw", *, edits=False, part=lambda tensor: tensor):
    rows = [row for group in groups for row in group.commits()]
    states = plain_states(max(row["step"] for row in rows), kind, edits=edits)
    hashes = {step: hash_of(map(part, tensors)) for step, tensors in states}
    assert [row for row in rows if row["hash"] != hashes[row["step"]]] == []


def end(site):
    site.end()
    return site.groups


@pytest.mark.parametrize(
    ("kind", "habits"),
    [
        ("adamw", "epochs"),
        pytest.param("sgd", "accumulates scaler", marks=extended),
        pytest.param("list", "explicit", marks=extended),
    ],
)
@pytest.mark.usefixtures("changed_command")
def test_all_compute_their_gradients_before_the_moments_have_arrived(site, kind, habits):
    args = ("--optimizer", kind, *habits.split())
    (source,) = train(site, *args)
    (joiner,) = stalled_joiner(site, *args)
    site.wait(lambda: has_passed(source, 2) and has_passed(joiner, 2), "both passes", site.groups)
    time.sleep(0.3)
    assert not source.commits(n=2)
    site.stall.unlink()
    site.wait_together([source, joiner])
    assert_like_plain_torch(end(site), kind)
    assert all(row["ok"] for row in source.steps() + joiner.steps())
    assert joiner.events("healed")[0]["bytes"] < 2.1 * MOMENT_BYTES
    assert [event["bytes"] / MOMENT_BYTES for event in joiner.events("streamed")] == [
        {"adamw": 4, "sgd": 2, "list": 3}[kind]
    ]


@pytest.mark.usefixtures("changed_command")
def test_a_source_whose_restore_check_is_due_does_not_wait_for_the_moments(site):
    """That check collects the state at step 32. The joiner would wait for the source, and might time out."""
    (source,) = train(site, "checks")
    (joiner,) = stalled_joiner(site, "checks")
    site.wait(lambda: has_passed(source, 2) and has_passed(joiner, 2), "both passes", site.groups)
    site.stall.unlink()
    site.wait_together([source, joiner])
    assert_like_plain_torch(end(site))
    assert "could not collect" not in source.stderr()


@extended
@pytest.mark.parametrize("habits", ["edits", "saves", "epochs head"])
@pytest.mark.usefixtures("changed_command")
def test_a_script_that_reaches_for_the_moments_waits_for_them(site, habits):
    """A source that edited too early would have the joiner edit twice. A repeated head must be undone."""
    (source,) = train(site, *habits.split())
    (joiner,) = stalled_joiner(site, *habits.split())
    time.sleep(0.5)
    assert not has_passed(joiner, 2)
    site.stall.unlink()
    site.wait_together([source, joiner])
    assert_like_plain_torch(end(site), edits=habits == "edits")
    assert all(row["ok"] for row in source.steps() + joiner.steps())
    saved = {event["step"]: event["hash"] for event in source.events("saved")}
    assert all(saved.get(event["step"], event["hash"]) == event["hash"] for event in joiner.events("saved"))


@extended
@pytest.mark.parametrize(
    ("habits", "settings", "why"),
    [
        ("views edits", {}, "other objects refer"),
        ("hook", {}, "free of hooks"),
        ("", {"transport": "pg"}, "the process group"),
        ("", {"stream_moments": 0}, "stream_moments is off"),
        ("nosy", {}, "an earlier stream has failed"),
    ],
)
@pytest.mark.usefixtures("changed_command")
def test_the_heal_includes_the_moments_if_a_stream_could_be_noticed(site, habits, settings, why):
    (source,) = train(site, *habits.split(), **settings)
    (joiner,) = start(site, "z", "--seed", 1, *habits.split())
    site.wait_together([source, joiner])
    assert_like_plain_torch(end(site), edits="edits" in habits)
    assert not joiner.events("streamed")
    assert why in source.stderr() + joiner.stderr() or habits == "nosy"
    if habits in ("hook", "nosy"):
        *_, (_, tensors) = plain_states(joiner.commits()[0]["step"] - 1)
        assert joiner.events("loaded")[-1]["hash"] == hash_of(tensors[2:])


@extended
@pytest.mark.parametrize("victim", "az")
@pytest.mark.usefixtures("changed_command")
def test_the_survivors_of_a_death_during_the_stream_train_the_same_model(site, victim):
    """If a source dies, the joiner is healed again, because it has only half of its moments."""
    members = train(site, names="ab") + stalled_joiner(site)
    site.wait(lambda: all(has_passed(member, 3) for member in members), "all passes", members)
    since = next(member for member in members if member.replica_id == victim).signal(signal.SIGKILL)
    survivors = [member for member in members if member.replica_id != victim]
    site.wait_together(survivors, since=since)
    assert_like_plain_torch(end(site))
    assert not members[-1].events("streamed")
    assert victim == "z" or len(members[-1].events("healed")) == 2


@extended
@pytest.mark.parametrize("habit", ["epochs", "saves"])
@pytest.mark.usefixtures("changed_command")
def test_a_joiner_that_outlives_all_members_neither_trains_nor_saves(site, habit):
    (source,) = train(site, habit, takeover_after=12, outage_grace=11)
    (joiner,) = stalled_joiner(site, habit)
    source.signal(signal.SIGKILL)
    site.wait(lambda: not joiner.alive, "the joiner to give up")
    assert "HealError" in joiner.stderr()
    assert not joiner.commits() + joiner.events("saved")


def assert_checkpoints_like_plain_torch(folder):
    store = CheckpointStore(folder)
    found = {one.step: store.read(one) for one in store.checkpoints() if one.step}
    for step, tensors in plain_states(max(found)):
        if step in found:
            stored = [one for one in tensors_in(found[step]["user"]) if one.shape == SHAPE]
            assert hash_of(stored) == hash_of(tensors), step
    return sorted(found)


@pytest.mark.parametrize("ending", [signal.SIGKILL, pytest.param(signal.SIGTERM, marks=extended)])
@pytest.mark.usefixtures("changed_command")
def test_half_of_the_moments_are_never_stored(site, ending):
    """The joiner's name sorts first, so it would write. It is asked to save, and told to leave."""
    folder = site.folder / "saved"
    settings = {"checkpoint_dir": folder, "checkpoint_keep": 100, "checkpoint_interval": 0}
    (source,) = train(site, "asks", names="m", **settings)
    source.signal(signal.SIGTERM)
    assert source.process.wait(60) == 0
    site.groups.clear()
    (source,) = train(site, "asks", names="m")
    (joiner,) = stalled_joiner(site, "asks", name="a")
    site.wait(lambda: has_passed(joiner, 2), "the joiner's pass", [source, joiner])
    joiner.signal(signal.SIGTERM)
    source.signal(ending)
    site.wait(lambda: not (source.alive or joiner.alive), "both to end")
    steps = assert_checkpoints_like_plain_torch(folder)
    assert (steps[-1] >= source.commits()[-1]["step"]) == (ending == signal.SIGTERM)
    assert not joiner.events("checkpoint")


@extended
@pytest.mark.usefixtures("changed_command")
def test_a_joiner_that_outlives_all_members_resumes_with_them_from_their_checkpoint(site):
    folder = site.folder / "saved"
    (source,) = train(site, checkpoint_dir=folder, checkpoint_keep=100, checkpoint_every=1000)
    source.signal(signal.SIGTERM)
    source.process.wait(60)
    site.groups.clear()
    (source,) = train(site)
    (joiner,) = stalled_joiner(site)
    source.signal(signal.SIGKILL)
    site.wait(lambda: joiner.events("failed_step"), "the end of the stream", [joiner])
    (restarted,) = start(site, "a")
    site.wait_together([restarted, joiner])
    assert restarted.events("resumed")
    assert_like_plain_torch(end(site))


@extended
@pytest.mark.parametrize("due", ["before", "during"])
@pytest.mark.usefixtures("changed_command")
def test_a_checkpoint_that_falls_due_holds_the_whole_state(site, due):
    folder = site.folder / "saved"
    settings = {"checkpoint_dir": folder, "checkpoint_keep": 1000}
    if due == "before":
        (source,) = train(site, **settings, checkpoint_every=1)
        (joiner,) = start(site, "0", "--seed", 1)
    else:
        (source,) = train(site, "asks", **settings)
        (joiner,) = stalled_joiner(site, "asks", name="0")
        site.wait(lambda: has_passed(joiner, 2), "the joiner's pass", [source, joiner])
        site.stall.unlink()
    site.wait_together([source, joiner])
    site.wait(lambda: joiner.events("checkpoint"), "a checkpoint of both", [source, joiner])
    assert_like_plain_torch(end(site))
    assert assert_checkpoints_like_plain_torch(folder)[-1] >= joiner.commits()[0]["step"]


@extended
@pytest.mark.usefixtures("changed_command")
def test_a_stream_may_outlast_the_timeout_but_a_member_may_not(site):
    first, second = train(site, names="ab", timeout=4, digest_every=1)
    (joiner,) = stalled_joiner(site)
    time.sleep(6)
    assert not any(member.events("abort") for member in (first, second, joiner))
    since = second.signal(signal.SIGSTOP)
    site.wait_together([first, joiner], since=since)
    assert_like_plain_torch(end(site))


@extended
@pytest.mark.usefixtures("changed_command")
def test_what_ftkit_keeps_of_earlier_joins_and_saves_prevents_no_stream(site):
    """A reference to a moment that outlived its use would silently make every later join slow."""
    folders = {"checkpoint_dir": site.folder / "saved", "snapshot_dir": site.folder / "snapshots"}
    members = train(site, "epochs", "saves-once", **folders, digest_every=3, rehearse=1, copy_ahead=1)
    for name in "bc":
        site.wait(lambda: members[-1].events("checkpoint"), "a checkpoint", members)
        members.extend(start(site, name, "--seed", 1, "epochs", "saves-once"))
        site.wait_together(members)
        assert members[-1].events("streamed"), [member.stderr() for member in members]
    assert_like_plain_torch(end(site))


@extended
@pytest.mark.usefixtures("changed_command")
def test_joiners_that_arrive_together_all_receive_their_moments(site):
    members = train(site, "edits", digest_every=1, gather_window=3)
    members += [site.start(name, "--seed", 1, "edits") for name in "yz"]
    site.wait_together(members)
    assert_like_plain_torch(end(site), edits=True)
    assert all(joiner.events("streamed") for joiner in members[1:])


@extended
@pytest.mark.parametrize("habits", ["sharded", "sharded edits", "copies", "copies edits"])
@pytest.mark.usefixtures("changed_command")
def test_each_rank_of_a_group_receives_its_moments(site, habits, monkeypatch):
    """Of ranks that hold copies, only the first downloads from another group."""
    members = train(site, *habits.split(), ranks=2, replicated_ranks=int("copies" in habits))
    members += stalled_joiner(site, *habits.split(), ranks=2)
    if "edits" not in habits:
        site.wait(lambda: all(has_passed(rank, 2) for rank in members), "all passes", members)
    site.stall.unlink()
    site.wait_together(members[::2])
    site.end()
    for place in range(2):
        part = (
            (lambda tensor, at=place: tensor.chunk(2)[at]) if "sharded" in habits else lambda tensor: tensor
        )
        assert_like_plain_torch(members[place::2], edits="edits" in habits, part=part)
    assert all(rank.events("streamed") for rank in members[2:])
    assert all(row["ok"] for rank in members for row in rank.steps())


@extended
@pytest.mark.gpu
@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")
@pytest.mark.parametrize("habits", ["", "saves"])
@pytest.mark.usefixtures("changed_command")
def test_moments_on_a_gpu_pass_the_queued_kernels_and_reach_the_update(site, habits):
    """With `saves`, the joiner waits for its moments while the source's GPU waits for its gradient."""
    site.wrap = lambda name, *command: list(command)  # A forked process cannot use CUDA.
    (source,) = train(site, "--device", "cuda")
    (joiner,) = stalled_joiner(site, "--device", "cuda", *habits.split())
    time.sleep(1)
    site.stall.unlink()
    site.wait_together([source, joiner])
    site.end()
    hashes = {row["step"]: row["hash"] for row in source.commits()}
    assert all(row["hash"] == hashes.get(row["step"], row["hash"]) for row in joiner.commits())
    assert joiner.events("streamed")
    assert all(row["ok"] for row in source.steps())
