"""Two experiments never merge silently, and the replicas of one job are never kept apart."""

import pytest
from msgspec.structs import replace

from ftkit.core.experiment import Experiment, objection_to_exiting, objection_to_joining

FIRST = Experiment(replica_id="a", command="x", options={"lr": "0.1"}, series="s", launch="1")
RATE = {"options": {"lr": "0.2"}}
ARGUMENTS = {"command": "y"}
FILE, EDITED = {"files": {"run.yaml": "a"}}, {"files": {"run.yaml": "b"}}
NAMED = {"is_named": True}
GIVEN = {"run_id": "7", "has_given_run": True}
SLURM_1, SLURM_2 = {"run_id": "slurm-1.0"}, {"run_id": "slurm-2.0"}


def second(**changes):
    return replace(FIRST, **{"replica_id": "b", "series": "", "launch": "2", **changes})


@pytest.mark.parametrize(
    ("first", "changes", "verdict"),
    [
        pytest.param({}, {}, "joins", id="by hand"),
        pytest.param({}, RATE, "refused", id="by hand with another rate"),
        pytest.param({}, ARGUMENTS, "warned", id="by hand with arguments per replica"),
        pytest.param(SLURM_1, SLURM_1 | RATE, "refused", id="a sweep in an array"),
        pytest.param(SLURM_1, SLURM_1 | ARGUMENTS, "warned", id="an array with arguments per replica"),
        pytest.param(SLURM_1, SLURM_2, "warned", id="one command in two Slurm jobs"),
        pytest.param(SLURM_1, SLURM_2 | ARGUMENTS, "refused", id="two commands in two Slurm jobs"),
        pytest.param(SLURM_1, SLURM_2 | NAMED, "joins", id="named replicas in two Slurm jobs"),
        pytest.param(SLURM_1, SLURM_2 | NAMED | RATE, "warned", id="a named replica with another rate"),
        pytest.param(SLURM_1 | FILE, SLURM_2 | EDITED, "refused", id="two configurations in two Slurm jobs"),
        pytest.param(SLURM_1, {}, "joins", id="a replica that is added by hand"),
        pytest.param(GIVEN, GIVEN | ARGUMENTS, "joins", id="Kubernetes and Ray"),
        pytest.param(GIVEN, GIVEN | RATE, "warned", id="one run id with two rates"),
        pytest.param({}, ARGUMENTS | {"launch": "1"}, "joins", id="one launcher"),
        pytest.param({}, RATE | {"training": 1}, "joins", id="the script's next training"),
        pytest.param(
            {}, {"options": {"default lr": "0.2"}}, "joins", id="an optimizer that has loaded state"
        ),
    ],
)
def test_only_a_replica_that_nothing_ties_to_the_job_is_refused(first, changes, verdict):
    found = objection_to_joining(second(**changes), [replace(FIRST, **first)], None)
    assert verdict == ("joins" if found is None else "refused" if found.is_refusal else "warned")


def test_a_rolling_change_is_admitted_but_an_earlier_job_on_the_same_host_is_no_excuse():
    changed = second(**RATE, **ARGUMENTS)
    assert objection_to_joining(second(**ARGUMENTS), [FIRST], second(series="s")) is None
    assert not objection_to_joining(changed, [FIRST], second(series="s")).is_refusal
    assert objection_to_joining(changed, [FIRST], second(series="yesterday")).is_refusal
    assert objection_to_joining(changed, [FIRST, replace(changed, replica_id="c")], None) is None


@pytest.mark.parametrize(
    ("before", "was_at_end", "changes", "is_late"),
    [
        pytest.param({}, False, RATE | ARGUMENTS, True, id="a restart during a rolling change"),
        pytest.param({}, True, {"launch": "0"}, True, id="a restart in place"),
        pytest.param({}, True, {}, False, id="a repeated command"),
        pytest.param({}, True, NAMED, True, id="a repeated command of a named job"),
        pytest.param(ARGUMENTS, True, NAMED | ARGUMENTS, True, id="the same with arguments per replica"),
        pytest.param({}, True, NAMED | ARGUMENTS, False, id="a named job with new arguments"),
        pytest.param(FILE, True, NAMED | EDITED, False, id="a named job with an edited configuration"),
        pytest.param(GIVEN, True, GIVEN | RATE, False, id="a new rate without a new run id"),
        pytest.param(GIVEN, True, GIVEN | ARGUMENTS, True, id="a requeue with the time in an argument"),
        pytest.param(None, False, {"launch": "1"}, True, id="a slow replica of the same launcher"),
        pytest.param(None, False, SLURM_1, True, id="a task that has waited in the queue"),
        pytest.param(None, False, SLURM_1 | ARGUMENTS, False, id="the next task of a sweep"),
        pytest.param(None, False, NAMED | ARGUMENTS, True, id="a late replica with its own arguments"),
        pytest.param(None, False, NAMED | RATE, False, id="the next task of a named sweep"),
        pytest.param({"series": "yesterday"}, False, {}, False, id="a member of an earlier job"),
    ],
)
def test_only_a_late_replica_of_the_finished_run_exits_with_0(before, was_at_end, changes, is_late):
    earlier = None if before is None else second(**{"series": "s", "launch": "0", **before})
    assert is_late != bool(objection_to_exiting(second(**changes), FIRST, earlier, was_at_end=was_at_end))
