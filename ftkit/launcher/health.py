"""Run the command of `ftkit run --health-check` in the background."""

from __future__ import annotations

import subprocess
from collections.abc import Mapping
from pathlib import Path

from ftkit.launcher.processes import discard

_SHOWN_BYTES = 4000


class HealthCheck:
    """One run of the shell command. The command itself is never shown, as it may hold a secret."""

    def __init__(self, command: str, env: Mapping[str, str], folder: str) -> None:
        self._output = Path(folder, "health")
        with self._output.open("wb") as output:
            self.process = subprocess.Popen(
                command,
                shell=True,
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def end(self) -> list[str]:
        """Kill what remains of the command. Unless it has succeeded, return the end of its output."""
        discard(self.process)
        output = b"" if self.process.returncode == 0 else self._output.read_bytes()[-_SHOWN_BYTES:]
        return [f"health check: {line}" for line in output.decode(errors="replace").splitlines()]
