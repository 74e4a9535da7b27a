"""Run the command of `ftkit run --health-check`, which decides whether this node may start its ranks."""

from __future__ import annotations

import subprocess
import tempfile
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from ftkit.errors import FINAL_EXIT, SICK_EXIT
from ftkit.keeper.processes import describe_code
from ftkit.launcher.processes import NOT_STARTED, POLL_S, has_exited, kill
from ftkit.launcher.restarts import Exit

_SHOWN_BYTES = 4000
_NOT_EXECUTABLE = 126


@dataclass(frozen=True)
class HealthCheck:
    """A shell command that must exit with 0 within `limit_s` seconds."""

    command: str
    env: Mapping[str, str]
    limit_s: float

    def run(self, say: Callable[[str], None], is_stopped: Callable[[], object]) -> Exit | None:
        """Return why this node must exit, or None if the check has passed or `is_stopped` has ended it.

        The end of a failed command's output goes to `say`. The command is not shown, as it may hold a secret.
        """
        deadline = time.monotonic() + self.limit_s
        with tempfile.TemporaryFile() as output:
            process = subprocess.Popen(
                self.command,
                shell=True,
                env=self.env,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
            while not (has_ended := has_exited(process)) and time.monotonic() < deadline and not is_stopped():
                time.sleep(POLL_S)
            kill(process)
            # A command that hangs in a GPU's driver may survive SIGKILL, so only an ended one is awaited.
            code = process.wait() if has_ended else None
            if code == 0 or is_stopped():
                return None
            output.seek(max(0, output.tell() - _SHOWN_BYTES))
            for line in output.read().decode(errors="replace").splitlines():
                say(f"health check: {line}")
        if code in (_NOT_EXECUTABLE, NOT_STARTED):  # A misspelled command would take out every node.
            return Exit(FINAL_EXIT, f"the shell cannot run the command of --health-check (exit {code})", True)
        how = (
            f"no result within {self.limit_s:g} s, the setting timeout"
            if code is None
            else describe_code(code)
        )
        return Exit(SICK_EXIT, f"this node has failed its health check ({how}) and must be replaced", True)
