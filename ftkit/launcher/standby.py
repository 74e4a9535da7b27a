"""Keep a spare process for each rank, so that a restart does not have to import torch again.

The spare process is called a standby. It runs `standby_rank.py`, which imports torch and then waits. The
launcher starts the standbys only when the replica group is already training. Their imports therefore do not
slow down the group's own start.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
from collections.abc import Mapping, Sequence

from ftkit.launcher.processes import discard, start_rank
from ftkit.launcher.spec import LaunchSpec

_CODE = "from ftkit.launcher.standby_rank import main; main()"
_CHANGING = (
    *("MASTER_ADDR", "MASTER_PORT", "RANK", "GROUP_RANK", "ROLE_RANK", "TORCHELASTIC_RESTART_COUNT"),
    *("FTKIT_REPLICA_ID", "FTKIT_RUN_ID"),
)
"""The variables that may differ from one start of a group to the next."""


class Standbys:
    """The standby processes of one replica group."""

    def __init__(self, spec: LaunchSpec) -> None:
        self._spec = spec
        self._waiting: dict[int, subprocess.Popen[str]] = {}
        """Maps each rank to the standby process that waits to replace it."""
        self._num_ranks = 0
        """The number of ranks that the replica group had when its standbys were started.

        The value is 0 if no standbys were started since the group's last restart.
        """
        self._node: str | None = None
        """The node rank with which the standbys have imported the user's modules, if that matters."""

    @property
    def are_due(self) -> bool:
        """Whether the launcher still has to start the standbys.

        The value is True if the user has enabled standbys, and none was started since the replica group last
        started.
        """
        return self._spec.standby is not None and not self._num_ranks

    def start(self, environments: Sequence[Mapping[str, str]], *, fit_any_node: bool = False) -> list[str]:
        """Start a standby process for each rank, and return any error messages for the user.

        A spare host does not know its ranks yet, so its standbys `fit_any_node`. They leave out the user's
        modules, because some read `RANK` when they are imported.
        """
        python, *script = self._spec.argv
        argv = [python, "-c", _CODE, "" if fit_any_node else ",".join(self._spec.standby or ()), *script]
        self._node = None if fit_any_node else environments[0].get("GROUP_RANK")
        self._num_ranks = len(environments)
        try:
            self._directory = os.stat(".")
            for rank, env in enumerate(environments):
                self._waiting[rank] = start_rank(
                    argv, env, stdin=subprocess.PIPE, merged=self._spec.logs is None
                )
        except OSError as error:
            return [f"could not start a standby: {error}"]
        return []

    def check(self) -> list[str]:
        """Forget the standbys that have exited, and return a message about each."""
        messages = []
        for rank in [rank for rank, process in self._waiting.items() if process.poll() is not None]:
            with self._waiting.pop(rank) as process:
                errors = process.stderr or process.stdout
                assert errors is not None, "it writes to a pipe"
                os.set_blocking(errors.fileno(), False)  # A child of the standby may hold the pipe.
                lines = ["no output"]
                with contextlib.suppress(OSError):
                    lines += os.read(errors.fileno(), 1 << 16).decode(errors="replace").splitlines()
            messages.append(f"the standby of rank {rank} has exited, so a restart will be slow: {lines[-1]}")
        return messages

    def release(self, environments: Sequence[Mapping[str, str]]) -> dict[int, subprocess.Popen[str]]:
        """Tell the standbys to run the training script, and return their processes by rank.

        A rank without a usable standby is missing from the result. The caller must start a new process for
        such a rank.
        """
        released = {}
        # If the group has lost a rank, the standbys have imported torch with the wrong GPUs visible.
        fit = len(environments) == self._num_ranks and self._node in (None, environments[0].get("GROUP_RANK"))
        for rank in list(self._waiting) if fit else ():
            pipe = self._waiting[rank].stdin
            assert pipe is not None, "it reads from a pipe"
            with contextlib.suppress(OSError):
                here = os.stat(".")
                if not (here.st_nlink and os.path.samestat(here, self._directory)):  # It has been replaced.
                    continue
                with pipe:
                    pipe.write(json.dumps({k: v for k, v in environments[rank].items() if k in _CHANGING}))
                released[rank] = self._waiting.pop(rank)
        self.stop()
        return released

    def stop(self) -> None:
        """Kill the standbys."""
        discard(*(process for process in self._waiting.values() if process.poll() is None))
        self._waiting, self._num_ranks = {}, 0
