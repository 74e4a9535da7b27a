"""The scripts of the introductory pages, and an environment to run them in."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

DOCS = Path(__file__).resolve().parents[2] / "docs"


def snippets(page: str, language: str = "python") -> list[str]:
    text = (DOCS / page).read_text(encoding="utf-8")
    return re.findall(rf"^```{language}\n(.*?)^```", text, flags=re.S | re.M)


def command(page: str, start: str) -> str:
    """Return the page's only indented command that begins with `start`."""
    text = (DOCS / page).read_text(encoding="utf-8")
    (line,) = re.findall(rf"^    ({re.escape(start)}.*)", text, flags=re.M)
    return line


def follow(page: str, start: str, folder: Path, timeout_s: float = 100) -> str:
    """Run one of the page's commands in `folder`, and return its output. The command must succeed."""
    words = shlex.split(command(page, start))
    variables = dict(words.pop(0).split("=", 1) for word in [*words] if re.match(r"FTKIT_\w+=", word))
    program = {"python": [sys.executable], "ftkit": [sys.executable, "-m", "ftkit.cli.main"]}[words[0]]
    options = {"cwd": folder, "env": clean_environment(**variables), "timeout": timeout_s}
    ran = subprocess.run([*program, *words[1:]], capture_output=True, text=True, check=False, **options)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    return ran.stdout + ran.stderr


def clean_environment(**more: str) -> dict[str, str]:
    kept = {k: v for k, v in os.environ.items() if not k.startswith(("FTKIT_", "ETCDCTL_", "SLURM_"))}
    return {**kept, **more}
