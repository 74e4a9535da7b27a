"""The demo's claims. Each check must be able to fail, because otherwise it proves nothing."""

import pytest
from msgspec.structs import replace

from ftkit.data.samples.stream import Stream
from ftkit.lab.demo.recovery import Incident, measure
from ftkit.lab.demo.report import DemoClaim, proven, recovered
from ftkit.lab.history import History
from ftkit.lab.oracle.protocol import one_state_per_version, steps_rise_by_one
from ftkit.lab.oracle.samples import samples_once
from tests.lab.lines import digest, draw, end, start, step, together

AB = ("a", "b")


def same_bits(history: History) -> DemoClaim:
    return proven("same bits", one_state_per_version(history, tellers=2))


def test_equal_digests_at_equal_versions_pass() -> None:
    history = History([digest(r, v, v * 8) for v in ("1-10", "2-9") for r in AB])
    check = same_bits(history)
    assert check.ok
    assert "2-9" in check.detail, "the version is a pair: quorum 2 is newer"


def test_a_different_digest_fails_and_names_each_replica_with_its_digest() -> None:
    history = History([digest("a", "1-10", "aaaa"), digest("b", "1-10", "bbbb")])
    check = same_bits(history)
    assert not check.ok
    assert check.detail.startswith("version 1-10 has 2 different states: a aaaa (")
    assert ", b bbbb (" in check.detail


def test_the_check_fails_if_no_version_was_compared() -> None:
    assert not same_bits(History([digest("a", "1-10", "x"), digest("b", "1-20", "x")])).ok


def test_a_gap_in_the_steps_is_detected() -> None:
    assert steps_rise_by_one(History(together("ab", 1, range(1, 4), 0.0))).ok
    assert not steps_rise_by_one(History([step("a", 0.0, 1, 1, "a"), step("a", 0.0, 1, 3, "a")])).ok
    assert not steps_rise_by_one(History()).ok


def job(*, repeat: int | None = None, skip: bool = False, holes: tuple[tuple[int, int], ...] = ()) -> History:
    """Return a history of two replicas and three steps, in which b dies and a commits step 3 alone."""
    order = Stream(100, seed=0).indices([(0, 12)])
    history = History([start("a", 0.0), start("b", 0.0)])
    for number in (1, 2, 3):
        at = 4 * (number - 1)
        for i, r in enumerate("ab"):
            mine = order[at + 2 * i : at + 2 * i + 2]
            if repeat == number:
                mine = order[0:2]
            if not (skip and r == "b"):
                history.absorb(draw(r, float(number), 1, number, mine))
    for number in (1, 2):
        for r in AB:
            history.absorb(step(r, number + 0.5, 1, number, "ab"))
    history.absorb(step("a", 4.0, 2, 3, "a"))
    history.absorb(end("a", 5.0, "2-3", 12, holes=holes))
    return history


def test_only_the_samples_of_members_that_committed_a_step_count() -> None:
    """The samples that the dead replica drew were not trained on, and must be reassigned later."""
    check = samples_once(job(holes=((10, 12),)))
    assert check.ok, check.violations
    assert check.looked_at == "10 uses of 100 samples"


@pytest.mark.parametrize(
    ("history", "words"),
    [
        (job(), "too rarely: ["),
        (job(repeat=2, holes=((10, 12),)), "too often: ["),
        (job(skip=True, holes=((10, 12),)), "b logged no samples for step 1"),
        (History([start("a", 0.0)]), "no samples are logged"),
    ],
)
def test_a_lost_or_duplicated_sample_is_detected(history: History, words: str) -> None:
    check = samples_once(history)
    assert not check.ok
    assert words in " ".join((check.looked_at, *(v.text for v in check.violations)))


@pytest.mark.parametrize(
    ("batches", "complaint"),
    [
        ([[0, 1], [2, 3], [4, 0], [1, 2]], ""),
        ([[0, 1], [2, 0], [4, 0], [1, 2]], "a uses sample 0 again"),
        ([[0, 1], [2, 3], [4, 0], [1, 4]], "a uses sample 4 again"),
        ([[0, 1], [2], [4, 0], [1, 2]], "step 2 has 1 samples, not 2"),
    ],
)
def test_each_planned_step_must_be_full_and_repeat_no_sample_of_its_epoch(
    batches: list[list[int]], complaint: str
) -> None:
    """An epoch has two steps, and drops one of the five samples."""
    history = History([replace(start("a", 0.0, training=5), global_batch=2)])
    for number, samples in enumerate(batches, 1):
        history.absorb(draw("a", number, 1, number, samples))
        history.absorb(step("a", number + 0.5, 1, number, "a"))
    found = [violation.text.partition(", first")[0] for violation in samples_once(history).violations]
    assert found == ([complaint] if complaint else [])


def test_a_step_repeated_in_a_later_quorum_counts_with_its_last_draw() -> None:
    order = Stream(100, seed=0).indices([(0, 4)])
    history = History([start("a", 0.0)])
    history.absorb(draw("a", 1.0, 1, 1, order[2:4]))
    history.absorb(step("a", 1.1, 1, 1, "ab", committed=False))
    history.absorb(draw("a", 1.2, 2, 1, order[0:2]))
    history.absorb(step("a", 1.3, 2, 1, "a"))
    history.absorb(end("a", 2.0, "2-1", 2))
    assert samples_once(history).ok


def test_the_claim_fails_if_the_job_did_not_recover_from_a_fault() -> None:
    history = History([*together("ab", 1, range(1, 4), 0.0), *together("a", 2, range(4, 6), 1.0)])
    fault = Incident(kind="SIGKILL", victim="b", at=0.25, epoch=1)
    check = recovered([measure(history, fault)])
    assert not check.ok
    assert "did not rejoin" in check.detail
    stuck = recovered([measure(History(together("ab", 1, range(1, 4), 0.0)), fault)])
    assert "not all survivors resumed training" in stuck.detail
    assert recovered([]).ok
