"""Two experiments never merge silently, and the replicas of one job are never kept apart."""

import re
from pathlib import Path

import pytest
from msgspec.structs import replace

from ftkit.core.experiment import (
    DIRECTORY,
    RULE,
    Experiment,
    Relation,
    for_checkpoint,
    judge_checkpoint,
    judge_finished,
    judge_live,
    waits_for_name,
)

SAME, UNKNOWN, OTHER = Relation
FACTS = {"the argument --data": "x"}
FIRST = Experiment(replica_id="a", command="x", facts=FACTS, options={"lr": "0.1"}, series="s", launch="1")
RATE = {"options": {"lr": "0.2"}}
ARGUMENTS = {"command": "y", "facts": {"the argument --data": "y"}}
FILE, EDITED = {"files": {"run.yaml": "a"}}, {"files": {"run.yaml": "b"}}
NAMED = {"is_named": True, "has_named_job": True}
NUMBERED = {"is_named": True, "has_named_replica": True}
GIVEN = {"run_id": "7", "has_given_run": True}
SLURM_1, SLURM_2 = {"run_id": "slurm-1.0"}, {"run_id": "slurm-2.0"}
ARRAY_1, ARRAY_2 = {"run_id": "slurm-1"}, {"run_id": "slurm-2"}


def second(**changes):
    return replace(FIRST, **{"replica_id": "b", "series": "", "launch": "2", **changes})


@pytest.mark.parametrize(
    ("first", "changes", "relation"),
    [
        pytest.param({}, {}, UNKNOWN, id="by hand"),
        pytest.param({}, NAMED, SAME, id="by hand in a named job"),
        pytest.param({}, RATE, OTHER, id="by hand with another rate"),
        pytest.param({}, ARGUMENTS, UNKNOWN, id="by hand with arguments per replica"),
        pytest.param(ARRAY_1, ARRAY_1, SAME, id="an array"),
        pytest.param(ARRAY_1, ARRAY_1 | RATE, OTHER, id="a sweep in an array"),
        pytest.param(ARRAY_1, ARRAY_1 | ARGUMENTS, UNKNOWN, id="an array with arguments per replica"),
        pytest.param(ARRAY_1, ARRAY_2 | NAMED, UNKNOWN, id="one command in two arrays"),
        pytest.param(ARRAY_1, ARRAY_2 | NAMED | ARGUMENTS, OTHER, id="two commands in two arrays"),
        pytest.param(SLURM_1, SLURM_2, UNKNOWN, id="one command in two Slurm jobs"),
        pytest.param(SLURM_1, SLURM_2 | ARGUMENTS, OTHER, id="two commands in two Slurm jobs"),
        pytest.param(SLURM_1, SLURM_2 | NAMED, SAME, id="named replicas in two Slurm jobs"),
        pytest.param(SLURM_1, SLURM_2 | NAMED | RATE, UNKNOWN, id="a named replica with another rate"),
        pytest.param(SLURM_1 | FILE, SLURM_2 | EDITED, OTHER, id="two configurations in two Slurm jobs"),
        pytest.param(GIVEN, GIVEN | ARGUMENTS, SAME, id="Kubernetes and Ray"),
        pytest.param(GIVEN, GIVEN | RATE, UNKNOWN, id="one run id with two rates"),
        pytest.param({}, ARGUMENTS | {"launch": "1"}, SAME, id="one launcher"),
        pytest.param({}, NAMED | {"is_standalone": True}, OTHER, id="--standalone"),
        pytest.param({"trial": "1"}, NAMED | {"trial": "2"}, OTHER, id="two workers of a study"),
        pytest.param({}, NAMED | RATE | {"training": 1}, SAME, id="the script's next training"),
        pytest.param({}, NAMED | {"options": {"default lr": "0.2"}}, SAME, id="an optimizer with state"),
        pytest.param({"facts": {}}, NAMED, SAME, id="a peer of 0.7"),
        pytest.param({"facts": {}}, NAMED | ARGUMENTS, UNKNOWN, id="a peer of 0.7 with other arguments"),
    ],
)
def test_the_answer_follows_from_the_ties_and_the_differences(first, changes, relation):
    assert judge_live(second(**changes), [replace(FIRST, **first)], None).relation is relation


def test_a_rolling_change_is_admitted_but_a_known_name_is_no_excuse_for_another_run():
    changed, first = second(**RATE, **ARGUMENTS), replace(FIRST, **ARRAY_1)
    assert judge_live(changed, [FIRST], second(series="s")).relation is UNKNOWN
    assert judge_live(changed, [FIRST], second(series="yesterday")).relation is OTHER
    updated = [FIRST, replace(changed, replica_id="c")]
    assert judge_live(replace(changed, **NAMED), updated, None).relation is SAME
    queued = second(series="s", **ARRAY_1)
    assert judge_live(second(**ARRAY_2, **ARGUMENTS), [first], queued).relation is OTHER
    assert judge_live(second(**ARRAY_1, **ARGUMENTS), [replace(FIRST, **ARRAY_2)], queued).relation is UNKNOWN


@pytest.mark.parametrize(
    ("before", "has_ended", "changes", "is_late"),
    [
        pytest.param({}, False, {}, True, id="a restart by hand"),
        pytest.param({}, False, ARGUMENTS, False, id="another command under a crashed replica's name"),
        pytest.param(ARRAY_1, False, ARRAY_1 | RATE | ARGUMENTS, True, id="a requeue after an edit"),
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
        pytest.param(None, False, GIVEN | NUMBERED | ARGUMENTS, True, id="a late pod with its own arguments"),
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
    last = replace(FIRST, run_id=own.run_id, has_given_run=own.has_given_run)
    assert is_late == (judge_finished(own, last, earlier, has_ended=has_ended).relation is SAME)


@pytest.mark.parametrize(
    ("changes", "relation"),
    [
        pytest.param(ARRAY_2 | {"facts": FACTS | {DIRECTORY: "z"}}, SAME, id="a new submission with a copy"),
        pytest.param(ARGUMENTS | {"launch": "1"}, SAME, id="a restart in place"),
        pytest.param(GIVEN | ARGUMENTS, UNKNOWN, id="an edit"),
        pytest.param(ARRAY_2 | RATE, UNKNOWN, id="a new rate"),
        pytest.param({"launch": "1", "training": 1}, UNKNOWN, id="the next training in the same directory"),
        pytest.param({"launch": "1", "trial": "2"}, OTHER, id="the next trial in the same directory"),
    ],
)
def test_a_checkpoint_outlives_its_run_and_its_place(changes, relation):
    stored = for_checkpoint(replace(FIRST, trial="1", **GIVEN))
    assert judge_checkpoint(second(**changes), stored).relation is relation
    assert judge_checkpoint(second(**changes), None).relation is UNKNOWN


def test_only_a_scheduler_s_replacement_waits_for_a_name_that_is_in_use():
    holder, placed = second(**ARRAY_1), second(is_placed=True, **ARRAY_1)
    assert waits_for_name(placed, holder, [])
    assert waits_for_name(placed, second(**ARRAY_2), [holder])
    assert waits_for_name(replace(placed, run_id="slurm-1.1"), second(**SLURM_1), [])
    assert not waits_for_name(replace(placed, **ARRAY_2), holder, [holder])
    assert not waits_for_name(holder, holder, [])


def test_the_manual_prints_the_rule():
    page = (Path(__file__).parents[2] / "docs" / "sweeps.md").read_text()
    rows = re.findall(r"(?m)\| (same|unknown|other) \| (\w+) \| (\w+) \|$", page)
    assert rows == [tuple(relation.name.lower() for relation in row) for row in RULE.values()]
