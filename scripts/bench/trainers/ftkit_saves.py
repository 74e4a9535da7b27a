"""One replica of `bench checkpoint`, which measures what ftkit's checkpoints cost its training."""

from __future__ import annotations

import statistics
import time
from pathlib import Path
from typing import Any

from ftkit.runtime.telemetry import TimelineEvent
from scripts.bench.figures import Row
from scripts.bench.trainers.base import read_flags
from scripts.bench.trainers.with_ftkit import WithFtkit
from scripts.bench.transfer_side import Stopwatch

QUIET_STEPS = 3
"""How many training steps the benchmark runs after one checkpoint before it requests the next."""


class FtkitSaves(WithFtkit):
    """A replica that trains the workload `Ballast`."""

    def time_saves(self, reps: int) -> Row:
        """Train while `reps` checkpoints are written in the background, and return their cost.

        `stall_s` is the training time that each checkpoint has cost. For example, three steps may run during
        a checkpoint and each take 10 ms longer than usual. The stall is then 30 ms.
        """
        events: list[TimelineEvent] = []
        self.manager.on_event(events.append)
        self.step()
        watch = Stopwatch()  # The next step begins to prepare the memory for the first checkpoint.
        self.block_ms(QUIET_STEPS - 1)
        began: dict[int, float] = {}
        took: dict[int, float] = {}
        during: list[range] = []
        done: list[float] = []
        directory = Path(str(self.manager.settings.checkpoint_dir))
        quiet = 0
        while len(during) < reps:
            quiet += 1
            if quiet == QUIET_STEPS and self.flags.number == 0:
                self.save()
            number = self.manager.current_step()
            began[number] = time.time()
            took[number] = self.step() / 1e3
            if failed := [event for event in events if event.kind == "checkpoint_failed"]:
                raise SystemExit(f"a checkpoint failed: {failed[0].detail['why']}")
            saved: list[Any] = [event.detail["saved"] for event in events if event.kind == "checkpoint"]
            if len(saved) > len(during):
                during.append(range(saved[-1], number + 1))
                # A folder changes for the last time when its commit removes the temporary files.
                done.append(max(p.stat().st_mtime for p in directory.glob(f"step-{saved[-1]:09}-*")))
                quiet = 0
        self.flags.on_call = False  # A peer may need further steps until it sees the last checkpoint.
        usual = statistics.median(s for n, s in took.items() if not any(n in span for span in during))
        return {
            "stall_s": [max(0.0, sum(took[number] - usual for number in span)) for span in during],
            "durable_s": [end - began[span.start] for span, end in zip(during, done, strict=True)],
            "extra_mib": watch.read().extra_mib,
        }


if __name__ == "__main__":
    FtkitSaves(read_flags()).run()
