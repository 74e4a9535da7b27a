"""The end of a job: a restarted replica exits, and a rejoined replica commits no further step."""

from __future__ import annotations

import msgspec
import pytest

from ftkit.core import events as ev
from ftkit.core.model import FRESH, Departed, Finished, Quorum, QuorumMember, Run, Version
from tests.core.talk import Talk, none_of, only, record, ticket

LAST = Quorum(id=2, members=(QuorumMember("b", "b1", FRESH), QuorumMember("c", "c1", FRESH)), time=2000.0)
END = Finished(version=Version(2, 99), by="b", time=3000.0)
BEFORE, SINCE = Run(launched=1000.0), Run(launched=4000.0)


def come_back(
    end: Finished | None,
    run: Run = BEFORE,
    *,
    version: Version = FRESH,
    left: int = 0,
    others: dict[str, Version | None] | None = None,
    since: int | None = None,
) -> list[ev.Effect]:
    """Return the effects of `a`, which has just started after `b` and `c` have left.

    `others` are live members. Each requests a quorum with its version, unless that version is None.
    """
    talk = Talk(current=LAST)
    talk.hear(ev.Ready(record=record("a"), run=run))
    talk.change("finished", "", end)
    for name in "bc":
        talk.change("departed", name, Departed(replica_id=name, incarnation=f"{name}1", how="left"))
    for name, theirs in (others or {}).items():
        talk.change("members", name, record(name))
        if theirs is not None:
            talk.change("tickets", name, ticket(name, 3, theirs))
    effects = talk.hear(ev.Want(version=version, left=left, trains_since=since))
    talk.hold()
    assert talk.machine.ticket is not None
    return effects + talk.change("tickets", "a", talk.machine.ticket) + talk.tick(5.0)


@pytest.mark.parametrize(
    ("run", "by"),
    [
        (BEFORE, ""),
        (Run(), ""),
        (Run(), "slurm-7.0"),
        (Run(id="slurm-7.0"), "slurm-7.0"),
    ],
    ids=["launched before the end", "nobody says anything", "started by hand in Slurm's run", "the same run"],
)
def test_a_replica_that_restarts_after_the_end_exits(run: Run, by: str) -> None:
    """It would otherwise repeat all steps alone, and might overwrite the result."""
    effects = come_back(Finished(version=END.version, run_id=by, time=END.time), run)
    assert only(effects, ev.Leave).what == "finished"
    assert none_of(effects, ev.PutQuorum)


def test_several_restarted_replicas_do_not_restart_the_job_together() -> None:
    """Each replica could mistake the others for a running job."""
    assert only(come_back(END, others={"d": FRESH}), ev.Leave).what == "finished"


def test_a_replica_that_restarts_from_the_final_checkpoint_exits() -> None:
    """It runs the same command as the other replicas, which finished at this step."""
    assert only(come_back(END, version=Version(1, 99)), ev.Leave).what == "finished"


def test_a_replica_that_was_suspended_while_the_job_finished_exits() -> None:
    """It was in an earlier quorum, and would otherwise wait for the others or train alone."""
    assert only(come_back(END, version=Version(1, 40), left=1), ev.Leave).what == "finished"


@pytest.mark.parametrize(
    ("end", "run", "version", "left"),
    [
        (None, BEFORE, FRESH, 0),
        (END, SINCE, FRESH, 0),
        (END, Run(id="slurm-8.0"), FRESH, 0),
        (END, Run(training=1), FRESH, 0),
        (END, Run(), Version(1, 99), 0),
        (END, BEFORE, Version(1, 100), 0),
        (END, BEFORE, Version(1, 98), 2),
    ],
    ids=[
        "all failed or were asked to leave",
        "a later launch",
        "another run",
        "the next model of a script",
        "by hand from a checkpoint of the end, to train longer",
        "from a later checkpoint",
        "it was there, but missed the last vote",
    ],
)
def test_training_starts_or_continues_in_all_other_cases(
    end: Finished | None, run: Run, version: Version, left: int
) -> None:
    effects = come_back(end, run, version=version, left=left)
    assert none_of(effects, ev.Leave)
    assert [e for e in effects if isinstance(e, ev.PutQuorum)]


@pytest.mark.parametrize("theirs", [None, Version(2, 99)], ids=["still at work", "about to train longer"])
def test_a_restarted_replica_joins_members_that_are_still_active(theirs: Version | None) -> None:
    """One member may have finished while another still saves the result or has more steps to make."""
    assert none_of(come_back(END, others={"b": theirs}), ev.Leave)


def test_the_end_is_recorded_on_exit_only_if_training_has_finished() -> None:
    """A member that is drained or killed leaves its work to the next replica."""
    for goodbye in (ev.Goodbye(version=Version(2, 99), finished=True), ev.Goodbye(version=Version(2, 50))):
        talk = Talk()
        talk.hear(ev.Ready(record=record("a"), run=Run(id="night")))
        end = only(talk.hear(goodbye), ev.Depart).finished
        assert (end is not None) == goodbye.finished
        if end is not None:
            assert (end.version, end.run_id, end.by) == (Version(2, 99), "night", "a")


@pytest.mark.parametrize(
    ("since", "finisher_since", "finished_at"),
    [(40, 0, 99), (0, 0, None), (0, 40, None), (60, 40, 99)],
    ids=["it has rejoined", "it has more data", "the rejoined replica ends early", "it has rejoined later"],
)
def test_the_replica_that_has_trained_longer_decides_where_the_job_ends(since, finisher_since, finished_at):
    end = msgspec.structs.replace(END, trains_since=finisher_since)
    proposal = only(come_back(end, version=END.version, left=2, since=since), ev.PutQuorum)
    assert proposal.quorum.finished_at == finished_at
    assert proposal.finished_revision


def test_a_restarted_replica_without_a_ticket_is_not_taken_for_a_member_that_trains():
    talk = Talk(current=LAST)
    talk.change("finished", "", END)
    talk.change("members", "b", msgspec.structs.replace(record("b"), incarnation="b2"))
    assert only(talk.hear(ev.Want(version=FRESH)), ev.Leave).what == "finished"
