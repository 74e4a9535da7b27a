"""Start the ranks that one replica group has on this node, and forward their output."""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping

from ftkit.config import as_variables
from ftkit.launcher.node import NodeMachine, NodePhase
from ftkit.launcher.output import Console, forward_output
from ftkit.launcher.processes import NOT_STARTED, Child, discard, start_rank, with_early_keeper
from ftkit.launcher.rank_logs import STREAMS
from ftkit.launcher.rank_process import RankProcess
from ftkit.launcher.spec import LaunchSpec, rank_environment
from ftkit.launcher.spool import STALL_S
from ftkit.launcher.standby import Standbys
from ftkit.launcher.tracebacks import LastTraceback
from transport.threads import start_daemon

_LAST_OUTPUT_S = 0.05
"""How long to wait for the last output of a rank. Its keeper may hold the pipe open for longer."""


class Ranks:
    """The processes of one `NodeMachine`."""

    def __init__(
        self, machine: NodeMachine, spec: LaunchSpec, env: Mapping[str, str], console: Console
    ) -> None:
        self.machine = machine
        self._spec = spec
        self._env = env
        self._console = console
        self._index = spec.replica_ids().index(machine.name)
        self._standbys = Standbys(spec)
        self.running: dict[int, RankProcess] = {}
        self._outputs: dict[int, tuple[list[threading.Thread], LastTraceback]] = {}

    def bind_to(self, address: str) -> None:
        """Make the ranks of the following starts listen on this address."""
        self._env = {**self._env, **as_variables({"bind": address})}

    def spawn(self, now: float) -> list[str]:
        """Start all ranks, in their standbys if possible, and return the messages for the user."""
        environments = self._environments()
        messages = self._standbys.check()
        released = self._standbys.release(environments)
        has_logs = self._spec.logs is not None
        for local_rank, rank in enumerate(self.machine.ranks):
            env = with_early_keeper(environments[local_rank])
            try:
                process = released.get(local_rank) or start_rank(
                    self._spec.argv, env, piped=self._spec.in_place or has_logs, merged=not has_logs
                )
            except OSError as error:
                messages.append(f"could not start {self._spec.argv[0]}: {error}")
                self.machine.attempt.rank_exited(rank, NOT_STARTED, (), now)
            else:
                self.running[rank] = RankProcess(process)
                if process.stdout is not None:  # Otherwise the scheduler collects the output.
                    self._forward(rank, process, env)
        return messages

    def _environments(self) -> list[dict[str, str]]:
        machine = self.machine
        start = machine.start
        of_first_node = as_variables(
            {
                "replica_id": start.replica_id or None,
                "run_id": start.run_id if start.run_id not in ("", self._spec.run_id) else None,
            }
        )
        return [
            rank_environment(
                self._spec,
                self._env,
                index=self._index,
                rank=local_rank,
                port=start.port,
                kept_ranks=machine.kept_ranks,
                node=machine.node,
                address=machine.first_host,
                restarts=machine.history.starts,
            )
            | of_first_node
            for local_rank in range(len(machine.kept_ranks))
        ]

    def _forward(self, rank: int, process: Child, env: Mapping[str, str]) -> None:
        spec = self._spec
        label = self.machine.name if spec.num_ranks * spec.nodes == 1 else f"{self.machine.name}/{rank}"
        log = None if spec.log_dir is None else spec.log_dir / f"{label.replace('/', '.rank')}.log"
        traceback = LastTraceback()
        if spec.logs is None:
            assert process.stdout is not None, "it writes to a pipe"
            arguments = process.stdout, self._console, label, self._index, log, traceback.read
            threads = [start_daemon("ftkit-output", forward_output, *arguments)]
        else:
            threads = [
                start_daemon(
                    "ftkit-output", spec.logs.forward, getattr(process, name), name, env, traceback.read
                )
                for name in STREAMS
            ]
        self._outputs[rank] = threads, traceback

    def traceback(self, rank: int) -> tuple[str, ...]:
        """Return the last traceback that a rank has printed."""
        if rank not in self._outputs:
            return ()
        threads, traceback = self._outputs[rank]
        threads[-1].join(_LAST_OUTPUT_S)
        return traceback.lines

    def keep_standbys(self) -> list[str]:
        """Start the standbys once the group trains or this host is a spare. Return messages for the user."""
        machine = self.machine
        is_spare = machine.phase is NodePhase.SPARE and bool(
            machine.election and machine.election.roster.is_spare
        )
        trains = machine.phase is NodePhase.RUNNING and machine.attempt.outcome.view.trained
        if machine.phase is NodePhase.OVER:
            self._standbys.stop()
        elif self._standbys.are_due and (trains or is_spare):
            return self._standbys.start(self._environments(), fit_any_node=is_spare)
        return self._standbys.check()

    def kill(self) -> None:
        """Kill all remaining processes."""
        self._standbys.stop()
        discard(*(one.process for one in self.running.values()))

    def flush(self) -> None:
        """Wait briefly for the ranks' last output."""
        deadline = time.monotonic() + STALL_S
        for thread in (thread for threads, _ in self._outputs.values() for thread in threads):
            thread.join(deadline - time.monotonic())
