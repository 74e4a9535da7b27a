"""The built package is complete, and can train in a clean environment."""

from __future__ import annotations

import re
import subprocess
import sys
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from typing import Any

import pytest

SCRIPT = Path(__file__).parents[2] / "scripts/package.py"


@pytest.fixture
def package() -> Any:
    spec = spec_from_file_location("package", SCRIPT)
    assert spec is not None
    assert spec.loader is not None
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.mark.parametrize(
    "remote",
    [
        "https://git.example.org/team/ftkit",
        "https://git.example.org/team/ftkit.git",
        "https://me:secret@git.example.org/team/ftkit.git",
        "git@git.example.org:team/ftkit.git",
        "ssh://git@git.example.org:2222/team/ftkit.git",
    ],
)
def test_the_project_page_is_derived_from_the_git_remote(package: Any, remote: str) -> None:
    assert package.page_of(remote) == "https://git.example.org/team/ftkit"


@pytest.mark.parametrize("remote", ["", "/home/me/ftkit", "../ftkit", "file:///home/me/ftkit"])
def test_a_remote_without_a_web_page_requires_the_repository_flag(package: Any, remote: str) -> None:
    with pytest.raises(SystemExit, match="--repository"):
        package.page_of(remote)


def test_the_readme_of_a_release_has_no_relative_links(package: Any) -> None:
    """Package indexes display the README, and cannot resolve relative links."""
    page = "https://git.example.org/team/ftkit"
    readme = package.with_links((SCRIPT.parents[1] / "README.md").read_text(encoding="utf-8"), page, "1.2.3")
    links = re.findall(r'\]\(([^)]*)\)|srcs?e?t?="([^"]*)"', readme)
    assert len(links) > 10
    assert all("".join(link).startswith(("https://", "#")) for link in links)
    assert f"({page}/blob/v1.2.3/ARCHITECTURE.md)" in readme
    assert f'"{page}/raw/v1.2.3/docs/site/pace-light.svg"' in readme


@pytest.mark.timeout(900)  # torch is installed once more
@pytest.mark.slow
@pytest.mark.extended
def test_the_package_trains_in_a_clean_environment() -> None:
    """A clone works even if the wheel or sdist omits a file, but users who install them have no clone."""
    ran = subprocess.run([sys.executable, str(SCRIPT)], check=False, capture_output=True, text=True)
    assert ran.returncode == 0, ran.stdout[-2000:] + ran.stderr[-6000:]
