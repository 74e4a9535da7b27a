"""Define the exceptions that ftkit raises.

Each message says what happened, to which replica, and what to do about it.
"""

USE_THE_STEP = (
    "A replica that joins starts its own counters, such as the index of enumerate(), at 0. Derive learning "
    "rates and branches from manager.current_step() instead"
)
"""The usual fix for replicas that disagree."""


class FtkitError(Exception):
    """The root of all errors raised by ftkit."""


class ConfigError(FtkitError, ValueError):
    """A setting is missing, malformed or contradicts another one."""


class EtcdError(FtkitError):
    """A request to etcd failed; the subclasses name the cause."""


class EtcdUnavailable(EtcdError):
    """No endpoint of etcd answered in time."""


class EtcdAuthError(EtcdError):
    """etcd refused the credentials or the certificate."""


class EtcdNoSpace(EtcdError):
    """etcd's database is full (the NOSPACE alarm): it answers reads but refuses writes."""


class NameInUse(FtkitError):
    """Another live process already runs under this replica id."""


class JobMismatch(FtkitError):
    """This replica's settings or model differ from those of the other replicas in the job."""


class Overtaken(FtkitError):
    """This replica is in an earlier training run than its peers.

    A script may train several times in a row. A restarted replica begins with the first run, which its peers
    may have finished. `with Manager(...)` then suppresses this error and skips the rest of its block, so the
    script continues with its next run. The framework adapters do the same.
    """

    def __init__(self, message: str, user_data: dict[str, str] | None = None) -> None:
        """Create the error. `user_data` is what one of the peers passed as `Manager(user_data=...)`."""
        super().__init__(message)
        self.user_data = user_data or {}


class KeeperError(FtkitError):
    """The keeper (the sidecar process that talks to etcd) exited or could not be started."""


class GroupError(FtkitError):
    """A collective or the rendezvous of a process group failed."""


class Aborted(GroupError):
    """The process group was aborted on purpose; the step is repeated in the next quorum."""


class HealError(FtkitError):
    """This replica could not receive the current training state from its peers."""


class DataError(FtkitError):
    """A lane of a stream could not be read; the message names the lane and its files."""


class QuorumTimeout(FtkitError):
    """No quorum formed within the time allowed; the message says what was being waited for."""


class CheckpointError(FtkitError):
    """A checkpoint could not be written or read; the subclasses name the cause."""


class StorageError(CheckpointError):
    """The storage for checkpoints is unreachable, is full, or refuses access."""


class CheckpointDamaged(CheckpointError):
    """A file of one checkpoint is missing, truncated or corrupt."""


class NoUsableCheckpoint(CheckpointError):
    """The directory contains checkpoints, but all of them are damaged."""


class CheckpointMismatch(CheckpointError):
    """The checkpoint belongs to another model or script."""


class CheckpointDirInUse(CheckpointError):
    """Another job is running in the checkpoint directory, or has written the checkpoints there."""


class CheckpointTooNew(CheckpointError):
    """A later release of ftkit wrote the checkpoint, in a format that this release cannot read."""


class Left(SystemExit):
    """This replica group has left the job gracefully, after a drain request or SIGTERM.

    This is a SystemExit with code 0, so a script that does not catch it exits successfully.
    """

    def __init__(self, why: str) -> None:
        """Keep the reason for leaving."""
        super().__init__(0)
        self.why = why

    def __str__(self) -> str:
        return self.why


class AlreadyFinished(SystemExit):
    """The peers have already finished training, so this replica exits (a SystemExit with code 0)."""


class FailedAfterTraining(FtkitError):
    """Training has ended, but this replica's previous start has failed in the code that saves the result."""


class GroupOver(SystemExit):
    """All ranks of this replica group must exit, because one rank has exited or the group was evicted.

    This is a SystemExit with code 1 and a message, because a traceback would not point to the cause.
    """


class StepFailed(FtkitError):
    """A step failed `max_retries` times in a row; the message names the replica at fault, if known."""


class StateDiffers(FtkitError):
    """This replica keeps diverging from its peers, or keeps computing other steps than they do."""

    def __init__(self, replica_id: str, tensors: str = "", *, why: str = "") -> None:
        """Build a message that lists the likely causes and, if they are known, the tensors that differ.

        `why` describes a disagreement that was found before it could change the state.
        """
        if why:
            super().__init__(f"{why}{tensors and f'. The difference is in {tensors}'}. {USE_THE_STEP}")
            return
        differing = f"Tensors that differ: {tensors}. " if tensors else ""
        super().__init__(
            f"{replica_id} diverged from its peers twice in a row, although it healed in between. "
            f"{differing}"
            "Possible causes on this replica: faulty memory; a different processor type; different versions "
            "of torch or its libraries; using torch's GradScaler instead of ftkit's; a learning rate "
            "computed from a step number that was read before zero_grad(); random numbers in the update; "
            "gradients that the script wrote to `.grad` without averaging them; state that is missing from "
            "`state_dict`, such as the learning rate schedule. If the replicas are meant to differ, set "
            "digest_every to 0 on all replicas"
        )


class ReplicaSick(FtkitError):
    """This replica was excluded by `check_gradients`, because only it keeps computing bad gradients."""


FINAL_ERRORS = (
    CheckpointDirInUse,
    CheckpointMismatch,
    CheckpointTooNew,
    NoUsableCheckpoint,
    ConfigError,
    EtcdAuthError,
    FailedAfterTraining,
    JobMismatch,
    NameInUse,
    Overtaken,
    StateDiffers,
)
"""The errors that a restart would not fix."""

LEFT_EXIT = 75
"""The exit code (EX_TEMPFAIL) of `ftkit run` after its replica group was asked to leave the job."""
SICK_EXIT = 76
"""The exit code after `ReplicaSick`. Launchers should not restart the process on the same device."""
FINAL_EXIT = 2
"""The exit code after one of the `FINAL_ERRORS`. Launchers should not restart the process."""
