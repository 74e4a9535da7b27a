"""Every name, parameter, flag, setting, JSON field and route of each release still exists."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.compat.archives import RELEASES, unpacked

ROOT = Path(__file__).resolve().parents[2]

ON_INSTANCES = {
    "name ftkit.chaos.proxy:Proxy.address",
    "name ftkit.chaos.proxy:Proxy.url",
    "name ftkit:Manager.replica_id",
    "name ftkit:Optimizer.committed",
    "name ftkit:Optimizer.defaults",
}
"""Former properties that are now attributes of the instance; `test_deprecated.py` reads them."""


def released_facts():
    return {fact for name in RELEASES for fact in unpacked(f"{name}/surface.txt").read_text().splitlines()}


def missing(released, offered):
    def is_offered(fact):
        kind, *words = fact.split()
        if fact in offered or fact in ON_INSTANCES or fact.endswith(" **"):
            return True
        if kind != "parameter" or len(words) == 3:
            return False
        return f"parameter {words[0]} **" in offered or any(x.startswith(f"{fact} ") for x in offered)

    return sorted(fact for fact in released if not is_offered(fact))


def offered_by(*parts):
    command = [sys.executable, "-m", "tests.compat.surface", *parts]
    ran = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert ran.returncode == 0, ran.stderr
    return set(ran.stdout.splitlines())


def is_long(fact):
    return fact.startswith(("json demo ", "json bench-"))


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_released_surface_is_still_offered():
    released = {fact for fact in released_facts() if not is_long(fact)}
    assert {fact.split()[0] for fact in released} == {
        *("name", "parameter", "setting", "variable", "flag", "json", "route")
    }
    assert not missing(
        released, offered_by("names", "settings", "commands", "transport_routes", "job_outputs")
    )


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(900)
def test_the_demo_and_the_benchmarks_print_the_released_json_fields():
    released = set(filter(is_long, released_facts()))
    assert released
    assert not missing(released, offered_by("long_outputs"))


def test_a_removed_name_and_a_moved_parameter_count_as_missing():
    released = {"name m:f", "name m:g", "parameter m:f a 0", "parameter m:f b", "parameter m:h c"}
    offered = {"name m:f", "parameter m:f b 0", "parameter m:f a 1", "parameter m:h **"}
    assert missing(released, offered) == ["name m:g", "parameter m:f a 0"]
