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
    """This replica has left the job gracefully, after a drain request, SIGTERM or SIGHUP.

    This is a SystemExit with code 0, so a script that does not catch it exits successfully.

    **Leaving during a validation.** A replica that is asked to leave during a validation writes a checkpoint
    before its next validation batch, and keeps all older checkpoints. If only this replica leaves, its peers
    may have to wait while it writes the whole state.

    The replica cannot save during the validation in the following cases, and saves at its next step instead:

    * A resume would skip the code after the validation. It repeats that code only under a `Trainer`, and
      after the data loop in `manager.epochs`.
    * Hugging Face's callbacks have changed weights before an evaluation that `eval_strategy` has not asked
      for. Under Lightning, ftkit treats a change before the validation's own hooks as training, and saves it,
      unless it affects all weights.
    * The script has replaced weights since the last step, for example with a moving average, and ftkit has no
      copy of the trained values. ftkit makes a limited copy when an epoch's data loop ends, and when a
      `Trainer`'s validation begins. It holds up to 16 MiB of the trained models and optimizers, up to 1 GiB
      of other tensors, and each tensor that such code has left changed earlier in this process.
    * Some of the replica's ranks do not validate, or the ranks never reach a batch within a second of each
      other.
    * A step is unfinished, for example because gradients have been accumulated.
    * ftkit does not see the validation's batches. In a loop of your own, it notices them only when the script
      calls a model that ftkit wraps or that is in `state`, outside of compiled code. Therefore compile the
      model, and not ftkit's wrapper. With several ranks, call the model itself, and not only its submodules.
    * The job uses DiLoCo or LocalSGD. Call `manager.save_checkpoint()` and then their method `sync()` before
      a long validation.

    A resume from a checkpoint that was written during a validation differs from an undisturbed run in these
    ways:

    * The global random generators may give other numbers.
    * Lightning repeats the end of the epoch. ftkit restores the values of `self.log` for that, but not
      torchmetrics. If a hook fails because those are missing, the job stops.
    * Hugging Face may call `on_epoch_end` twice for the last epoch.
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
    """This replica has failed in the code that saves the result, and nobody has the state to repeat it."""


class GroupOver(SystemExit):
    """All ranks of this replica must exit, because one rank has exited or the replica was evicted.

    This is a SystemExit with code 1 and a message, because a traceback would not point to the cause.
    """


class StepFailed(FtkitError):
    """A step failed `max_retries` times in a row; the message names the replica at fault, if known."""


class StateDiffers(FtkitError):
    """This replica keeps diverging from its peers, or keeps computing other steps than they do.

    The replicas compare hashes of their weights and optimizer state at these times:

    * Every `digest_every` steps. The hashing of large frozen CPU parameters is spread over those steps.
    * After the first step of a replica that has received its peers' state.
    * When the averaged gradients are NaN, infinite or close to overflowing. One flipped bit on one replica
      could otherwise corrupt all of them.
    * When training ends, if the replicas leave the manager within five seconds of each other.

    The check at the end repairs nothing, because the script may have changed the model on purpose. A replica
    that differs then does not write the final checkpoint. ftkit also reports it, unless the difference looks
    intended. It does so if that replica's script has changed more weights since the last step than a peer's
    script has, for example by copying a moving average into the model.

    The hashes leave out buffers, and parameters that the forward pass modifies. ftkit can miss such a
    parameter at first: if a forward pass after the job's second step begins to write to a large frozen model
    through `.data`, the replicas report one divergence, and heal once. DiLoCo and LocalSGD have a separate
    check.

    The state that most replicas hold wins. In a tie, a finite state wins, then the replica that has trained
    longest without healing, and then the name that sorts first. A replica that diverges in two consecutive
    checks raises this error.

    The optimizers' hyperparameters are compared in every step. If one differs, the step is repeated before
    any replica applies it, and a replica whose value still differs has diverged. A hyperparameter that is
    stored in a GPU tensor is compared only when the hashes are, because reading it in every step would stall
    the GPU.

    Replicas may also keep disagreeing on a hyperparameter, the data position or the tensors to average. After
    at most `2 * max_retries + 1` attempts at the step, one side raises this error. That is the replica that
    has just joined if there is one, and otherwise the replicas in the minority.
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

    The check is on if any replica sets it. After a bad gradient, the job repeats the step, and gives each
    batch to another replica. A replica is *sick* if it computes bad gradients for batches that are fine in
    other attempts, either three times in a row or again and again every few steps.

    A gradient's norm usually counts as bad at 20 times the peers' norms. If a sick replica returns, also
    after a resume, the limit for it is only 4 times during its first eight steps.

    **Mixed precision.** Without a `GradScaler`, ftkit averages zeros in place of non-finite gradients, so
    that `error_if_nonfinite` does not end the healthy replicas. With a `GradScaler`, an overflow is normal,
    and skips the update as usual. ftkit begins to repeat such steps only when one replica's overflows alone
    have divided the loss scale by 4, or when the scale is below 1. The factor is 64 with `ftkit.Lanes`, or if
    the batches cannot move.

    **Lanes.** To get another replica's batch, a replica replays that lane. The limit of `3 * max_retries` bad
    batches in a row also applies within each single lane.

    **Batches that cannot move.** A batch cannot move to another replica if each replica reads its own data,
    or if the replicas are sharded differently. Such a batch is skipped after two bad attempts. After `3 *
    max_retries` bad batches in a row, the replica that reads them raises `StepFailed`, and the others
    continue. If the loader is not prepared, ftkit skips a batch by setting its gradients to zero, so the
    batch still affects the model's buffers.

    **DiLoCo and LocalSGD** compare no norms. They drop a replica's update if it is not finite. If that
    happens to one replica ten times in a row while its peers' updates are used, that replica raises this
    error. If it reads its own data, which may be the cause, it raises `StepFailed` instead.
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
