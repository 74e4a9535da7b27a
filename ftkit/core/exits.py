"""Describe how a start of a replica group has ended, in fields on which decisions can rely.

Each record of an exit also has a text for people. Only `ftkit.migrations.failure_of` parses it.
"""

from __future__ import annotations

import re
from enum import Enum

import msgspec


class Kind(Enum):
    """The ways in which a start ends or stalls. The values are stored in etcd and in the event log."""

    SCRIPT = "exception"
    """The script has raised an exception."""
    HARDWARE = "hardware"
    """CUDA or NCCL has reported an error, so a device or a link may be broken."""
    OUTSIDE = "outside"
    """A peer, etcd or the storage has caused an exception. The rank that raised it is not to blame."""
    GAVE_UP = "gave up"
    """ftkit has ended the script, for example because a step kept failing."""
    CRASH = "crash"
    """A process has ended with a signal or an exit code."""
    HANG = "hang"
    FROZEN = "frozen"
    """A process was suspended."""
    LOST = "lost"
    """A host has vanished, or cannot be reached."""
    SICK = "sick"
    """The replica keeps computing bad gradients."""
    HEALTH = "health"
    """A host has failed its health check."""
    EVICTED = "evicted"
    LEFT = "left"
    """The group has exited gracefully."""

    @classmethod
    def _missing_(cls, value: object) -> Kind:
        """Read a later release's kind as a crash, so that its proof of death remains valid."""
        return cls.CRASH

    @property
    def blames_script(self) -> bool:
        """Whether the same script would probably fail in the same way on any host."""
        return self in (Kind.SCRIPT, Kind.GAVE_UP)


class Failure(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """What has failed, and where. Unknown values are None or empty."""

    kind: Kind
    host: str = ""
    """The host of the rank that has failed, which need not be the keeper's."""
    rank: int | None = None
    """That rank's index in its group."""
    step: int | None = None
    error: str = ""
    """The name of the exception's class."""


_OUTSIDE_CLASS = re.compile(
    r"QuorumTimeout|Aborted|GroupOver|Etcd\w+|(Heal|Keeper|Group|Storage|DistNetwork|DistStore)Error"
)
_HARDWARE_CLASS = re.compile(r"(Accelerator|DistBackend|Cuda|DeferredCudaCall)Error")
_HARDWARE_TEXT = re.compile(
    r"\b(CUDA|HIP|cuDNN|NCCL)( \w+){0,2} (error|failure|failed)\b|\bCU[A-Z]+_(STATUS|ERROR)_|\bnccl\w+Error"
    r"|NCCL communicator was aborted|NCCL operation timed out|\bECC error|Error \[CUDA\]|No CUDA GPUs are"
    r"|no NVIDIA driver",
    re.IGNORECASE,
)
ASSERTION = "device-side assert triggered"
"""CUDA's error after a kernel's assertion has failed."""
_BUG_TEXT = re.compile(rf"{ASSERTION}|invalid device ordinal|no kernel image is available")
"""The errors of CUDA that mean an index out of range, a wrong device number, or a build for another GPU."""
_PEER_TEXT = re.compile(
    r"gloo/transport/|Gloo connectFullMesh failed|Connection closed by peer"
    r"|a rank of this replica has stopped"
)


def kind_of_exception(class_name: str, message: str) -> Kind:
    """Classify an exception. `class_name` may include its module, as in the last line of a traceback.

    The message matters because torch raises a plain RuntimeError for many errors of CUDA, NCCL and gloo.
    torch's `OutOfMemoryError` counts as the script's, because the same batch would not fit on another host.
    """
    name = class_name.rpartition(".")[2]
    if name == "ReplicaSick":
        return Kind.SICK
    if _OUTSIDE_CLASS.fullmatch(name):
        return Kind.OUTSIDE
    if _BUG_TEXT.search(message):
        return Kind.SCRIPT
    if _HARDWARE_CLASS.fullmatch(name) or _HARDWARE_TEXT.search(message):
        return Kind.HARDWARE
    return Kind.OUTSIDE if _PEER_TEXT.search(message) else Kind.SCRIPT
