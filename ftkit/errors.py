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
    """The storage for checkpoints is unreachable, is full, or refuses access.

    If the mount or the store hangs at the start, the replicas log the request that waits. They raise this
    error after `timeout`, or after 30 s if that is longer. A read of tensors may take ten times as long.

    If the final checkpoint of a finished training cannot be written, and no SIGTERM has arrived, ftkit
    retries for as long as the unsaved steps took, between ten minutes (`heal_timeout`) and an hour
    (`quorum_timeout`).
    """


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
    """This replica group has left the job gracefully, after a drain request, SIGTERM or SIGHUP.

    This is a SystemExit with code 0, so a script that does not catch it exits successfully.

    A replica that is asked to leave during a validation writes a checkpoint before its next validation batch.
    That checkpoint deletes no older one. If only this replica leaves, its peers may have to wait while it
    writes the whole state. The replica saves only at its next step in these cases:

    * The script has changed weights between the last step and the validation, and a resume would not repeat
      that code. It repeats the tail of an epoch, and the callbacks before an evaluation that Hugging Face's
      `eval_strategy` has asked for. Under Lightning, a change before the validation's own hooks counts as
      training, unless it covers all weights. Elsewhere, make a lasting change in a hook of the optimizer.
    * Weights of which ftkit has no copy have changed since the last step, for example to a moving average.
      When the tail of an epoch or a `Trainer`'s validation begins, ftkit copies up to 16 MiB of the trained
      models and optimizers to host memory, up to 1 GiB of other tensors, and each tensor that an earlier tail
      or validation of this process has left changed.
    * Some of its ranks do not validate, or they never reach a batch within a second of each other.
    * A step is unfinished, for example because gradients have been accumulated.
    * The script's own loop never calls a model that ftkit wraps or that is in `state`, outside of compiled
      code. Compile the model and not ftkit's wrapper. With several ranks, call the model itself and not only
      its submodules.

    With DiLoCo and LocalSGD, ftkit does not save during a validation. Call `manager.save_checkpoint()` and
    `sync()` before a long one.

    After a resume from such a checkpoint, global random numbers may differ from an undisturbed run's. A
    loop without `manager.epochs` or a `Trainer` may skip the code between the validation and the next step
    once. When Lightning repeats the end of the epoch, ftkit restores the values of `self.log`, but not
    torchmetrics or lists of outputs. It logs a hook that fails for that reason, and continues. Hugging Face
    may call `on_epoch_end` twice for the last epoch.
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
    """This replica keeps diverging from its peers, or keeps computing other steps than they do.

    The replicas compare hashes of their weights and optimizer state at these times:

    * every `digest_every` steps, over which large frozen CPU parameters are spread;
    * after the first step of a replica that has healed;
    * when the averaged gradients are NaN, infinite or close to overflowing, because one flipped bit could
      otherwise corrupt all replicas;
    * when training ends, if the replicas leave the manager within five seconds of each other. This check
      heals nothing, because the script may have changed the model on purpose. A replica that differs does
      not write the final checkpoint. It is reported, unless its script has changed more weights since the
      last step than that of a peer, for example by copying a moving average into the model.

    The hashes leave out buffers, and parameters that the forward pass modifies. If the forward pass first
    writes to a large frozen model through `.data` after the job's second step, the replicas report a
    divergence and heal once. DiLoCo and LocalSGD have a separate check.

    The state that most replicas hold wins. In a tie, a finite state wins, then the replica that has trained
    longest without healing, and then the name that sorts first. A replica that diverges in two consecutive
    checks raises this error.

    The optimizers' hyperparameters are compared in every step. If one differs, the step is repeated before
    any replica applies it, and a replica whose value still differs has diverged. A value in a GPU tensor is
    compared only with the hashes, because reading it would stall the step.

    Replicas may also keep disagreeing on a hyperparameter, the data position or the tensors to average. After
    at most `2 * max_retries + 1` attempts, the recent joiner, or else the minority, raises this error.
    """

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
    """This replica was excluded by `check_gradients`, because only it keeps computing bad gradients.

    The check is on if any replica sets it. A replica is sick if it fails three times, or every few steps,
    with batches that are fine in other attempts. If it returns, also after a resume, its norm may be only 4
    times its peers' for eight steps, instead of 20 times.

    Without a `GradScaler`, zeros are averaged in place of non-finite gradients, so `error_if_nonfinite` does
    not end the healthy replicas. A `GradScaler` that overflows skips the update as usual. Repeats begin when
    one replica's overflows have divided the scale by 4, or by 64 with lanes or fixed batches, or when the
    scale is below 1.

    A replica replays a lane to get another replica's batch. The limit of `3 * max_retries` bad batches in a
    row also applies within one lane. A batch cannot move if each replica reads its own data, or if the groups
    are sharded differently. Two faults then skip it, and after that limit only its replica raises
    `StepFailed`. Without a loader of ftkit, skipping a batch zeroes its gradients, but keeps its effect on
    buffers.

    DiLoCo and LocalSGD compare no norms. A replica raises this error if they have dropped its non-finite
    update ten times in a row and used its peers'. It raises `StepFailed` instead if it reads its own data.
    """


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
