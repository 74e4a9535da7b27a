"""A refused node learns the one part of its key that differs."""

import pytest

from ftkit.launcher.refusal import Difference, Names, find_difference


def with_slurm(run, job="default"):
    """Return the names that a node with Slurm's variables offers as node 1, and admits as node 0."""
    own, plain = Names(job, run, "trainer-0"), Names(job, "", "trainer-0")
    return [own, plain._replace(run_id="slurm\n")], [own, plain]


def by_hand(job="default"):
    own = Names(job, "", "trainer-0")
    return [own, own], [own, own._replace(run_id="slurm\n")]


@pytest.mark.parametrize(
    ("first", "other", "expected"),
    [
        (with_slurm("1"), with_slurm("2"), Difference.RUN),
        (with_slurm("1"), by_hand("other"), Difference.JOB),
        pytest.param(with_slurm("1"), by_hand(), Difference.TOKEN, id="a missing run id is admitted"),
        pytest.param(by_hand(), with_slurm("1"), Difference.TOKEN, id="so is a further one"),
    ],
)
def test_a_difference_that_node_0_would_admit_is_never_given_as_the_reason(first, other, expected):
    assert find_difference(first[1], [names.hashed() for names in other[0]]) is expected
