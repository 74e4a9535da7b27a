"""Define the files through which `ftkit check-port` and the script's processes communicate.

Each run has one folder, which holds the plan, one log of updates per process, and empty files as signals.
An *update* is one call of a torch optimizer's `step`. Unlike ftkit's steps, updates exist under torchrun too.
"""

from __future__ import annotations

import enum
import os
from pathlib import Path
from typing import TypeAlias

import msgspec

PLAN = "plan.json"
CHECKPOINTS = "checkpoints"
STOP = "stop"
"""The file that tells all processes of a run to exit."""

UNREGISTERED = "a copy of the weights that is not in the state"
SAVES = "the number of calls of torch.save"

Values: TypeAlias = dict[str, str]
"""Numbers by name, as text so that NaN equals NaN. The checksum of a tensor begins with `#`."""


class Kind(enum.Enum):
    """The runs of a check. The values are shown to the user."""

    UNDISTURBED = "undisturbed"
    REFERENCE = "reference"
    KILL = "kill and rejoin"
    LOSS = "total loss"
    ABSENCE = "absent replica"


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """What the processes of one run must do."""

    kind: Kind = Kind.UNDISTURBED
    limit: int
    """The number of updates after which the run ends."""
    ranks: int = 1
    """The number of processes per replica."""
    shares_devices: bool = True
    """Whether the replicas see the same GPUs, which NCCL does not allow."""
    measures_norms: bool = False
    fault_step: int = -1
    return_step: int = -1
    """The step from which an absent replica may rejoin."""
    updates_before: dict[int, int] = {}
    """How many updates precede each step of the undisturbed run."""


class Update(msgspec.Struct, kw_only=True):
    """What one process has observed up to an update, since the previous one."""

    process: int = 0
    """The rank that this process would have under torchrun."""
    is_restart: bool = False
    index: int = 0
    step: int = 0
    epoch: int = 0
    rates: Values = {}
    batch: list[int] = []
    """The hashes of the data that has entered the layers."""
    state: Values = {}
    """The registered state at the beginning of the step."""
    own: Values = {}
    """The values that no framework manages, such as the script's plain dicts."""
    saved: list[str] = []
    """The paths that the script has passed to `torch.save`."""
    harmful: list[str] = []
    """The classes of the objects that take one replica group for the whole job."""
    norms: dict[str, float] = {}
    is_indexed: bool = False
    """Whether the batches come from a DataLoader over a map-style dataset, whose seeds the check controls."""
    has_loader: bool = False
    """Whether ftkit assigns the batches."""
    has_planned_epochs: bool = False


class Run(msgspec.Struct, kw_only=True):
    """The result of one run."""

    plan: Plan
    updates: dict[tuple[int, int], Update] = {}
    """The updates by index and process. The last attempt at an update counts."""
    error: str = ""
    is_complete: bool = False
    """Whether `manager.epochs` or `manager.steps` has run to its end, without an early stop."""

    @property
    def length(self) -> int:
        """The number of updates that the job has reached."""
        return max((index + 1 for index, _ in self.updates), default=0)

    def of_process(self, process: int) -> list[Update]:
        """Return the updates of one process in order."""
        return [self.updates[key] for key in sorted(self.updates) if key[1] == process]


def checkpoint_of(folder: Path, step: int) -> Path | None:
    """Return the folder of the first checkpoint that a run has completed at `step`, if there is one."""
    # Importing the checkpoint store would load torch into the command.
    marks = [*(folder / CHECKPOINTS).glob(f"step-{step:09}-*/committed")]
    return min(marks, key=os.path.getmtime).parent if marks else None
