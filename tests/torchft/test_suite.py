"""torchft's own tests pass under the switch, except those for which the manual gives a reason."""

import json
import re
from fnmatch import fnmatch
from pathlib import Path

import pytest

from tests.conftest import install_apart
from tests.torchft.packages import NIGHTLY

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.timeout(2400)]

PAGE = Path(__file__).parents[2] / "docs/torchft.md"
BY_TIMING = "test_join_timeout_behavior"
"""This test may pass on a fast machine. It counts as a failure anyway."""


def listed(heading):
    """Return the name patterns in the first column of a section's table, with each row's count."""
    section = PAGE.read_text(encoding="utf-8").split(f"### {heading}\n")[1].split("\n#")[0]
    rows = re.findall(r"^\| (`.+?`) \| (\d+) \| .+ \|$", section, re.MULTILINE)
    return [(re.findall(r"`(.+?)`", names), int(count)) for names, count in rows]


def test_nine_in_ten_pass_and_the_manual_explains_all_others(tmp_path, python_offline):
    packages = install_apart(tmp_path / "packages", *NIGHTLY)
    output = python_offline(tmp_path, "", "-m", "tests.torchft.suite", packages)
    results = [json.loads(line) for line in output.splitlines()]
    for name, verdict, why in results:
        assert verdict != "skip" or re.search("CUDA|GPU|NCCL|torchcomms|requires native", why), name
    ran = {name for name, verdict, _ in results if verdict != "skip"}
    failed = {name: why for name, verdict, why in results if verdict == "fail" or name.endswith(BY_TIMING)}

    internal = set()
    for modules, count in listed("Tests of torchft's internals"):
        names = {name for name in ran if name.startswith(tuple(f"{module}." for module in modules))}
        assert len(names) == count, modules
        internal |= names
    explained = set()
    for patterns, count in listed("Tests of behavior"):
        names = {name for name in ran - internal if any(fnmatch(name, f"*.{one}") for one in patterns)}
        assert len(names) == count, patterns
        explained |= names
    assert {name: why for name, why in failed.items() if name not in internal | explained} == {}
    assert explained - failed.keys() == set(), "these tests pass, so remove them from the manual"

    behavior = ran - internal
    assert len(behavior - explained) >= 0.9 * len(behavior)
    page = " ".join(PAGE.read_text(encoding="utf-8").split())
    assert f"{len(behavior - explained)} of these {len(behavior)} tests pass" in page
    assert f"{len(internal - failed.keys())} of these {len(internal)} tests pass" in page
