"""Every error that ftkit raises, in one tree.

A message says what happened, to whom, and what to do about it.
"""


class FtkitError(Exception):
    """The root of all errors raised by ftkit."""


class ConfigError(FtkitError, ValueError):
    """A setting is missing, malformed or contradicts another one."""


class EtcdError(FtkitError):
    """etcd could not be used; see the subclasses for what can be done."""


class EtcdUnavailable(EtcdError):
    """No endpoint of etcd answered in time."""


class EtcdAuthError(EtcdError):
    """etcd refused the credentials or the certificate."""


class EtcdNoSpace(EtcdError):
    """etcd's database is full (the NOSPACE alarm): it answers reads but refuses writes."""


class NameInUse(FtkitError):
    """Another live process already runs under this replica id."""


class JobMismatch(FtkitError):
    """This member's settings or model differ from what the job has agreed on."""


class Overtaken(FtkitError):
    """The others have ended this training, and are in a later one of the same script.

    `with Manager(...)` ends its block for it, and the script goes on to the next one. So do the adapters of
    frameworks.
    """

    def __init__(self, message: str, user_data: dict[str, str] | None = None) -> None:
        """`user_data`: what one of the others has given to its `Manager`."""
        super().__init__(message)
        self.user_data = user_data or {}


class KeeperError(FtkitError):
    """The keeper (the side process that talks to etcd) ended or could not be started."""


class GroupError(FtkitError):
    """A collective or the rendezvous of a process group failed."""


class Aborted(GroupError):
    """The process group was aborted on purpose; the step is repeated in the next quorum."""


class HealError(FtkitError):
    """The live state could not be received from the peers."""


class QuorumTimeout(FtkitError):
    """No quorum formed within the time allowed; the message says what was being waited for."""


class Left(SystemExit):
    """This replica group has left the job in order (drain, SIGTERM); training here is over.

    A SystemExit with code 0, so that a script that does not catch it ends well.
    """

    def __init__(self, why: str) -> None:
        """Say why; the exit code is 0."""
        super().__init__(0)
        self.why = why

    def __str__(self) -> str:
        return self.why


class AlreadyFinished(SystemExit):
    """The others have finished training meanwhile, so nothing is left to do; a SystemExit with code 0."""


class GroupOver(SystemExit):
    """This replica group is over for all of its ranks: one of them has ended, or it was evicted.

    A SystemExit that tells why, with code 1: no script could go on, and there is no line of it to blame.
    """


class StepFailed(FtkitError):
    """A step failed `max_retries` times in a row; the message names the member to blame if there is one."""


class StateDiffers(FtkitError):
    """This member's state has differed from the others' twice in a row, although it healed in between."""

    def __init__(self, replica_id: str, tensors: str = "") -> None:
        """Name the tensors that differ, if they are known, and the likely causes."""
        differing = f"Tensors that differ: {tensors}. " if tensors else ""
        super().__init__(
            f"{replica_id} held another state than the others twice in a row, although it healed in between. "
            f"{differing}"
            "Look for what changes it here alone: faulty memory; another kind of processor; other versions "
            "of torch or its libraries; torch's GradScaler in place of ftkit's; a learning rate set by a "
            "step that was read before zero_grad(); random numbers in the update; gradients that the script "
            "has put into `.grad`, but not averaged; a part of the state that `state_dict` leaves out, like "
            "the schedule of the learning rate. If they may differ, set digest_every to 0 on all of them"
        )


FINAL_ERRORS = (ConfigError, EtcdAuthError, JobMismatch, NameInUse, Overtaken, StateDiffers)
"""The next start would end the same way."""

LEFT_EXIT = 75
"""The one that docs/preemptible.md recommends to a script that was asked to leave: EX_TEMPFAIL."""
FINAL_EXIT = 2
"""The exit code of a process that such an error ends. Launchers should not start it again."""
