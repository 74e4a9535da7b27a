"""`ftkit check-port` undoes what a script does to files, and touches no other file."""

import subprocess
import sys
import textwrap

import pytest

from ftkit.portcheck import files
from ftkit.portcheck.logs import OpenFiles

HEAD = """
import os, shutil, sys, tempfile
from pathlib import Path
from ftkit.portcheck import files
folder = Path(sys.argv[1])
sys.addaudithook(lambda event, args: files.audit(folder, event, args))
"""


@pytest.fixture
def home(tmp_path):
    home = tmp_path / ".hidden" / "home"
    (home / "out" / "step-1").mkdir(parents=True)
    (home / "out" / "step-1" / "weights").write_text("old weights")
    (home / "last.pt").write_text("the user's")
    (home / "latest").symlink_to("last.pt")
    return home


def run(home, name, source):
    folder = home.parents[1] / "check" / name
    folder.mkdir(parents=True, exist_ok=True)
    subprocess.run([sys.executable, "-c", HEAD + textwrap.dedent(source), folder], cwd=home, check=True)
    return folder


def contents(home):
    return {
        str(path.relative_to(home)): (path.is_symlink(), path.is_file() and path.read_text())
        for path in home.rglob("*")
    }


CHANGES = """
    Path("latest").write_text("through a link")
    os.remove("latest")
    os.symlink("out", "latest")
    Path("last.tmp").write_text("new")
    os.replace("last.tmp", "last.pt")
    os.makedirs("logs/version_0")
    Path("logs/version_0/events").write_text("new")
    for name in ("step-2", "step-3"):
        os.mkdir("out/.staging")
        Path("out/.staging/weights").write_text("new")
        os.rename("out/.staging", f"out/{name}")
    shutil.rmtree("out/step-1")
    shutil.rmtree("out/step-2")
"""


def test_created_replaced_and_deleted_files_are_put_back(home):
    before = contents(home)
    folder = run(home, "first", CHANGES)
    assert contents(home) != before
    files.undo(folder)
    assert contents(home) == before


def test_the_files_of_other_programs_and_caches_stay(home):
    source = """
        os.makedirs("logs/version_0")
        os.mkdir(".cache")
        Path(".cache/download").write_text("large")
        open("last.pt", "a").close()
        tempfile.NamedTemporaryFile(dir=".").close()
    """
    folder = run(home, "first", source)
    for name in ("logs/notes", "notes", "last.pt"):
        (home / name).write_text("written meanwhile")
    expected = contents(home)
    del expected["logs/version_0"]
    files.undo(folder)
    assert contents(home) == expected


def test_a_resumed_run_finds_the_files_from_the_time_of_the_fault(home):
    before = contents(home)
    first = run(home, "first", CHANGES + """    files.backup(folder); Path("last.pt").write_text("late")""")
    files.undo(first)
    second = first.with_name("second")
    second.mkdir()
    files.restore_backup(first, second)
    for name in ("last.pt", "logs/version_0/events", "latest/step-3/weights"):
        assert (home / name).read_text() == "new"
    files.undo(second)
    assert contents(home) == before


@pytest.mark.parametrize(("mode", "line"), [("a", "1"), ("w", "1"), ("ab", b"1")])
def test_only_later_writes_through_the_watched_file_extend_a_log(tmp_path, mode, line):
    """A line may stay in the buffer until the exit, and another replica may have the same file open."""
    path, watched = tmp_path / "log", OpenFiles()
    with path.open(mode) as file:
        watched.add(file)
        file.write(line)
        assert not watched.extended()
        path.write_text("from another replica")
        assert not watched.extended()
        file.write(line)
        assert watched.extended() == {str(path)}
    assert not watched.extended()
