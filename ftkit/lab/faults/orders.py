"""Ask a trainer process to inject a fault into itself, by writing a request file (an "order").

Each replica group has at most one order file, which its trainer consumes. The file survives a restart of the
trainer, so a fault can be requested for the process that will rejoin next. This module does not import torch.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
from pathlib import Path

import msgspec

from ftkit.errors import ConfigError
from ftkit.lab.faults.kinds import SICK, TABLE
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
    "copy": 0.01,
    "rehearsal": 0.01,
    "catch-up": 0.0,
    "heal": 0.01,
    "save": 0.0,
    "snapshot": 0.001,
    "round": 0.002,
    "merge": 0.001,
}
"""The phases of a step in which a fault can be injected, with their rough duration in seconds.

The durations are for a small model. The phases whose names are not obvious are:

* `loader`: after a commit, while the next batch is loaded.
* `update` and `updated`: the start and the end of the optimizer step, which follows the commit vote.
* `closing`: the current quorum is still running, but the next quorum is already known.
* `want`: the replica requests to join a quorum.
* `meeting`: a new quorum has been published, and its rendezvous begins.
* `copy` and `rehearsal`: the stages of a joiner before its heal; see docs/faults.md.
* `catch-up`: a joiner's heal begins.
* `heal`: the training state is being sent or received.
* `save`: a file of ftkit's own checkpoint, or of `torch.save`, has been written in part.
* `snapshot`, `round` and `merge` (LocalSGD and DiLoCo): a synchronization round copies the local progress,
  sums it over the replicas, and has applied the result to the model.
"""

ACTS = ("kill", "kill-peer", "stop", "raise", "hang", "hold-gil", "nan", "flip-bit", "corrupt", *SICK)
"""What a trainer can be asked to do. With `kill-peer`, a joiner passes a `kill` on to its source."""
_MARKER = "ftkit-orders"
"""The name of a file that lets other processes find the folder in which a trainer reads fault requests.

The trainer keeps this file open, so its path is visible in `/proc`.
"""


class Order(msgspec.Struct, frozen=True, kw_only=True):
    """A request that tells a trainer process to inject a fault into itself.

    `act` says what to do, and `phase` says when. For example, "kill" and "backward" make the process kill
    itself in its next backward pass.
    """

    act: str
    phase: str
    chance: float = 0.0
    """A random number from 0 to 1 that decides the details of the fault.

    For a kill, the number selects the moment within the phase. For a bit flip, the number selects the bit.
    """
    lasting: float = 0.0
    """The number of seconds for which the trainer holds the GIL or hangs. For a hang, 0 means forever."""
    journal: str = ""
    """The file in which the trainer logs this fault. If empty, the trainer uses its default journal."""

    def __post_init__(self) -> None:
        """Reject an unknown action or phase."""
        if self.act not in ACTS or self.phase not in PHASES:
            raise ValueError(f"invalid fault request: unknown action {self.act!r} or phase {self.phase!r}")


class Orders:
    """A folder of request files, each of which asks one trainer to inject a fault into itself."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    @classmethod
    def of_process(cls, pid: int) -> Orders | None:
        """Return the folder from which the process `pid` reads fault requests, or None if it has none."""
        with contextlib.suppress(OSError):
            for descriptor in Path(f"/proc/{pid}/fd").iterdir():
                with contextlib.suppress(OSError):
                    if (target := descriptor.readlink()).name == _MARKER:
                        return cls(target.parent)
        return None

    def announce(self) -> None:
        """Make this folder discoverable through `/proc` until the calling process exits; see `of_process`."""
        self._folder.mkdir(parents=True, exist_ok=True)
        os.open(self._folder / _MARKER, os.O_CREAT | os.O_RDONLY, 0o600)

    def _path(self, replica: str, state: str = "order") -> Path:
        return self._folder / f"{replica}.{state}"

    def give(self, replica: str, order: Order) -> None:
        """Write a file that asks the trainer of a replica group to inject a fault into itself.

        A group has only one such file, so the new request replaces any pending request.
        """
        new = self._path(replica, "new")
        new.write_bytes(msgspec.json.encode(order))
        new.replace(self._path(replica))

    def take(self, replica: str, phase: str) -> Order | None:
        """Take and return the fault request for this replica and phase, or return None if there is none.

        This method renames the request file, so that only one rank gets the fault. That rank must call `done`
        when it injects the fault.
        """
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
        """Delete the request file that `take` has renamed, so that the fault no longer counts as pending.

        Call this just before injecting the fault, because the fault may kill the process.
        """
        self._path(replica, "taken").unlink(missing_ok=True)

    def withdraw(self, replica: str) -> bool:
        """Delete a fault request that no trainer has taken yet. Return whether there was one."""
        try:
            self._path(replica).unlink()
        except FileNotFoundError:
            return False
        return True

    def waiting(self) -> set[str]:
        """Return the replica groups whose requested fault has not been injected yet."""
        return {path.stem for state in ("order", "taken") for path in self._folder.glob(f"*.{state}")}


def usual_folder(job: str) -> Path:
    """Return the default folder for a job's fault requests. Only the current user can write to it."""
    private = Path(tempfile.gettempdir(), f"ftkit-orders-{os.getuid()}")
    private.mkdir(mode=0o700, exist_ok=True)
    if private.lstat().st_uid != os.getuid():
        raise ConfigError(f"{private} belongs to another user; remove it, or choose a folder with --orders")
    return private / job


def order_for(fault: Fault) -> Order:
    """Convert a planned fault into a request that the trainer carries out on itself.

    The request says what the trainer must do, and in which phase of a step.
    """
    kind = TABLE[fault.kind]
    return Order(act=str(kind.act), phase=kind.phase, chance=fault.chance, lasting=fault.lasting)
