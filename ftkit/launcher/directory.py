"""Keep a launcher in its working directory, even if a deployment replaces that directory."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping


class WorkingDirectory:
    """The paths of the directory in which the command was started. A process itself holds only its inode."""

    def __init__(self, env: Mapping[str, str]) -> None:
        self._paths: list[str] = []
        with contextlib.suppress(OSError):
            self._paths.append(os.getcwd())
            if os.path.samefile(env.get("PWD", ""), "."):  # The shell's path may lead through a link.
                self._paths.append(env["PWD"])

    def enter(self) -> None:
        """Change to the first of the paths that exists. A directory that was only renamed stays in use."""
        for path in self._paths:
            with contextlib.suppress(OSError):
                os.chdir(path)
                return
