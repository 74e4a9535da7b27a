"""What is to happen inside of a trainer: a file per replica group, taken by the trainer that carries it out.

The file outlives its reader: an order for a newcomer waits for the next process of that name. Without torch.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

import msgspec

from ftkit.lab.faults.kinds import TABLE
from ftkit.lab.faults.plan import Fault

PHASES = {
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
"""Where a trainer can be told to fail, and about how long that lasts with a small model, seconds.

`update` is the optimizer's step after the vote, `updated` its end; `closing` begins when the quorum that
follows the running one is known, `want` when a ticket is asked for, `meeting` when a quorum is published,
`heal` when a state is served or received. Of local training: `snapshot` when a round copies what was learnt,
`round` when it is summed over the members, `merge` when its result is in the model."""

ACTS = ("kill", "stop", "raise", "hang", "hold-gil", "nan", "flip-bit", "corrupt")


class Order(msgspec.Struct, frozen=True, kw_only=True):
    """One act, in the next phase of that name."""

    act: str
    phase: str
    chance: float = 0.0
    """From 0 to 1, the moment in the phase at which it kills, or the bit that is flipped."""
    lasting: float = 0.0
    """How long it hangs, or holds the GIL, seconds."""

    def __post_init__(self) -> None:
        """Refuse what no trainer could carry out."""
        if self.act not in ACTS or self.phase not in PHASES:
            raise ValueError(f"no order to {self.act!r} in {self.phase!r}")


class Orders:
    """The folder through which orders go."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def _path(self, replica: str, state: str = "order") -> Path:
        return self._folder / f"{replica}.{state}"

    def give(self, replica: str, order: Order) -> None:
        """Tell the trainer of a replica group what to do; an order that still waits is replaced."""
        new = self._path(replica, "new")
        new.write_bytes(msgspec.json.encode(order))
        new.replace(self._path(replica))

    def take(self, replica: str, phase: str) -> Order | None:
        """Return the order for this phase to the first process that asks; `done` must follow."""
        if not os.access(f"{self._folder}/{replica}.order", os.F_OK):
            return None  # as in almost every phase of every step, of which benchmarks take the time
        path = self._path(replica)
        with contextlib.suppress(FileNotFoundError):
            order = msgspec.json.decode(path.read_bytes(), type=Order)
            if order.phase == phase:
                path.rename(self._path(replica, "taken"))
                return order
        return None

    def done(self, replica: str) -> None:
        """Say that an order is being carried out in this moment."""
        self._path(replica, "taken").unlink(missing_ok=True)

    def waiting(self) -> set[str]:
        """Return the replica groups whose order has not been carried out yet."""
        return {path.stem for state in ("order", "taken") for path in self._folder.glob(f"*.{state}")}


def order_for(fault: Fault) -> Order:
    """Return the order that carries a fault out inside of a trainer."""
    kind = TABLE[fault.kind]
    return Order(act=str(kind.act), phase=kind.phase, chance=fault.chance, lasting=fault.lasting)
