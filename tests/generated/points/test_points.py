"""A fault at any point of a short script leaves the model of plain torch."""

import random
import subprocess
import sys

import pytest

from tests.generated.job import Broken
from tests.generated.points import planted
from tests.generated.points.journal import Entry, Journal
from tests.generated.points.oracle import Update, judge
from tests.generated.points.shape import Shape
from tests.simulation.seeds import commit


def try_points(*arguments):
    command = [sys.executable, planted.SEARCH, "--workers=1", "--verbose"]
    done = subprocess.run([*map(str, (*command, *arguments))], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_a_minute_of_fresh_fault_points_finds_no_difference():
    try_points("--start", random.Random(commit()).randrange(10**9), "--sample", 8, "--seconds", 60)


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_a_round_and_a_tail_survive_the_loss_of_a_replica():
    """Point 9 is within the second round, and point 13 is the first validation of the loop over epochs."""
    shapes = Shape(body="round", absence=10), Shape(loader="lanes", loop="iterations", body="round")
    try_points("--shape", *shapes, "--point", 9, 13, "--fault", "restart", "freeze")


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_lightning_survives_the_loss_of_a_replica_in_its_first_round():
    """Point 1 precedes the job's first commit, and point 3 is between two updates."""
    shape = Shape(front="lightning", body="round", victim=0)
    try_points("--shape", shape, "--point", 1, 3, "--fault", "replacement", "freeze")


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_a_joiner_in_a_validation_gets_the_rest_of_the_tail_under_a_framework():
    """The victim misses the first epoch's last commit, and is healed while its peer averages a metric."""
    try_points("--shape", Shape(front="fabric"), "--point", 4, "--fault", "vote")


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_a_save_in_the_last_step_of_a_trainers_epoch_loses_no_callback():
    try_points("--shape", Shape(front="trainer"), "--point", 3, 15, "--fault", "save")


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_a_trainer_that_misses_a_last_commit_gets_the_tail_and_trains_no_further():
    """Point 3 precedes the first epoch's last vote. Point 15, or 22 in Lightning, precedes the job's."""
    shapes = Shape(front="lightning"), Shape(front="trainer", victim=0), Shape(front="trainer", logs=True)
    try_points("--shape", *shapes, "--point", 3, 15, 22, "--fault", "vote")


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_a_broadcast_in_a_tail_includes_the_replica_that_was_healed_there():
    shapes = Shape(front="fabric", broadcasts=True), Shape(victim=0, broadcasts=True)
    try_points("--shape", *shapes, "--point", 4, 22, "--fault", "vote")


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_a_rank_without_a_lane_keeps_its_weight_in_a_new_quorum_between_two_updates():
    """Point 15 is within the round of an epoch's fifth batch, for which the other replica has a filler."""
    try_points("--shape", Shape(loader="lanes", body="round", batches=5), "--point", 15, "--fault", "error")


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_the_later_updates_on_a_filler_are_not_refused_as_identical_batches():
    shape = Shape(loader="sampler", body="round", batches=6, victim=0, absence=16)
    try_points("--shape", shape, "--point", 29, "--fault", "freeze")


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_a_replica_that_thaws_as_it_begins_a_step_carries_no_step_into_the_next_epoch():
    """Its peer reaches the next epoch meanwhile. A step that began before that epoch had no savepoint."""
    shape = Shape(front="accelerate", loader="shuffle", body="turns", victim=0, absence=7)
    try_points("--shape", shape, "--point", 21, "--fault", "thaw")


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_a_joiner_that_renews_its_loader_draws_the_numbers_of_the_jobs_next_head():
    """The victim dies before the generators are first compared, and returns between two epochs."""
    shape = Shape(loader="renewed", body="accumulate", batches=6, absence=9)
    try_points("--shape", shape, "--point", 2, "--fault", "restart")


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_a_plain_loop_over_ftkits_loader_keeps_the_schedule():
    """The script clears its gradients before it steps the scheduler. Point 15 is in the last planned step."""
    shape = Shape(loader="ftkit", loop="loader")
    try_points("--shape", shape, "--point", 7, 15, "--fault", "vote", "death", "freeze", "preemption")


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_a_plain_loop_keeps_the_call_of_an_epoch_whose_last_step_fails():
    """Point 7 is in the first epoch's last step. The call must also reach a joiner and a checkpoint."""
    shape = Shape(loader="ftkit", loop="loader", batches=6, schedule="counter")
    try_points("--shape", shape, "--point", 7, "--fault", "death", "replacement", "save")


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_the_loaders_epoch_waits_for_the_batch_of_a_lost_replica():
    """The peer finishes the second epoch's last step alone, so the victim's batch is still missing."""
    shape = Shape(loader="ftkit", loop="loader", batches=6, victim=0, absence=13, schedule="epoch")
    try_points("--shape", shape, "--point", 14, "--fault", "freeze")


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("bug", "shape", "fault", "point", "kind"),
    [
        ("half-saved", Shape(body="turns"), "preemption", 7, "turns"),
        ("counted-filler", Shape(loader="lanes", body="turns", batches=5), "error", 1, "turns"),
        ("missed-batch", Shape(loader="ftkit", body="turns"), "error", 9, "samples"),
        ("lost-epoch", Shape(body="turns"), "save", 10, "epochs"),
        ("early-rate", Shape(loader="ftkit", loop="loader"), "error", 4, "rate"),
        (
            "lost-call",
            Shape(loader="ftkit", loop="loader", batches=6, schedule="counter"),
            "error",
            7,
            "rate",
        ),
    ],
)
def test_the_search_finds_an_earlier_bug_that_is_put_back(bug, shape, fault, point, kind):
    """A search without findings is evidence only if it can find the bugs that it was built for."""
    words = ["-m", planted.__name__, bug, "--workers=1", "--shape", shape, "--fault", fault, "--point", point]
    command = [sys.executable, *map(str, words)]
    done = subprocess.run(command, cwd=planted.SEARCH.parents[1], capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert f": {kind}: " in done.stdout, done.stdout + done.stderr


def test_a_journal_counts_each_point_once_and_keeps_its_failure(tmp_path):
    path, failure = tmp_path / "journal", Entry("Shape()", "death", 1, "hang: the job does not end")
    first, second = Journal(path), Journal(path)
    first.add(Entry("Shape()", "", -1, "equal", ("head", "tail")))
    first.add(failure)
    second.add(Entry("Shape()", "death", 1, "equal"))
    path.write_bytes(path.read_bytes() + b'{"shape":"Sha')
    Journal(path).add(Entry("Shape()", "death", 0, "equal"))
    assert str(Journal(path)) == "2 fault points of 1 scripts; jobs: 2 equal, 1 hang"
    assert Journal(path).failures() == [failure]


def test_after_a_repair_only_the_failed_jobs_of_a_journal_run_again(tmp_path):
    path = tmp_path / "journal"
    Journal(path, "old").add(Entry("Shape()", "death", 0, "equal"))
    Journal(path, "old").add(Entry("Shape()", "death", 1, "hang: the job does not end"))
    assert len(Journal(path, "old").failures()) == 1
    repaired = Journal(path, "new")
    assert ([*repaired.entries], repaired.num_points) == ([("Shape()", "death", 0)], 1)
    repaired.add(Entry("Shape()", "death", 1, "weights: they differ"))
    assert len(Journal(path, "new").failures()) == 1


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_a_search_that_has_reached_its_total_still_repeats_an_earlier_failure(tmp_path):
    path = tmp_path / "journal"
    Journal(path, "old").add(Entry("Shape()", "death", 0, "equal"))
    Journal(path, "old").add(Entry("Shape()", "death", 1, "hang: the job does not end"))
    assert Journal(path, "new").outdated
    try_points("--shape", Shape(), "--total", 1, "--journal", path)
    assert Journal(path, "new").entries["Shape()", "death", 1].verdict == "equal"


def test_the_oracle_counts_a_sample_in_each_micro_batch():
    shape = Shape(body="accumulate", batches=1)
    assert Update.read(shape, [0.1, 0, 0.5, 0.5, 0.5, 0.5, 0.0]).samples == (0, 0, 1, 1)
    with pytest.raises(Broken, match=r"^mean"):
        Update.read(shape, [0.1, 0, 0.5, 0.5, 0.25, 0.75, 0.0])


@pytest.mark.parametrize(
    ("batches", "calls", "kind"),
    [
        ("01 23 01 23 01 23", "012345", "weights"),
        ("01 2 01 23 01 23", "012345", "samples"),
        ("01 01 23 23 01 23", "012345", "samples"),
        ("01 2 0 1 3 23", "012345", "samples"),
        ("01 23 01 23 01", "01234", "epochs"),
        ("01 23 01 23 01 23", "012344", "rate"),
    ],
)
@pytest.mark.parametrize("loader", ["sequential", "ftkit"])
def test_the_oracle_refuses_a_wrong_trace(loader, batches, calls, kind):
    trace = [
        [0.1 / (1 + int(call)), 0, *((str(n // 2) in step) / 2 / len(step) for n in range(8)), 0.0]
        for step, call in zip(batches.split(), calls, strict=True)
    ]
    with pytest.raises(Broken, match=f"^{kind}"):
        judge(Shape(loader=loader, loop="iterations"), [[{"weight": [1.0, 1.0], "trace": trace}]], [])
