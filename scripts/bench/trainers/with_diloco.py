"""One replica that trains with DiLoCo."""

from __future__ import annotations

from typing import Any

import ftkit
from scripts.bench.figures import bytes_sent
from scripts.bench.trainers.base import Trainer, read_flags
from scripts.bench.trainers.with_ftkit import WithFtkit


class WithDiloco(WithFtkit):
    """A replica that logs each inner step. With `speeds`, it does not wait for its peers."""

    def wrap(self) -> None:
        """Create the manager and the algorithm."""
        self.manager = ftkit.Manager()
        options = {"sync_every": self.flags.sync_every, "should_quantize": self.flags.quantize or False}
        options |= {"fragment_sync_delay": None} if self.flags.speeds else {}
        self._diloco = ftkit.DiLoCo(self.manager, self.model, self.optimizer, **options)

    def run(self) -> None:
        """Train, and leave the job in order."""
        with self.manager, self._diloco:
            Trainer.run(self)

    def outcome(self) -> dict[str, Any]:
        """Also return the bytes sent so far. Counting them is slow, so it is done only once per round."""
        outcome = super().outcome()
        outcome["bytes"] = bytes_sent() if outcome["step"] > self.steps else 0
        self.steps = outcome["step"]
        return outcome

    def overheads_us(self, pairs: int, steps: int) -> list[float]:
        """Alternate blocks of inner steps with blocks of plain steps, and return their differences."""
        plain = Trainer(self.flags)
        return [1e3 * (self.block_ms(steps) - plain.block_ms(steps)) for _ in range(pairs)]


if __name__ == "__main__":
    WithDiloco(read_flags()).run()
