"""One process that trains the benchmark's model for one step, without a launcher and without peers."""

from __future__ import annotations

import signal

from ftkit.lab.bench.comparison.workload import Workload

if __name__ == "__main__":
    work = Workload()
    batch = work.batch([*range(work.flags["batch_size"])])
    work.log(1, 1, work.train(work.model, work.optimizer, batch))
    signal.pause()  # An exit would take CPU time from the processes that are still starting.
