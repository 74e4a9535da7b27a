"""Decide whether two starts train the same experiment.

A process that starts asks whether the live job, the finished job and the checkpoints are its own. Each
`judge_` function answers one of those questions with yes or no. Two starts are the same experiment unless
their hyperparameters or their commands differ. If both scripts declare a `config`, that counts instead of
the command.

A difference is excused in an automatic restart, which nobody attends, and if the user has accepted it.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Sequence
from functools import cache
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from ftkit.core.declaration import Declaration, other_keys

DIRECTORY = "checkpoint_dir"
"""The name of the fact that holds that setting."""
IN_EARLIER_TRAINING = "to finish the previous training run"
"""The end of the reason for which a replica waits before its script's next training."""
REVISION = 2
"""The revision of the way in which an identity is computed. ftkit 0.8 has 0, and ftkit 0.9 has 1."""
SPECIAL = "special "
"""The prefix of a tokenizer's special token in a declaration. It is no secret, so it is stored as text."""
_SLOW = "slow "
_SLOW_ROUNDS = 600_000
_MOST_NAMED = 5
_ACCEPT = "pass --accept-changes to the launcher, or set FTKIT_ACCEPT_CHANGES=1"
_NO_RETUNING = (
    "stop all replicas, and resume with --accept-changes. A running job can take new hyperparameters only "
    "if the script loads no optimizer state of its own, and passes its schedulers to ftkit as objects"
)
_OF_A_PLACE = re.compile(
    r"(?i)the (argument|key) (.*[-.])?(replica([-_]?group)?[-_]?(id|index|rank)|(node|machine|local)[-_]rank"
    r"|(\w+_)?(host(name)?|addr(ess)?|port)|bind|advertise|etcd|lighthouse|device|gpu|accept[-_]changes)"
)
"""The arguments and keys whose names say that they do not decide what is trained."""
_ACCEPTED = " (accepted)"


class Experiment(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The identity of one start of a replica. It is stored in etcd and in checkpoints."""

    replica_id: str
    run_id: str = ""
    has_given_run: bool = False
    """Whether `run_id` is the setting, rather than a scheduler's id."""
    launch: str = ""
    """What identifies the launcher's process, such as its start time."""
    submission: str = ""
    """A scheduler's id for the submitted command, which stays the same when the scheduler restarts it."""
    attempt: str = ""
    """Which task and which restart of that submission this is, if the scheduler tells."""
    is_named: bool = False
    """Whether the user has named the job or this replica, or has said that it has peers."""
    has_named_job: bool = False
    is_standalone: bool = False
    is_placed: bool = False
    """Whether a scheduler has given this start its name, which no other start of its run should have."""
    training: int = 0
    trial: str = ""
    """A hash of the parameters that a search has chosen for this training."""
    command: str = ""
    """A hash of the whole command, unless that may hold a secret. ftkit 0.7 has no `facts`."""
    config: Declaration | None = None
    """What the script has declared. Nothing is then inferred from its command."""
    first_config: str = ""
    """A hash of the declaration for the first training of this process, if it had one."""
    facts: dict[str, str] = {}
    """A hash of each argument, of each variable that the script names, and of similar facts, by name."""
    files: dict[str, str] = {}
    """A hash of the script, of its own modules and of its configuration files, by the file's path."""
    numbered: dict[str, str] = {}
    """For each fact or key that holds this replica's number or name, a hash of the value without it."""
    options: dict[str, str] = {}
    """The optimizers' hyperparameters, as the script has set them."""
    tuning: str = ""
    """A hash of those hyperparameters and of the schedulers' arguments, if a running job can take them."""
    accepts_changes: bool = False
    series: str = ""
    """An id that a replica draws if it finds no peer, and that the replicas that join it take over."""
    revision: int = 0
    former: Experiment | None = None
    """This start as revision 0 describes it. That has fast hashes of secrets, so it must never be stored."""
    first: Experiment | None = None
    """The first start of this replica under its launcher, if this is a restart. It is not stored."""


class ExperimentVerdict(NamedTuple):
    """Whether a start may go on as the experiment that it has found, with the evidence."""

    is_same: bool
    why: str = ""
    """What differs. If the two count as the same, it is set only for a change that the user has accepted."""
    remedy: str = ""
    """How a refused start can still continue that training, if it can."""


_SAME = ExperimentVerdict(True)


def short_hash(value: object) -> str:
    """Return a hash of a value's `repr`, which may contain secrets."""
    return hashlib.sha256(repr(value).encode()).hexdigest()[:12]


@cache
def slow_hash(name: str, text: str) -> str:
    """Return a hash from which a weak password is expensive to guess. It takes about a tenth of a second.

    Replicas that start apart must get equal hashes, so the salt cannot be random.
    """
    return short_hash(hashlib.pbkdf2_hmac("sha256", text.encode(), name.encode(), _SLOW_ROUNDS))


def hardened(fast: str) -> str:
    """Return what is stored in place of the fast hash of a file that may hold a password."""
    return fast if fast.startswith(_SLOW) else _SLOW + slow_hash("a file", fast)


def difference(ours: Experiment, theirs: Experiment) -> str:
    """Describe how two starts differ in what they train, or return "" if they do not."""
    reasons = _other_options(ours, theirs)[:1]
    if facts := [name for name in _other_facts(ours, theirs) if not _is_of_place(name, ours, theirs)]:
        more = f" and {len(facts) - _MOST_NAMED} more" if facts[_MOST_NAMED:] else ""
        reasons += [f"it differs from {_start_of(ours, theirs)} in {', '.join(facts[:_MOST_NAMED])}{more}"]
    return "; ".join(reasons)


def judge_live(ours: Experiment, peers: Sequence[Experiment], before: Experiment | None) -> ExperimentVerdict:
    """Compare a start with some live members. `before` is the previous start under its name.

    The closest member counts, because a rolling update may be under way.
    """
    if ours.config is not None:  # A peer that is still in another training has declared only that one.
        peers = [peer for peer in peers if peer.training == ours.training] or peers
    if before is not None and before.series in [peer.series for peer in peers]:
        if _is_restart(ours, before):
            peers = [peer for peer in peers if _is_other_trial(ours, peer)]
        # A value that has changed since the last start only happens to equal the replica's number.
        changed = [name for name in _other_facts(ours, before) if not _is_of_place(name, ours, before)]
        ours = replace(
            ours, numbered={name: one for name, one in ours.numbered.items() if name not in changed}
        )
    verdicts = [_judge_peer(ours, peer) for peer in peers]
    return max(verdicts, key=lambda verdict: (verdict.is_same, not verdict.why), default=_SAME)


def judge_finished(
    ours: Experiment, last: Experiment, before: Experiment | None, *, has_ended: bool
) -> ExperimentVerdict:
    """Return whether a start that has found its run finished is a late replica of that run.

    `last` has recorded the end, and `before` is the start under our name that preceded it. `has_ended` says
    whether that start has reached the end too. It is then owed no restart, so only its launcher or the
    job's name can tie a further start to that run. Nothing is left to train, so no change is accepted.
    """
    if before is None or before.series != last.series:
        return _SAME if _is_sibling(ours, last) else _judge_late(ours, last)
    if _has_same_launcher(ours, before) or (_is_restart(ours, before) and not has_ended):
        return _SAME
    if has_ended:
        return _judge_late(replace(ours, is_named=ours.has_named_job), before)
    verdict = _judge_late(replace(ours, is_named=True), before)
    return verdict if verdict.is_same else _judge_late(replace(ours, is_named=True), last)


def judge_checkpoint(ours: Experiment, stored: Experiment) -> ExperimentVerdict:
    """Compare a start with the one that has written a checkpoint into its directory."""
    own = replace(for_checkpoint(ours), former=ours.former and for_checkpoint(ours.former))
    if _is_other_trial(own, stored):
        return ExperimentVerdict(False, "it is another trial")
    # A restarted search may declare another trial, which must not continue the one that was interrupted.
    if own.config is None and _is_restart(own, stored):
        return _SAME
    if ours.first is not None and judge_checkpoint(ours.first, stored).is_same:
        return _SAME
    return _unless_accepted(ours, difference(own, stored))


def for_checkpoint(own: Experiment) -> Experiment:
    """Return the identity that a checkpoint stores. It outlives the run, and the directory is its name."""
    facts = _without_directory(own).facts
    return Experiment(
        replica_id="",
        launch=f"{own.launch}/{own.training}" if own.launch else "",
        submission=f"{own.submission}/{own.training}" if own.submission else "",
        attempt=own.attempt,
        is_named=True,
        trial=own.trial,
        config=own.config,
        facts=facts and facts | {"the number of earlier trainings in its process": str(own.training)},
        files=own.files,
        numbered=own.numbered,
        options=own.options,
        revision=own.revision,
    )


def state_tuning(own: Experiment | None) -> str:
    """Return what a member's record says about its hyperparameters, for `agree_to_retune`."""
    return "" if own is None else own.tuning + _ACCEPTED * own.accepts_changes


def agree_to_retune(stated: Collection[str]) -> bool:
    """Return whether a rolling update has given all members one setup, and the user has accepted it."""
    setups = {one.removesuffix(_ACCEPTED) for one in stated}
    return len(setups) == 1 and "" not in setups and any(one.endswith(_ACCEPTED) for one in stated)


def waits_for_name(ours: Experiment, holder: Experiment | None, peers: Sequence[Experiment]) -> bool:
    """Return whether a start should wait for the live process that has its name, instead of giving up.

    A scheduler replaces a task whose node it cannot reach, although that task may still be training.
    """
    runs = {one.run_id.partition(".")[0] for one in (holder, *peers) if one is not None and one.run_id}
    return ours.is_placed and ours.run_id.partition(".")[0] in runs  # A requeue count may follow the dot.


def _judge_peer(ours: Experiment, peer: Experiment) -> ExperimentVerdict:
    if _is_other_trial(ours, peer):
        return ExperimentVerdict(False, "it is another trial")
    if _is_apart(ours, peer):
        return ExperimentVerdict(False, "one of them has --standalone")
    if _is_sibling(ours, peer) or (ours.first is not None and _judge_peer(ours.first, peer).is_same):
        return _SAME
    if ours.accepts_changes and not ours.tuning and (options := _other_options(ours, peer)):
        return ExperimentVerdict(False, options[0], _NO_RETUNING)
    # Each host may mount the directory elsewhere. A joiner checks that it sees the same one.
    return _unless_accepted(ours, difference(_without_directory(ours), _without_directory(peer)))


def _judge_late(ours: Experiment, theirs: Experiment) -> ExperimentVerdict:
    """Tell a late replica from a command that the user has repeated to train once more."""
    if _is_other_trial(ours, theirs):
        return ExperimentVerdict(False, "it is another trial")
    if why := difference(ours, theirs):
        return ExperimentVerdict(False, why)
    if ours.config is not None:
        return _SAME
    if _is_apart(ours, theirs):
        return ExperimentVerdict(False, "one of them has --standalone")
    if ours.run_id and ours.run_id == theirs.run_id:
        return _SAME
    if ours.run_id and theirs.run_id and (not ours.is_named or (_is_array(ours) and _is_array(theirs))):
        why = f"it belongs to the run {ours.run_id}, and {theirs.replica_id} to the run {theirs.run_id}"
        return ExperimentVerdict(False, why)
    return _SAME if ours.is_named else ExperimentVerdict(False, "neither the job nor the run has a name")


def _unless_accepted(ours: Experiment, why: str) -> ExperimentVerdict:
    return ExperimentVerdict(ours.accepts_changes, why, _ACCEPT) if why else _SAME


def _without_directory(one: Experiment) -> Experiment:
    facts = {name: value for name, value in one.facts.items() if name != DIRECTORY}
    return replace(one, facts=facts, former=one.former and _without_directory(one.former))


def _is_restart(ours: Experiment, earlier: Experiment) -> bool:
    """Return whether a launcher or a scheduler has started `ours` in place of `earlier`, or of its peer.

    A user may run several commands within one Slurm job, so only a requeue counts there.
    """
    is_requeued = ours.attempt != earlier.attempt and not ours.attempt.endswith(".0")
    has_same_submission = bool(ours.submission) and ours.submission == earlier.submission
    return _has_same_launcher(ours, earlier) or (has_same_submission and (is_requeued or not ours.attempt))


def _is_sibling(ours: Experiment, theirs: Experiment) -> bool:
    """Return whether one command has started both, so that their commands differ only by time and place."""
    has_other_values = _other_options(ours, theirs) or (ours.config and _other_facts(ours, theirs))
    # The tasks of a Slurm array may be a sweep.
    is_one_command = _has_same_launcher(ours, theirs) or (not ours.attempt and _is_restart(ours, theirs))
    return is_one_command and not (has_other_values or _is_other_trial(ours, theirs))


def _is_apart(ours: Experiment, theirs: Experiment) -> bool:
    """Return whether they are separate commands of which one must have no peers."""
    has_same_run = ours.run_id == theirs.run_id and (ours.has_given_run or theirs.has_given_run)
    is_tied = has_same_run or ours.replica_id == theirs.replica_id or _has_same_launcher(ours, theirs)
    return (ours.is_standalone or theirs.is_standalone) and not is_tied


def _has_same_launcher(ours: Experiment, theirs: Experiment) -> bool:
    return bool(ours.launch) and ours.launch == theirs.launch


def _is_other_trial(ours: Experiment, theirs: Experiment) -> bool:
    return (
        bool(ours.trial and theirs.trial) and ours.training == theirs.training and ours.trial != theirs.trial
    )


def _is_array(one: Experiment) -> bool:
    """Return whether all replicas share the run id. Each may have its own Slurm job or torchrun's id."""
    return re.fullmatch(r"slurm-\d+", one.run_id) is not None


def _is_of_place(name: str, ours: Experiment, theirs: Experiment) -> bool:
    """Return whether a fact says only which replica this is, or where it runs."""
    if _OF_A_PLACE.fullmatch(name):
        return True
    # Earlier releases have not marked the facts that hold a replica's number.
    is_unmarked = theirs.revision < REVISION and name in theirs.facts
    return name in ours.numbered and (is_unmarked or ours.numbered[name] == theirs.numbered.get(name))


def _other_options(ours: Experiment, theirs: Experiment) -> list[str]:
    return [
        f"{name} is {value} here, and {theirs.options[name]} in {_start_of(ours, theirs)}"
        for name, value in ours.options.items()
        if ours.training == theirs.training and theirs.options.get(name, value) != value
    ]


def _other_facts(ours: Experiment, theirs: Experiment) -> list[str]:
    if ours.config is not None or theirs.config is not None:
        if ours.training == theirs.training:
            return other_keys(_as_stored_by(theirs.revision, ours.config), theirs.config)
        # A restarted script runs from the top, and reaches the other's training later.
        return ["the config of its first training"] * (ours.first_config != theirs.first_config)
    if ours.former is not None and not theirs.revision:  # Only a slow hash is the same in both revisions.
        ours = replace(ours.former, facts=ours.former.facts | dict(ours.facts.items() & theirs.facts.items()))
    if ours.facts and theirs.facts:
        found = [name for name in ours.facts | theirs.facts if ours.facts.get(name) != theirs.facts.get(name)]
    else:
        is_same = not (ours.command and theirs.command) or ours.command == theirs.command
        found = [] if is_same else ["its script, arguments or checkpoint_dir"]
    # A file that only one of them has may be the script's output.
    files = (name for name, own in ours.files.items() if not _is_same_file(own, theirs.files.get(name, own)))
    return found + [f"the file {name}" for name in files]


def _as_stored_by(revision: int, config: Declaration | None) -> Declaration | None:
    """Earlier releases have stored a slow hash for each special token."""
    if config is None or revision >= REVISION:
        return config
    tokens = {key: one.removeprefix(SPECIAL) for key, one in config.hashes.items() if one.startswith(SPECIAL)}
    return replace(config, hashes=config.hashes | {key: slow_hash(key, repr(tokens[key])) for key in tokens})


def _is_same_file(own: str, other: str) -> bool:
    """Earlier releases have stored a fast hash for every file."""
    return own == other or (own.startswith(_SLOW) and own == hardened(other))


def _start_of(ours: Experiment, theirs: Experiment) -> str:
    if not theirs.replica_id:
        return "the checkpoint's command"
    return "its earlier start" if ours.replica_id == theirs.replica_id else theirs.replica_id
