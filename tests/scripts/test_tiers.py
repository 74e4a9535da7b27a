"""A long tier continues a stopped run, and says "passed" only of a piece whose tests have all passed.

The tests run the real make, git and pytest on a project whose Makefile has tiny pieces.
"""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from scripts import tiers
from tests.conftest import wait_until

ROOT = Path(__file__).parents[2]
pytestmark = pytest.mark.slow

MAKEFILE = f"""
export PYTEST_DISABLE_PLUGIN_AUTOLOAD = 1
export PYTHONPATH = {ROOT}
nightly-chaos emulated:
\t@{sys.executable} -m pytest -p tests.results test_$(@:nightly-%=%).py $(ARGS)
nightly-soak-planned:
\t@echo soak$(ARGS) >>build/ran; test ! -e build/broken
nightly-soak-shrinking:
\t@sleep 60 & echo $$! >build/pid; sleep 1; kill -TERM $$STOPPED; wait
"""
CHAOS = """
import os, pathlib, signal, time, pytest

@pytest.fixture(autouse=True)
def note(request):
    with open("build/ran", "a") as file:
        print(request.node.name, file=file)
    yield
    pathlib.Path("build/torn-down").write_text(request.node.name)

def test_a(): pass
def test_b(): assert not os.path.exists("build/broken")
def test_c():
    if stopped := os.getenv("STOPPED"):
        os.kill(int(stopped), signal.SIGTERM)
        time.sleep(60)
    if os.path.exists("build/stop"):
        os.kill(os.getppid(), signal.SIGKILL)
        os._exit(1)
def test_d(): pytest.skip("needs a moon")
"""


class Project:
    def __init__(self, root, capsys):
        self.root, self._capsys = root, capsys
        (root / "build").mkdir()
        self._git("init", "-q")
        files = {"Makefile": MAKEFILE, ".gitignore": "build\n__pycache__\n", "pytest.ini": ""}
        emulated = "import pytest\ndef test_gpu(): pytest.skip('needs a GPU')\n"
        self.commit(files | {"test_chaos.py": CHAOS, "test_emulated.py": emulated})

    def _git(self, *words):
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.org"]
        return subprocess.check_output(["git", *identity, *words], cwd=self.root, text=True).strip()

    def commit(self, files):
        for name, text in files.items():
            (self.root / name).write_text(text)
        self._git("add", ".")
        self._git("commit", "-qm", "change", "--allow-empty")
        self.head = self._git("rev-parse", "--short=8", "HEAD")

    def run(self, *names):
        """Return the exit code, and what has run."""
        (self.root / "build/ran").write_text("")
        code = tiers.run(self.root, "release", [*names])
        self.output = self._capsys.readouterr().out
        return code, (self.root / "build/ran").read_text().split()

    def row(self, name):
        """Return the result, the commits and the numbers of tests."""
        cells = re.search(rf"^\| {name} \|(.*)\|$", self.output, re.M)[1].split("|")
        result, commits, _, *numbers = map(str.strip, cells)
        return result, commits, " ".join(numbers).strip()


@pytest.fixture
def project(tmp_path, capsys):
    return Project(tmp_path, capsys)


def test_a_failure_counts_until_a_new_commit_passes_and_only_the_rest_runs_again(project):
    first = project.head
    (project.root / "build/broken").touch()
    assert project.run("nightly-soak-planned", "nightly-chaos") == (
        1,
        ["test_a", "test_b", "test_c", "test_d", "soak"],
    )
    assert project.row("nightly-chaos") == ("failed", first, "2 1 1")
    assert project.row("nightly-soak-planned") == ("failed", first, "")
    assert project.row("release-newest") == ("not run", "", "")
    assert "nightly-chaos failed in test_chaos.py::test_b" in project.output
    assert "nightly-chaos skipped 1: needs a moon" in project.output

    (project.root / "build/broken").unlink()
    assert project.run("nightly-chaos", "nightly-soak-planned") == (1, [])
    project.commit({})
    assert project.run("nightly-chaos", "nightly-soak-planned") == (0, ["test_b", "test_d", "soak"])
    assert project.row("nightly-chaos") == ("passed", f"{first}, {project.head}", "3 0 1")
    project.commit({})
    assert project.run("nightly-chaos", "nightly-soak-planned") == (0, [])
    assert f"other commits than {project.head}: nightly-chaos, nightly-soak-planned" in project.output


def test_an_interrupted_piece_continues_without_retrying_its_failure(project):
    for name in ("broken", "stop"):
        (project.root / "build" / name).touch()
    assert project.run("nightly-chaos", "nightly-soak-planned") == (1, ["test_a", "test_b", "test_c"])
    assert project.row("nightly-chaos") == ("interrupted", project.head, "1 1 0")
    for name in ("broken", "stop"):
        (project.root / "build" / name).unlink()
    assert project.run("nightly-chaos", "nightly-soak-planned") == (1, ["test_c", "test_d", "soak"])
    assert project.row("nightly-chaos") == ("failed", project.head, "2 1 1")


@pytest.fixture
def stopped_by_its_piece(monkeypatch):
    """Let the piece send SIGTERM to the run, with the handlers that a run from a terminal has."""
    monkeypatch.setenv("STOPPED", str(os.getpid()))
    before = {one: signal.signal(one, signal.default_int_handler) for one in (signal.SIGTERM, signal.SIGINT)}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.mark.usefixtures("stopped_by_its_piece")
def test_a_stopped_run_lets_pytest_tear_down(project):
    """The fixtures of the deployments must remove their namespaces and servers."""
    assert project.run("nightly-chaos") == (1, ["test_a", "test_b", "test_c"])
    assert (project.root / "build/torn-down").read_text() == "test_c"


@pytest.mark.usefixtures("stopped_by_its_piece")
def test_a_stopped_run_leaves_no_process_of_its_piece(project):
    """A soak that goes on would share the cores with the one that starts again."""
    assert project.run("nightly-soak-shrinking")[0] == 1
    assert project.row("nightly-soak-shrinking")[0] == "interrupted"
    command = Path("/proc", (project.root / "build/pid").read_text().strip(), "cmdline")
    wait_until(lambda: not (command.exists() and command.read_text()))


def test_a_failed_test_that_a_repair_has_renamed_counts_only_under_its_new_name(project):
    (project.root / "build/broken").touch()
    assert project.run("nightly-chaos")[0] == 1
    project.commit({"test_chaos.py": CHAOS.replace("test_b(): assert not", "test_e(): assert")})
    assert project.run("nightly-chaos") == (0, ["test_e", "test_d"])
    assert project.row("nightly-chaos")[::2] == ("passed", "3 0 1")


def test_a_piece_that_has_skipped_all_its_tests_has_not_passed(project):
    assert project.run("emulated")[0] == 1
    assert project.row("emulated") == ("failed", project.head, "0 0 1")


def test_no_piece_runs_on_uncommitted_code(project):
    (project.root / "test_chaos.py").write_text("def test_nothing(): pass\n")
    assert project.run("nightly-chaos") == (2, [])
    assert project.row("nightly-chaos")[0] == "not run"


def test_the_release_tier_has_each_piece_of_the_makefile():
    """A piece that the Makefile has and the tier lacks would never run."""
    words = ["make", "--silent", "--eval=pieces: ; @echo $(PIECES)", "pieces"]
    assert subprocess.check_output(words, cwd=ROOT, text=True).split() == tiers.TIERS["release"]


def test_the_workflows_run_each_piece_but_the_one_without_pins():
    def pieces(name):
        text = (ROOT / f".github/workflows/{name}.yml").read_text()
        return set(re.findall(r"^ {10}- (?:.*command: make )?([a-z-]+)", text, re.M))

    assert pieces("nightly") == set(tiers.TIERS["nightly"])
    hosted = pieces("check") | pieces("nightly") | pieces("release")
    assert hosted - {"quick-with"} == set(tiers.TIERS["release"]) - {"release-newest"}
