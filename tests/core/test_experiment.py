"""Two experiments never merge silently, and the replicas of one job are never kept apart."""

import pytest
from msgspec.structs import replace

from ftkit.core.declaration import Declaration
from ftkit.core.experiment import (
    DIRECTORY,
    REVISION,
    Experiment,
    agree_to_retune,
    for_checkpoint,
    judge_checkpoint,
    judge_finished,
    judge_live,
    state_tuning,
    waits_for_name,
)

SAME, OTHER = True, False
FACTS = {"the argument --data": "x"}
FIRST = Experiment(
    replica_id="a", command="x", facts=FACTS, options={"lr": "0.1"}, series="s", launch="1", revision=REVISION
)
RATE = {"options": {"lr": "0.2"}}
ARGUMENTS = {"command": "y", "facts": {"the argument --data": "y"}}
FILE, EDITED = {"files": {"run.yaml": "a"}}, {"files": {"run.yaml": "b"}}
NAMED = {"is_named": True, "has_named_job": True}
NUMBERED = {"is_named": True}
OWN_NUMBER = {"numbered": {"the argument --data": "#"}}
ACCEPTED = {"accepts_changes": True, "tuning": "t"}
GIVEN = {"run_id": "7", "has_given_run": True}
PODS = GIVEN | {"submission": "7"}
SLURM_1, SLURM_2 = ({"run_id": f"slurm-{n}.0", "submission": f"slurm-{n}", "attempt": f"{n}.0"} for n in "12")
ARRAY_1, ARRAY_2 = (one | {"run_id": one["submission"]} for one in (SLURM_1, SLURM_2))
NEXT_TASK, REQUEUED = {"attempt": "3.0"}, {"attempt": "1.1"}


def second(**changes):
    return replace(FIRST, **{"replica_id": "b", "series": "", "launch": "2", **changes})


@pytest.mark.parametrize(
    ("first", "changes", "is_same"),
    [
        pytest.param({}, {}, SAME, id="by hand"),
        pytest.param({}, NAMED | RATE, OTHER, id="another rate"),
        pytest.param({}, NAMED | ARGUMENTS, OTHER, id="other data"),
        pytest.param(FILE, NAMED | EDITED, OTHER, id="an edited file"),
        pytest.param({}, RATE | ARGUMENTS | ACCEPTED, SAME, id="an accepted change"),
        pytest.param({}, RATE | ACCEPTED | {"tuning": ""}, OTHER, id="a rate that could not be applied"),
        pytest.param(OWN_NUMBER, ARGUMENTS | OWN_NUMBER, SAME, id="each replica's number"),
        pytest.param({}, ARGUMENTS | OWN_NUMBER, OTHER, id="a value that is only one replica's number"),
        pytest.param({"revision": 1}, ARGUMENTS | OWN_NUMBER, SAME, id="a number and a peer of 0.9"),
        pytest.param({}, {"facts": FACTS | {DIRECTORY: "z"}}, SAME, id="another mount point"),
        pytest.param(ARRAY_1, ARRAY_1 | NEXT_TASK, SAME, id="an array"),
        pytest.param(ARRAY_1, ARRAY_1 | NEXT_TASK | ARGUMENTS, OTHER, id="a sweep in an array"),
        pytest.param(ARRAY_1, ARRAY_1 | REQUEUED | ARGUMENTS, OTHER, id="its task that has never joined"),
        pytest.param(ARRAY_1, ARRAY_2, SAME, id="one command in two arrays"),
        pytest.param(GIVEN, GIVEN | ARGUMENTS, OTHER, id="a run id that is still exported"),
        pytest.param(PODS, PODS | ARGUMENTS, SAME, id="Kubernetes and Ray"),
        pytest.param(PODS, PODS | RATE, OTHER, id="pods with two rates"),
        pytest.param({}, ARGUMENTS | {"launch": "1"}, SAME, id="one launcher"),
        pytest.param({}, ARGUMENTS | {"first": FIRST}, SAME, id="a restart whose first start was right"),
        pytest.param({}, ACCEPTED | {"is_standalone": True}, OTHER, id="--standalone"),
        pytest.param({"trial": "1"}, ACCEPTED | {"trial": "2"}, OTHER, id="two workers of a study"),
        pytest.param({}, NAMED | RATE | {"training": 1}, SAME, id="the script's next training"),
        pytest.param({}, NAMED | {"options": {"default lr": "0.2"}}, SAME, id="an optimizer with state"),
        pytest.param({"facts": {}}, NAMED, SAME, id="a peer of 0.7"),
        pytest.param({"facts": {}}, NAMED | ARGUMENTS, OTHER, id="a peer of 0.7 with other arguments"),
    ],
)
def test_a_start_joins_only_its_own_experiment(first, changes, is_same):
    assert judge_live(second(**changes), [replace(FIRST, **first)], None).is_same is is_same


def test_a_member_s_automatic_restart_is_admitted_but_a_known_name_is_no_excuse():
    changed = second(**RATE, **ARGUMENTS)
    assert judge_live(changed, [FIRST], second(series="s")).is_same
    assert not judge_live(changed, [FIRST], second(series="yesterday")).is_same
    assert not judge_live(changed, [FIRST], second(series="s", launch="0")).is_same
    task = second(series="s", launch="0", **ARRAY_1)
    assert judge_live(replace(changed, **ARRAY_1 | REQUEUED), [FIRST], task).is_same
    assert not judge_live(replace(changed, **ARRAY_1), [FIRST], task).is_same
    assert not judge_live(replace(changed, **ARRAY_2 | REQUEUED), [FIRST], task).is_same


def test_the_closest_member_counts_during_a_rolling_update():
    changed = second(**RATE, **ARGUMENTS)
    assert judge_live(changed, [FIRST, replace(changed, replica_id="c", launch="3")], None) == (True, "", "")


def test_new_hyperparameters_apply_when_all_members_have_them_and_one_has_accepted_them():
    old, new, accepted = (state_tuning(second(**one)) for one in ({"tuning": "o"}, {"tuning": "t"}, ACCEPTED))
    assert agree_to_retune([new, accepted])
    assert not agree_to_retune([old, accepted])
    assert not agree_to_retune([new, new])
    assert not agree_to_retune([state_tuning(second(accepts_changes=True))])


@pytest.mark.parametrize(
    ("before", "has_ended", "changes", "is_late"),
    [
        pytest.param({}, False, {}, True, id="a restart by hand"),
        pytest.param({}, False, ARGUMENTS, False, id="another command under a crashed replica's name"),
        pytest.param(ARRAY_1, False, ARRAY_1 | REQUEUED | RATE, True, id="a requeue after an edit"),
        pytest.param(GIVEN, False, GIVEN | RATE | ACCEPTED, False, id="a new rate after a crash"),
        pytest.param({}, True, {"launch": "0"}, True, id="a restart in place"),
        pytest.param({}, True, {}, False, id="a repeated command"),
        pytest.param({}, True, NUMBERED, False, id="a second run against one lighthouse"),
        pytest.param({}, True, NAMED, True, id="a repeated command of a named job"),
        pytest.param(ARGUMENTS, True, NAMED | ARGUMENTS, True, id="the same with arguments per replica"),
        pytest.param({}, True, NAMED | ARGUMENTS, False, id="a named job with new arguments"),
        pytest.param(FILE, True, NAMED | EDITED, False, id="a named job with an edited configuration"),
        pytest.param(GIVEN, True, GIVEN, True, id="a requeue after the end"),
        pytest.param(GIVEN, True, GIVEN | RATE, False, id="a new rate without a new run id"),
        pytest.param(GIVEN, True, GIVEN | ARGUMENTS, False, id="more epochs without a new run id"),
        pytest.param(None, False, GIVEN | NAMED | ARGUMENTS, False, id="the same on another host"),
        pytest.param(None, False, PODS | NUMBERED | ARGUMENTS, True, id="a late pod with its own arguments"),
        pytest.param(None, False, {"launch": "1"}, True, id="a slow replica of the same launcher"),
        pytest.param(None, False, ARRAY_1, True, id="a task that has waited in the queue"),
        pytest.param(None, False, ARRAY_1 | ARGUMENTS, False, id="the next task of a sweep"),
        pytest.param(None, False, NAMED | RATE, False, id="the next task of a named sweep"),
        pytest.param({"series": "yesterday"}, False, {}, False, id="a member of an earlier job"),
    ],
)
def test_only_a_late_replica_of_the_finished_run_exits_with_0(before, has_ended, changes, is_late):
    earlier = None if before is None else second(**{"series": "s", "launch": "0", **before})
    own = second(**changes)
    last = replace(FIRST, run_id=own.run_id, has_given_run=own.has_given_run, submission=own.submission)
    assert is_late == judge_finished(own, last, earlier, has_ended=has_ended).is_same


@pytest.mark.parametrize(
    ("changes", "is_same"),
    [
        pytest.param(ARRAY_2 | {"facts": FACTS | {DIRECTORY: "z"}}, SAME, id="a new submission with a copy"),
        pytest.param(ARGUMENTS | {"launch": "1"}, SAME, id="a restart in place"),
        pytest.param(ARRAY_1 | REQUEUED | ARGUMENTS, SAME, id="a requeue"),
        pytest.param(ARRAY_1 | ARGUMENTS, OTHER, id="the next command of a batch script"),
        pytest.param(ARRAY_1 | NEXT_TASK | ARGUMENTS, OTHER, id="the next task of a sweep"),
        pytest.param(ARGUMENTS | {"first": FIRST}, SAME, id="a restart before its launch has saved"),
        pytest.param(ARGUMENTS | {"first": second(**ARGUMENTS)}, OTHER, id="a restart after a refusal"),
        pytest.param(GIVEN | ARGUMENTS, OTHER, id="an edit"),
        pytest.param(ARRAY_2 | RATE, OTHER, id="a new rate"),
        pytest.param(RATE | ARGUMENTS | ACCEPTED, SAME, id="an accepted change"),
        pytest.param({"launch": "1", "training": 1}, OTHER, id="the next training in the same directory"),
        pytest.param({"launch": "1", "trial": "2"}, OTHER, id="the next trial in the same directory"),
    ],
)
def test_a_checkpoint_outlives_its_run_and_its_place(changes, is_same):
    stored = for_checkpoint(replace(FIRST, trial="1", **ARRAY_1 | GIVEN))
    assert judge_checkpoint(second(**changes), stored).is_same is is_same


def test_a_restarted_search_that_declares_another_trial_is_refused():
    first, other = (replace(FIRST, config=Declaration({"width": one})) for one in "12")
    assert not judge_checkpoint(other, for_checkpoint(first)).is_same


def test_only_a_scheduler_s_replacement_waits_for_a_name_that_is_in_use():
    holder, placed = second(**ARRAY_1), second(is_placed=True, **ARRAY_1)
    assert waits_for_name(placed, holder, [])
    assert waits_for_name(placed, second(**ARRAY_2), [holder])
    assert waits_for_name(replace(placed, run_id="slurm-1.1"), second(**SLURM_1), [])
    assert not waits_for_name(replace(placed, **ARRAY_2), holder, [holder])
    assert not waits_for_name(holder, holder, [])
