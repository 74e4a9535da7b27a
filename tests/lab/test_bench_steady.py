"""`ftkit bench steady` and `ftkit bench lightning` time ftkit beside each of their baselines."""

import json
import subprocess
import sys

import pytest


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
    assert min(found[f"{baseline}_p50_ms"], found["step_p50_ms"], found["ratio_p50"]) > 0
