"""Tests of a job's health, its lost replicas and its step rate, as the dashboard shows them."""

from ftkit.core.model import Departed, Finished, JobConfig, Quorum, Version
from ftkit.dashboard.health import NUM_FORMER
from ftkit.etcd.keys import Stats
from tests.support.board import Scene, entries, past, record, running


def regroup(scene, number, *names):
    return scene.put("epoch", Quorum(id=number, members=entries(*names), time=4000.0 + scene.at))


def depart(scene, name, how):
    scene.put(f"departed/{name}", Departed(replica_id=name, incarnation="i", how=how, version=Version(7, 60)))
    return scene.put(f"members/{name}", None)


def report(scene, name, step, rate, later=0.0):
    scene.at += later
    stats = Stats(
        replica_id=name, incarnation="i", time=4000.0 + scene.at, epoch=7, step=step, steps_per_s=rate
    )
    return scene.put(f"stats/{name}", stats)


def lost(snapshot):
    return {row.replica_id: row.note for row in snapshot.rows if row.lost}


def test_lost_replicas_stay_in_the_table_until_they_return():
    scene = Scene()
    assert scene.list(running("t0", "t1", "t2", config=JobConfig())).health == "healthy"
    depart(scene, "t1", "SIGKILL")
    assert scene.put("members/t2", None).health == "waiting"
    regroup(scene, 8, "t0")
    shown = scene.put("departed/t1", None)  # The key expires after an hour.
    assert lost(shown) == {"t1": "gone: SIGKILL", "t2": "gone: its lease has expired"}
    assert {row.host for row in shown.rows} == {"h"}
    assert (shown.state, shown.health) == ("training", "degraded")
    assert shown.problem == "only 1 of 3 expected replicas are training"
    for name in ("t1", "another"):
        scene.put(f"members/{name}", record(name))
    shown = regroup(scene, 9, "another", "t0", "t1")
    assert (shown.health, list(lost(shown))) == ("healthy", ["t2"])


def test_a_dashboard_that_starts_later_finds_the_lost_replicas_in_the_history():
    shown = Scene().list(running("t0"), history=(past(6, "t0", "t1"),))
    assert (shown.health, list(lost(shown))) == ("degraded", ["t1"])


def test_a_graceful_exit_is_no_loss_but_counts_against_the_expected_size():
    for expected, health in ((1, "healthy"), (2, "degraded")):
        scene = Scene()
        scene.list(running("t0", "t1", config=JobConfig(expected_replicas=expected)))
        depart(scene, "t1", "left")
        shown = regroup(scene, 8, "t0")
        assert (shown.health, lost(shown), len(shown.rows)) == (health, {}, 2)
    assert depart(scene, "t0", "left").health == "stopped"
    assert scene.put("finished", Finished(version=Version(8, 70))).health == "finished"


def test_replicas_that_get_a_new_name_at_each_start_do_not_fill_the_table():
    scene = Scene()
    scene.list(running("t0"))
    for number in range(2 * NUM_FORMER):
        shown = depart(scene, f"pod-{number}", "SIGKILL")
    assert set(lost(shown)) == {f"pod-{number}" for number in range(NUM_FORMER, 2 * NUM_FORMER)}


def test_only_a_higher_step_is_progress():
    scene = Scene()
    scene.list(running("t0", "t1"))
    moved = report(scene, "t0", 60, 2.0).progress_time
    assert report(scene, "t0", 60, 0.05, later=20.0).progress_time == moved
    assert report(scene, "t0", 61, 2.0, later=10.0).progress_time == moved + 30


def test_a_job_whose_replicas_fall_silent_is_stalled_until_others_could_take_it_over():
    scene = Scene()
    scene.list(running("t0", "t1") | {"epoch": Quorum(id=7, members=entries("t0", "t1"), time=5000.0)})
    scene.put("members/t0", None)
    assert scene.put("members/t1", None).health == "stalled"
    assert scene.look(later=100.0).health == "stopped"


def test_a_replica_that_has_left_is_not_lost_in_the_next_etcd():
    scene = Scene()
    scene.list(running("t0", "t1"))
    depart(scene, "t1", "left")
    assert depart(scene, "t0", "left").has_ended
    assert lost(scene.list({})) == {}
    assert lost(scene.list(running("t0"))) == {}


def test_a_job_that_does_not_exist_does_not_seem_to_start():
    scene = Scene()
    scene.board.others = ["llm-7"]
    shown = scene.list({})
    assert shown.health == "unknown"
    assert "other jobs in etcd: llm-7" in shown.problem


def test_there_is_one_step_rate_and_it_is_zero_while_nobody_trains():
    """Members measure over different periods, so their own rates differ although they step together."""
    scene = Scene()
    scene.list(running("t0", "t1"))
    report(scene, "t0", 60, 2.0)
    shown = report(scene, "t1", 61, 7.0, later=2.0)
    assert {shown.steps_per_s, shown.rates[-1][1], *(row.steps_per_s for row in shown.rows)} == {2.0}
    scene.put("members/t1", None)
    shown = scene.look(later=2.0)
    assert {shown.steps_per_s, shown.rates[-1][1], shown.rows[0].steps_per_s} == {0.0}
