"""`ftkit bench steady` and `ftkit bench lightning` time ftkit beside each of their baselines."""

import json
import subprocess
import sys

import pytest

from ftkit.lab.bench.figures import interval


def test_more_turns_narrow_the_interval_of_a_median():
    """The binomial distribution gives the ranks 2 to 9 of 10 values, and 10 to 21 of 30."""
    assert interval([3, 1, 2]) == [2, 1, 3]
    assert interval(range(1, 11)) == [5.5, 2, 9]
    assert interval(range(1, 31)) == [15.5, 10, 21]


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(400)
@pytest.mark.usefixtures("fork_server")
@pytest.mark.parametrize(
    ("words", "baseline"),
    [
        ("steady --model tiny --nproc-per-group 2", "hsdp"),
        ("steady --model tiny --nproc-per-group 2 --unsharded --check-gradients", "ddp"),
        ("lightning", "ddp"),
    ],
)
def test_both_sides_are_timed(words, baseline):
    command = f"-m ftkit.cli.main bench {words} --pairs 2 --steps 3 --json"
    found = json.loads(subprocess.check_output([sys.executable, *command.split()]))
    assert (
        min(found[f"{baseline}_p50_ms"], found["step_p50_ms"], found["ratio_p50"], found["step_cpu_ms"]) > 0
    )
