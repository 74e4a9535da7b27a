"""The README's commands train its script, and its figures are those of the benchmarks.

tests/deploy/test_two_machines.py runs the commands for two machines.
"""

import re

import pytest

from ftkit.checkpoint.store import CheckpointStore
from tests.support import readme
from tests.support.pages import DOCS, follow

PAGE = "../README.md"
NUMBER = r"(?<![\w.,])\d+(?:[.,]\d+)*"


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "train.py").write_text(readme.SCRIPT, encoding="utf-8")
    return tmp_path


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
def test_the_readmes_script_trains_without_a_launcher(folder):
    assert re.findall(r"finished epoch (\d)", follow(PAGE, "python", folder)) == [*"01234"]


@pytest.mark.slow
def test_the_readmes_script_trains_on_three_replicas(folder):
    """Users copy this script first. The test uses no fork server, so it also covers a cold start."""
    output = follow(PAGE, "ftkit launch", folder)
    assert re.findall(r"finished epoch (\d)", output) == [*"01234"]
    assert "restart" not in output
    assert CheckpointStore(str(folder / "checkpoints")).checkpoints()[0].step == 35


@pytest.mark.extended
@pytest.mark.timeout(400)
def test_the_readmes_script_passes_the_check_of_a_port(folder):
    assert re.search(r"(?m)^kill and rejoin +ok", follow(PAGE, "ftkit check-port", folder, 390))


def test_the_readmes_figures_stand_in_the_benchmarks():
    """A figure that was measured again would otherwise stay in the README."""
    section = readme.TEXT.partition("\n## Results\n")[2].partition("\n## ")[0]
    page = (DOCS / "benchmarks.md").read_text(encoding="utf-8")

    def cells(text):
        return set(re.findall(NUMBER, " ".join(re.findall(r"(?m)^\|[^|]*(\|.*)", text))))

    assert len(cells(section)) >= 4
    assert cells(section) - {"1"} <= cells(page)  # The baseline of a ratio is 1.
    assert set(re.findall(NUMBER, section)) - {"1"} <= set(re.findall(NUMBER, page))
