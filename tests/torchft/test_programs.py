"""No generated torchft program differs silently under the switch."""

import json

import pytest

from tests.conftest import install_apart
from tests.torchft.packages import NIGHTLY
from tests.torchft.program import generate
from tests.torchft.programs import judge


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(1800)
def test_each_difference_from_torchft_is_named(tmp_path, python_offline):
    packages = install_apart(tmp_path / "packages", *NIGHTLY)
    output = python_offline(tmp_path, "", "-m", "tests.torchft.programs", packages, "0:24")
    results = [json.loads(line) for line in output.splitlines()]
    assert len(results) == 24
    unexplained = [result for result in results if result[2] in ("silent", "void")]
    assert not unexplained, "\n".join(map(json.dumps, unexplained))


def test_the_judge_accepts_no_wrong_numbers_and_no_unrelated_warning():
    def verdict(theirs, ours, said="", subclass="group"):
        program = generate(0) | {"spares": None, "state": "callbacks", "subclass": subclass}
        both = {"called": [], "is_late": False, "said": said}
        runs = [{"ends": ends, "has_trained": any(ends), **both} for ends in (theirs, ours)]
        return judge(program, *runs, lambda _: [[1.0]])[0]

    right, wrong, diverged = [[1.0], [1.0]], [[2.0], [2.0]], [[1.0], [2.0]]
    assert [verdict(right, right), verdict(diverged, right)] == ["same", "repaired"]
    assert verdict(right, [None, None], "Group overrides allreduce") == "named"
    assert verdict(right, [None, None], "Group overrides allreduce", subclass=None) == "silent"
    assert verdict(wrong, right, "Group overrides allreduce") == "silent"
    assert verdict(right, wrong, "Group overrides allreduce") == "silent"
    assert verdict(right, wrong, "this replica was a spare") == "silent"
    assert {verdict(diverged, wrong), verdict(diverged, diverged), verdict(right, [[1.0], None])} == {
        "silent"
    }
