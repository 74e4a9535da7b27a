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
LEFT = "left"
AGAIN = "again"
COMPLETE = "complete"
"""The files that report that a replica has left for good, that the script has begun a second training, and
that `manager.epochs` or `manager.steps` has run to its end."""

IN_SETUP = "before it has joined the job, "
"""The beginning of the error of a restarted script that has not reached its loop."""

REFUSED = "a real job would stop, because "
"""The beginning of a warning that stands for a refusal."""

TRAINERS = ("lightning", "transformers")
"""The adapters whose frameworks own the loop."""

BATCH = "the batch"
GRADIENTS = "the gradient"
WEIGHTS = "the optimizer's result"
UNREGISTERED = "a copy of the weights that is not in the state"
SAVES = "the number of saves"


class Fingerprint(msgspec.Struct, frozen=True, array_like=True):
    """What the check keeps of a tensor, or of several tensors."""

    checksum: str
    sketch: tuple[float, ...] = ()
    """The projections on a few fixed random directions. Only floating-point tensors have them."""


Value: TypeAlias = str | Fingerprint
"""A number or a tensor. A number is text, so that NaN equals NaN."""
Values: TypeAlias = dict[str, Value]


class RunKind(enum.Enum):
    """The runs of a check. The values are shown to the user."""

    UNDISTURBED = "undisturbed"
    REPEATED = "repeated"
    REFERENCE = "reference"
    KILL = "kill and rejoin"
    LOSS = "total loss"
    ABSENCE = "absent replica"
    AWAY = "lost replica"
    PLANNED = "planned batch"
    STAND_IN = "one for all"


class RunPlan(msgspec.Struct, frozen=True, kw_only=True):
    """What the processes of one run must do."""

    kind: RunKind = RunKind.UNDISTURBED
    limit: int
    """The number of updates after which the run ends."""
    groups: int = 2
    ranks: int = 1
    """The number of processes per replica."""
    shares_devices: bool = True
    """Whether the replicas see the same GPUs, which NCCL does not allow."""
    shared_gpus: list[str] = []
    """The GPUs that the processes of the reference share, because they are too few."""
    uses_lightning: bool = False
    has_reference: bool = False
    is_strict: bool = True
    """Whether torch must use deterministic kernels. Otherwise it keeps some others, as in attention."""
    fault_step: int = -1
    is_early: bool = False
    """Whether the fault strikes in the first steps, where a script may warm up or initialize something."""
    return_step: int = -1
    """The step from which an absent replica may rejoin."""
    leave_step: int = -1
    """The step from which that replica leaves for good, so that a survivor is the writer at the end."""
    updates_before: dict[int, int] = {}
    """How many updates precede each step of the undisturbed run."""
    seeds: dict[int, dict[int, int]] = {}
    """The seeds with which the port has drawn its own batches, by update and process."""

    @property
    def has_own_seeds(self) -> bool:
        """Whether the steps use the seeds of the script or of `planned_batch`, and not the check's."""
        return self.kind in (RunKind.ABSENCE, RunKind.PLANNED, RunKind.STAND_IN)

    @property
    def processes(self) -> range:
        """The processes that train to the end of the run."""
        first = self.kind in (RunKind.ABSENCE, RunKind.AWAY)
        return range(first * self.ranks, (1 if self.kind is RunKind.STAND_IN else self.groups) * self.ranks)

    @property
    def name(self) -> str:
        """The name of the run for the user."""
        return "early fault" if self.is_early else self.kind.value


class Update(msgspec.Struct, kw_only=True):
    """What one process has observed up to an update, since the previous one."""

    process: int = 0
    """The rank that this process would have under torchrun."""
    is_restart: bool = False
    is_end: bool = False
    """Whether the script has ended here instead of making another update."""
    is_attempt: bool = False
    """Whether a restarted process has only begun this update, which may never be committed."""
    index: int = 0
    step: int = 0
    epoch: int = 0
    is_within_iteration: bool = False
    """Whether earlier updates belong to the same iteration of the loop, so that no replica can join here."""
    rates: dict[str, str] = {}
    batch: list[int] = []
    """The hashes of the data that has entered the layers. The first stands for the batch."""
    samples: list[int] = []
    """The hash of each sample that a loader has delivered for training."""
    dealt: list[int] = []
    """The same for the samples that the script has taken from ftkit's loaders."""
    rows: list[int] = []
    """The hash of each row of the first layer's input, which a script without a loader has too."""
    unrecorded: set[str] = set()
    """The kinds of values that the check has failed to read."""
    variables: Values = {}
    """The script's variables at its first forward pass."""
    attributes: Values = {}
    """The attributes of the objects of the script's classes at that time, such as `Net.counter`."""
    evaluated: set[int] = set()
    """The hashes of the inputs of the first layer that has run without gradients."""
    state: Values = {}
    """The registered state at the beginning of the step."""
    own: Values = {}
    """The values that no framework manages, such as the script's plain dicts."""
    written: dict[str, bool] = {}
    """The files that the script has opened for writing, and whether it has kept their contents."""
    renamed: set[str] = set()
    """The paths to which it has renamed files or folders, as an atomic save does."""
    extended: set[str] = set()
    """The files that it has written to while they were open from an earlier update."""
    num_saves: int = 0
    """How often it has saved tensors, with torch or safetensors."""
    num_layers: int = 0
    """How many forward passes of layers it has run."""
    num_backwards: int = 0
    num_clips: int = 0
    has_old_length: bool = False
    """Whether the script has asked for the length of a loader from which it has made a prepared one."""
    has_live_size: bool = False
    """Whether it has asked how many replicas are alive."""
    has_planned_size: bool = False
    """Whether it has asked for the planned size of the job."""
    reads_world_size: str = ""
    """Where it has read the variable `WORLD_SIZE`."""
    own_plan: int = 0
    """The `planned_world_size` that it has asked for, and that the check has replaced."""
    combines_in_replica: bool = False
    """Whether it has used a collective of torch's default group between a forward and a backward pass."""
    has_own_buffers: bool = False
    reads_lanes: bool = False
    reads_lanes_in_order: bool = False
    model_seed: int | None = None
    """torch's seed when the script has created its first parameter."""
    miscounts: bool = False
    """Whether `manager.steps` has skipped or repeated a number, unlike `range`."""
    divides_evaluation: bool = False
    """Whether a prepared loader has divided the batches of a pass in which the script has not trained."""
    num_draws: int = 0
    """How many batches the script has taken from ftkit's loaders."""
    num_writer_queries: int = 0
    harmful: list[str] = []
    """The classes of the objects that take one replica group for the whole job."""
    trained: Values = {}
    """The optimizer's gradients, and its weights after the update."""
    incoming: tuple[float, ...] = ()
    """The sketch of the gradients before the update, for a comparison with the reference."""
    streams: dict[str, int] = {}
    """For each global generator, a hash of the states that the script has given it so far."""
    drawn: set[str] = set()
    """The generators from which the script has drawn."""
    seed: int | None = None
    """The seed that the script has given torch before the forward pass."""
    num_collectives: int = 0
    """How often the script has communicated, apart from the averaging of gradients."""
    combines_tensors: bool = False
    """Whether the reference has communicated more than the few numbers of a log."""
    num_gathered: int = 0
    """The number of rows in the result of its latest `all_gather`."""
    queue_places: set[int] = set()
    """The starts of the slices of that length to which it has assigned."""
    reduces_in_optimizer: bool = False
    """Whether the reference has communicated within `optimizer.step()`."""
    world_size: int = 1
    """The size of torch's default process group."""
    is_on_gpu: bool = False
    framework: str = ""
    """The adapter that has created the manager."""
    is_counted: bool = False
    """Whether the script is in a loop that the job counts, such as `manager.epochs`."""
    has_scheduler: bool = False
    has_plain_scaler: bool = False
    """Whether the script has scaled its loss with a GradScaler that is not ftkit's."""
    has_diverged: bool = False
    """Whether the job has found that a replica's state differs from its peers'."""
    num_plateau_steps: int = 0
    is_indexed: bool = False
    """Whether the batches come from a DataLoader over a map-style dataset, whose seeds the check controls."""
    has_loader: bool = False
    """Whether ftkit assigns the batches."""
    has_planned_batch: bool = False
    has_default_plan: bool = False
    takes_over: bool = False
    """Whether the job would train on the batches of an absent replica."""
    epsilon: float = 0.0
    """The relative rounding error of the least precise weight."""

    def inherit_files(self, attempt: Update) -> None:
        """Add the files of an earlier attempt. Undoing an update closes no log and deletes no file."""
        self.written = attempt.written | self.written
        self.renamed |= attempt.renamed
        self.extended |= attempt.extended


class PortRun(msgspec.Struct, kw_only=True):
    """The result of one run."""

    plan: RunPlan
    updates: dict[tuple[int, int], Update] = {}
    """The updates by index and process. The last attempt at an update counts."""
    ends: dict[int, Update] = {}
    """What each process has observed after its last update."""
    attempts: list[Update] = []
    """What the restarted processes have observed in their first forward passes, the earliest first."""
    error: str = ""
    warnings: dict[str, str] = {}
    """The first of ftkit's warnings of each kind, by its text without the numbers."""
    has_ended: bool = False
    """Whether the script has ended by itself."""
    signals: set[str] = set()
    """The names of the files in the run's folder."""

    @property
    def length(self) -> int:
        """The number of updates that the job has reached."""
        return max((index + 1 for index, _ in self.updates), default=0)

    def add(self, update: Update) -> None:
        """Add the next record of a process."""
        if update.is_attempt:
            self.attempts.append(update)
        elif update.is_end:
            self.ends[update.process] = update
        else:
            key = update.index, update.process
            update.inherit_files(self.updates.get(key, Update()))
            self.updates[key] = update

    def with_end(self, process: int) -> list[Update]:
        """Return the updates of one process, and the record of its end, which may be empty."""
        return [*self.of_process(process), self.ends.get(process, Update())]

    def of_process(self, process: int) -> list[Update]:
        """Return the updates of one process in order."""
        return [self.updates[key] for key in sorted(self.updates) if key[1] == process]


def checkpoint_of(folder: Path, step: int) -> Path | None:
    """Return the folder of the first checkpoint that a run has completed at `step`, if there is one."""
    # Importing the checkpoint store would load torch into the command.
    marks = [*(folder / CHECKPOINTS).glob(f"step-{step:09}-*/committed")]
    return min(marks, key=os.path.getmtime).parent if marks else None
