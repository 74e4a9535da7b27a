"""Request a fault inside a trainer through an "order": a file per replica group that its trainer consumes.

The file outlives the process, so an order for a joining replica waits for the next process with that name.
This module does not import torch.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

import msgspec

from ftkit.lab.faults.kinds import TABLE
from ftkit.lab.faults.plan import Fault

PHASES = {
    "loader": 0.0,
    "forward": 0.004,
    "backward": 0.004,
    "vote": 0.001,
    "update": 0.002,
    "updated": 0.0,
    "closing": 0.1,
    "want": 0.0,
    "meeting": 0.01,
    "heal": 0.01,
    "snapshot": 0.001,
    "round": 0.002,
    "merge": 0.001,
}
"""The phases in which a fault can be injected, with their approximate seconds for a small model.

`update` is the optimizer step after the vote, and `updated` is its end. `loader` follows a commit. `closing`
begins when the next quorum is known, `want` when a join request is made, `meeting` when a quorum is
published, and `heal` when state is sent or received. In local training, `snapshot` is when a round copies the
local progress, `round` is when that is summed over the members, and `merge` is when the result has been
applied to the model.
"""

ACTS = ("kill", "stop", "raise", "hang", "hold-gil", "nan", "flip-bit", "corrupt")


class Order(msgspec.Struct, frozen=True, kw_only=True):
    """A request to perform one action the next time that the trainer enters a phase."""

    act: str
    phase: str
    chance: float = 0.0
    """A number from 0 to 1 that selects the moment of a kill within the phase, or the bit to flip."""
    lasting: float = 0.0
    """The number of seconds for which the trainer holds the GIL or hangs; a hang of 0 never ends."""

    def __post_init__(self) -> None:
        """Reject an unknown action or phase."""
        if self.act not in ACTS or self.phase not in PHASES:
            raise ValueError(f"invalid order: unknown action {self.act!r} or phase {self.phase!r}")


class Orders:
    """The folder through which orders are passed to trainers."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def _path(self, replica: str, state: str = "order") -> Path:
        return self._folder / f"{replica}.{state}"

    def give(self, replica: str, order: Order) -> None:
        """Write an order for the trainer of a replica group, replacing any pending order."""
        new = self._path(replica, "new")
        new.write_bytes(msgspec.json.encode(order))
        new.replace(self._path(replica))

    def take(self, replica: str, phase: str) -> Order | None:
        """Claim the order for this phase, if any. Only one process gets it, and must then call `done`."""
        if not os.access(f"{self._folder}/{replica}.order", os.F_OK):
            # Keep this path fast: it runs in almost every phase of every step, including in benchmarks.
            return None
        path = self._path(replica)
        with contextlib.suppress(FileNotFoundError):
            order = msgspec.json.decode(path.read_bytes(), type=Order)
            if order.phase == phase:
                path.rename(self._path(replica, "taken"))
                return order
        return None

    def done(self, replica: str) -> None:
        """Mark the claimed order of a replica group as executed, just before the fault takes effect."""
        self._path(replica, "taken").unlink(missing_ok=True)

    def waiting(self) -> set[str]:
        """Return the replica groups whose requested fault has not been injected yet."""
        return {path.stem for state in ("order", "taken") for path in self._folder.glob(f"*.{state}")}


def order_for(fault: Fault) -> Order:
    """Return the order that injects a fault inside a trainer."""
    kind = TABLE[fault.kind]
    return Order(act=str(kind.act), phase=kind.phase, chance=fault.chance, lasting=fault.lasting)
