"""One node of a trace, which logs when it sets up, receives the state and sees a failure.

With the flag `transfer_ms`, a node sleeps whenever it receives the state, as if its link were slow. It does
so where its system would wait for the network. If `state_mib` gives the state a size, ftkit and torchft
instead receive its real bytes at the rate at which the whole state takes that time.
"""

from __future__ import annotations

import importlib
import signal
import socket
import time
from collections.abc import Iterator
from datetime import timedelta
from functools import partial
from typing import Any

from ftkit.groups.torch_inside import TCPStore
from ftkit.runtime.telemetry import TimelineEvent
from scripts.bench.comparison import forked_keeper, slow_link
from scripts.bench.trainers.base import read_flags
from scripts.bench.trainers.with_ftkit import WithFtkit
from scripts.bench.trainers.with_plan import WithPlan
from scripts.bench.trainers.with_torchft import WithTorchft
from scripts.bench.trainers.with_torchrun import WithTorchrun
from scripts.bench.workloads.counted import log_span


class Ftkit(WithFtkit):
    """A node whose setup includes the start of its keeper, and ends with its first request for a quorum."""

    def __init__(self, flags: Any) -> None:
        self._began_at = {"setup": time.monotonic()}
        forked_keeper.fork(flags.keeper_s)
        super().__init__(flags)
        self.work.model.register_load_state_dict_post_hook(lambda *_: time.sleep(flags.sleep_s))

    def _log_event(self, event: TimelineEvent) -> None:
        ended = {"want": "setup", "healed": "transfer"}.get(event.kind)
        if ended in self._began_at:
            log_span(self.flags, ended, self._began_at.pop(ended))
        elif event.kind == "healing":
            self._began_at["transfer"] = event.monotonic
        elif event.kind == "abort":
            log_span(self.flags, "failure", event.monotonic)


class PlannedFtkit(Ftkit, WithPlan):
    """The same node with a plan."""

    def run_passes(self, parts: Iterator[Any]) -> None:
        """Let the workload run all parts, because it logs them as one span."""
        self.work.accumulate(self.model, map(int, parts))


class Torchft(WithTorchft):
    """A node that serves its own store, in place of a torchrun agent."""

    def __init__(self, flags: Any) -> None:
        began_at = time.monotonic()
        listener = socket.create_server(("127.0.0.1", 0))
        host, port = listener.getsockname()
        self._store = TCPStore(host, port, is_master=True, master_listen_fd=listener.detach())
        place = {"store_addr": host, "store_port": port, "rank": 0, "world_size": 1}
        flags.manager_options = {**place, "checkpoint_transport": self._transport()}
        super().__init__(flags)
        report_error = self.manager.report_error

        def log_error(error: Exception) -> None:
            log_span(flags, "failure", time.monotonic())
            report_error(error)

        self.manager.report_error = log_error
        log_span(flags, "setup", began_at)

    def _transport(self) -> object:
        """Return torchft's default transport, with the slow link."""
        transport = importlib.import_module("torchft.checkpointing").HTTPTransport(timedelta(seconds=60), 0)
        receive = transport.recv_checkpoint

        def receive_slowly(**options: object) -> object:
            began_at = time.monotonic()
            state = receive(**options)
            time.sleep(self.flags.sleep_s)
            log_span(self.flags, "transfer", began_at)
            return state

        transport.recv_checkpoint = receive_slowly
        return transport


class Torchrun(WithTorchrun):
    """A worker whose transfer is the download of the checkpoint."""

    def resume(self) -> dict[str, int]:
        """Load the checkpoint over the slow link."""
        began_at = time.monotonic()
        if counters := super().resume():
            time.sleep(self.flags.sleep_s)
            log_span(self.flags, "transfer", began_at)
        return counters

    def run(self) -> None:
        """Train until a collective fails."""
        try:
            super().run()
        finally:
            log_span(self.flags, "failure", time.monotonic())


class AccumulatingTorchrun(Torchrun):
    """A worker that keeps the job's batch by accumulating. It divides the step as evenly as ftkit does."""

    def train(self) -> None:
        """Train on this rank's batches of the next step, and average only after the last one."""
        flags = self.flags
        *earlier, last = range(self.position + flags.rank, self.position + flags.plan, flags.ranks)

        def batches() -> Iterator[int]:
            with self.model.no_sync():
                yield from earlier
            yield last

        self.optimizer.zero_grad()
        self.work.accumulate(self.model, batches(), flags.ranks / flags.plan)
        self.optimizer.step()
        self.position += flags.plan


def main() -> None:
    """Train. A node's later processes first wait for `restart_s`, which stands for their imports."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # An agent's handler cannot end a blocked collective.
    flags = read_flags()
    began_at = time.monotonic()
    started = flags.journal.with_name(f"{flags.node}.started")
    if started.exists():
        time.sleep(flags.restart_s)
        log_span(flags, "setup", began_at)
    started.touch()
    flags.sleep_s = transfer_s = flags.transfer_ms / 1e3
    if transfer_s and flags.state_mib and flags.system != "torchrun":
        flags.sleep_s = 0.0
        slow_link.limit((flags.state_mib << 20) / transfer_s, partial(log_span, flags, "transfer"))
    shrinking = {"ftkit": Ftkit, "torchft": Torchft, "torchrun": Torchrun}
    planned = {"ftkit": PlannedFtkit, "torchrun": AccumulatingTorchrun}
    (planned if flags.plan else shrinking)[flags.system](flags).run()


if __name__ == "__main__":
    main()
