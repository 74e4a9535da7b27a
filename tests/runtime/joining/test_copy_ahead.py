"""A joiner copies the state while the others train, and never commits with an outdated copy."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from ftkit.cli.main import main
from tests.runtime.frozen_trainer import SIZE

pytestmark = pytest.mark.slow

LARGE = 4 * SIZE
SMALL = 40_000
"""An upper bound for the bytes of all small tensors."""


IMPATIENT = """
import runpy, sys
from ftkit.runtime.quorum import quorums

quorums.REPORT_WAIT_S = 4.0
ask = quorums.Quorums._ask

def ask_impatiently(self, until):
    object.__setattr__(self.settings, "quorum_timeout", 6.0)  # The job's other limits may stay long.
    ask(self, until)

quorums.Quorums._ask = ask_impatiently
sys.path.insert(0, "{script.parent}")
runpy.run_path("{script}", run_name="__main__")
"""


@pytest.fixture
def site(cluster, etcd_url):
    # No digest must be what repairs a stale copy.
    made = cluster(etcd_url, digest_every=0, lease_ttl=10, copy_ahead=1)
    made.trainer = Path(__file__).parents[1] / "frozen_trainer.py"
    return made


def training(site, groups):
    site.wait(lambda: all(len(g.commits()) > 2 for g in groups), "some steps", groups)
    return groups


def received(group, kind):
    """Return the bytes of the first transfer of a kind. Later copies are refreshes."""
    return sum(event["bytes"] for event in group.events(kind)[:1])


def joined(site, groups, num):
    site.wait(lambda: all(len(g.commits(n=num)) >= 3 for g in groups), "the joiner to train", groups)
    site.check_versions()


@pytest.mark.usefixtures("changed_command")
def test_the_others_wait_only_for_what_has_changed(site):
    (source,) = training(site, [site.start("a")])
    lacking = site.start("b", "--seed", 1)
    joined(site, [source, lacking], 2)
    assert 6 * LARGE < received(lacking, "copied_ahead") < 6 * LARGE + SMALL
    assert LARGE < received(lacking, "healed") < LARGE + SMALL  # the moving average and the head
    alike = site.start("c")
    joined(site, [source, lacking, alike], 3)
    assert LARGE < received(alike, "copied_ahead") < LARGE + SMALL
    assert LARGE < received(alike, "healed") < LARGE + SMALL
    assert all(row["ok"] for row in source.steps())


@pytest.mark.usefixtures("changed_command")
def test_one_element_that_changes_after_the_copy_reaches_the_joiner(site):
    (source,) = training(site, [site.start("a", "--change-late")])
    joiner = site.start("b", "--seed", 1)
    joined(site, [source, joiner], 2)
    assert received(joiner, "copied_ahead") > 6 * LARGE
    assert 3 * LARGE < received(joiner, "healed") < 3 * LARGE + SMALL


@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.extended)])
@pytest.mark.usefixtures("changed_command")
def test_a_small_state_is_copied_exactly_and_keeps_its_version(site, ranks):
    def start(*args):
        return [site.start(*args)] if ranks == 1 else site.start_ranks(*args)

    sources = training(site, start("a", "--exact"))
    joiners = start("b", "--seed", 1, "--exact")
    joined(site, [*sources, *joiners], 2)
    for source, joiner in zip(sources, joiners, strict=True):
        assert source.events("copy")[0]["result"] is None
        (event,) = joiner.events("copy")
        copy = event["result"]
        assert copy == joiners[0].events("copy")[0]["result"]
        assert (copy["is_exact"], copy["members"], copy["version"]) == (True, ["a"], event["version"])
        assert [event["state"]] == [
            row["hash"] for row in source.commits() if row["step"] == copy["version"][1]
        ]


@pytest.mark.usefixtures("changed_command")
def test_a_source_in_a_long_phase_lets_the_joiner_go_on_without_a_copy(site):
    site.hold_at(5)
    (source,) = training(site, [site.start("a")])
    joiner = site.start("b", "--seed", 1)
    site.wait(lambda: joiner.events("want"), "the joiner's request for a quorum", [joiner])
    site.hold_at(None)
    joined(site, [source, joiner], 2)
    assert not joiner.events("copied_ahead")


@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_a_copy_that_fails_halfway_is_repaired_by_the_heal(site):
    (source,) = training(site, [site.start("a")])
    joiner = site.start("b", "--fail-ahead")
    joined(site, [source, joiner], 2)
    assert received(joiner, "healed") > 6 * LARGE


@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_a_long_copy_shows_its_progress_and_is_not_taken_for_a_hang(site, etcd_url, job, capsys):
    (source,) = training(site, [site.start("a")])
    joiner = site.start("b", "--slow-ahead", progress_timeout=1)

    def is_shown():
        main(["status", "--etcd", etcd_url, "--job", job])
        return "copies the state: 25 % of 4000 MB" in capsys.readouterr().out

    site.wait(is_shown, "the status", [joiner])
    steps = len(source.commits())
    site.wait(lambda: len(source.commits()) > steps + 200, "the source to train on", [source, joiner])
    assert "copying the state of a: 25 % of 4000 MB after 12 s" in joiner.stderr()


@pytest.mark.usefixtures("changed_command")
def test_a_spare_follows_changes_and_takes_over_with_a_small_heal(site):
    site.env |= {"FTKIT_MAX_REPLICAS": "2", "FTKIT_MIN_REPLICAS": "2"}
    source, victim = training(site, site.start_all(2))
    spare = site.start("spare", "--seed", 1)
    site.wait(lambda: received(spare, "copied_ahead"), "the spare's copy", [spare])
    site.hold_at(0)  # Otherwise a member could pass the chosen step before the file is written.
    (site.folder / "change").write_text(str(source.commits()[-1]["step"] + 5))
    site.hold_at(None)
    site.wait(
        lambda: any(e["bytes"] >= 2 * LARGE for e in spare.events("copied_ahead")[1:]), "a refresh", [spare]
    )
    seen = len(spare.events("copied_ahead"))  # The change may have come in the middle of that refresh.
    site.wait(lambda: len(spare.events("copied_ahead")) > seen, "the spare to catch up", [spare])
    victim.signal(signal.SIGKILL)
    joined(site, [source, spare], 2)
    assert received(spare, "healed") < LARGE + SMALL


@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_a_spare_that_has_copied_exits_cleanly_when_the_job_finishes(site):
    site.env |= {"FTKIT_MAX_REPLICAS": "1", "FTKIT_RUN_ID": "run"}
    (source,) = training(site, [site.start("a")])
    spare = site.start("spare", "--seed", 1)
    site.wait(lambda: received(spare, "copied_ahead"), "the spare's copy", [spare])
    site.finish([source])
    site.wait(lambda: not spare.alive, "the spare to exit")
    assert spare.process.returncode == 0, spare.stderr()


@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_a_spare_with_a_mixed_state_does_not_train_on_it_alone(site):
    site.env |= {"FTKIT_MAX_REPLICAS": "1"}
    (source,) = training(site, [site.start("a")])
    spare = site.start("spare", "--seed", 1)
    site.wait(lambda: received(spare, "copied_ahead") and spare.events("want"), "the spare's copy", [spare])
    source.signal(signal.SIGKILL)
    again = site.start("a")
    site.wait(lambda: len(again.commits()) > 3, "the job to start again", [spare, again])
    assert not spare.commits()


@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_a_spare_that_has_copied_resumes_from_a_checkpoint_when_all_members_are_lost(site):
    folder = site.folder / "checkpoints"
    site.env |= {
        "FTKIT_MAX_REPLICAS": "1",
        "FTKIT_CHECKPOINT_DIR": str(folder),
        "FTKIT_CHECKPOINT_EVERY": "20",
    }
    (source,) = training(site, [site.start("a")])
    spare = site.start("spare", "--seed", 1)
    site.wait(lambda: received(spare, "copied_ahead") and source.events("checkpoint"), "both copies", [spare])
    source.signal(signal.SIGKILL)
    site.wait(lambda: len(spare.commits()) > 3, "the spare to continue the job", [spare])
    assert spare.events("resumed")
    assert spare.commits()[0]["step"] > 20


@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_each_rank_of_a_sharded_group_copies_its_own_shards(site):
    sources = training(site, site.start_ranks("a", "--change-late"))
    joiners = site.start_ranks("b", "--seed", 1)
    joined(site, [*sources, *joiners], 2)
    for rank in joiners:
        assert 4 * LARGE < received(rank, "copied_ahead") < 4 * LARGE + SMALL
        assert 2.5 * LARGE < received(rank, "healed") < 2.5 * LARGE + SMALL
