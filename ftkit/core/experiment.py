"""Decide whether two starts train the same experiment.

A process that starts asks whether the live job, the finished job and the checkpoints are its own. `compare`
answers all three questions, and each `judge_` function only chooses the identities for one of them.

The replicas of one job may have different arguments, and two experiments may have the same. The answer
therefore depends both on what differs and on what ties the two starts together. `RULE` is that table.

A script may instead declare its experiment with `config`. Two equal declarations are the same experiment
whatever ties them, and different ones are not, unless `RULE` admits one to a live job.
"""

from __future__ import annotations

import enum
import hashlib
import re
from collections.abc import Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from ftkit.core.declaration import Declaration, other_keys

DIRECTORY = "checkpoint_dir"
"""The name of the fact that holds that setting."""
IN_EARLIER_TRAINING = "to finish the previous training run"
"""The end of the reason for which a replica waits before its script's next training."""
REVISION = 1
"""The revision of the way in which `command`, `facts` and `files` are computed. ftkit 0.8 has 0."""
_MOST_NAMED = 5


class Experiment(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The identity of one start of a replica. It is stored in etcd and in checkpoints."""

    replica_id: str
    run_id: str = ""
    has_given_run: bool = False
    """Whether `run_id` is the setting, rather than a scheduler's id."""
    launch: str = ""
    """The start time of the launcher. All replicas of one launcher belong together."""
    is_named: bool = False
    """Whether the user has named the job or this replica, or has said that it has peers."""
    has_named_job: bool = False
    has_named_replica: bool = False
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
    """A hash of the script and of each configuration file among its arguments, by the file's path."""
    options: dict[str, str] = {}
    """The optimizers' hyperparameters, as the script has set them."""
    series: str = ""
    """An id that a replica draws if it finds no peer, and that the replicas that join it take over."""
    revision: int = 0
    former: Experiment | None = None
    """This start as revision 0 describes it. That has fast hashes of secrets, so it must never be stored."""


class Relation(enum.IntEnum):
    """Whether two starts train the same experiment, from the best answer to the worst."""

    SAME = 0
    UNKNOWN = 1
    OTHER = 2


class Tie(enum.Enum):
    """What ties two starts together, or keeps them apart. The first that applies counts."""

    ALONE = "they are different trials, or separate commands of which one has --standalone"
    DECLARED = "they have the same launcher or FTKIT_RUN_ID"
    RIVALS = "they belong to different runs"
    NAME = "the job or the replica has a name"
    RUN = "they have the same scheduler's id"
    NONE = "neither the job nor the run has a name"


RULE = {
    # The columns: nothing differs; an argument, a variable or a file differs; an option or a key differs.
    Tie.ALONE: (Relation.OTHER, Relation.OTHER, Relation.OTHER),
    Tie.DECLARED: (Relation.SAME, Relation.SAME, Relation.UNKNOWN),
    Tie.RIVALS: (Relation.UNKNOWN, Relation.OTHER, Relation.OTHER),
    Tie.NAME: (Relation.SAME, Relation.UNKNOWN, Relation.UNKNOWN),
    Tie.RUN: (Relation.SAME, Relation.UNKNOWN, Relation.OTHER),
    Tie.NONE: (Relation.UNKNOWN, Relation.UNKNOWN, Relation.OTHER),
}


class ExperimentVerdict(NamedTuple):
    """An answer with its evidence."""

    relation: Relation
    why: str = ""
    """What differs. It may be set even if the two count as the same."""
    tie: Tie = Tie.NONE
    theirs: Experiment | None = None


def short_hash(value: object) -> str:
    """Return a hash of a value's `repr`, which may contain secrets."""
    return hashlib.sha256(repr(value).encode()).hexdigest()[:12]


def compare(ours: Experiment, theirs: Experiment | None, *, is_live: bool = False) -> ExperimentVerdict:
    """Return whether `ours` is the same experiment as `theirs`, which is None if it was not recorded."""
    if theirs is None:
        return ExperimentVerdict(
            Relation.UNKNOWN, "an earlier release of ftkit has not recorded the experiment"
        )
    tie = _tie(ours, theirs)
    options = other_options(ours, theirs)
    facts = _other_facts(ours, theirs)
    have_configs = ours.config is not None and theirs.config is not None
    # A command with --standalone must have no peers, even if they train the same.
    if have_configs and not (options or facts or (is_live and tie is Tie.ALONE)):
        return ExperimentVerdict(Relation.SAME, "", tie, theirs)
    reasons = options[:1]
    if facts:
        more = f" and {len(facts) - _MOST_NAMED} more" if facts[_MOST_NAMED:] else ""
        reasons += [f"it differs from {_start_of(ours, theirs)} in {', '.join(facts[:_MOST_NAMED])}{more}"]
    if tie is Tie.RIVALS:
        reasons += [
            f"it belongs to the run {ours.run_id}, and {theirs.replica_id} to the run {theirs.run_id}"
        ]
    elif tie is Tie.ALONE:
        reasons += [
            "it is another trial" if _is_other_trial(ours, theirs) else "one of them has --standalone"
        ]
    column = 2 if options or have_configs else bool(facts)
    # Only a live job admits another declaration, because a rolling update may be under way.
    relation = Relation.OTHER if have_configs and not is_live else RULE[tie][column]
    return ExperimentVerdict(
        relation, "; ".join(reasons) or ("" if relation is Relation.SAME else tie.value), tie, theirs
    )


def judge_live(ours: Experiment, peers: Sequence[Experiment], before: Experiment | None) -> ExperimentVerdict:
    """Compare a start with some live members. `before` is the previous start under its name.

    The closest member counts, because a rolling update may be under way.
    """
    if not peers:
        return ExperimentVerdict(Relation.SAME)
    if ours.config is not None:  # A peer that is still in another training has declared only that one.
        peers = [peer for peer in peers if peer.training == ours.training] or peers
    if before is None or before.series not in [peer.series for peer in peers]:
        return _closest(ours, peers, is_live=True)
    ours = replace(ours, is_named=True)  # The job knows this name.
    verdict = _closest(ours, peers, is_live=True)
    if verdict.relation is Relation.OTHER and ours.run_id and ours.run_id == before.run_id:
        return verdict._replace(relation=Relation.UNKNOWN)  # The job has admitted this run before.
    return verdict


def judge_finished(
    ours: Experiment, last: Experiment, before: Experiment | None, *, has_ended: bool
) -> ExperimentVerdict:
    """Compare a start with the run that it has found finished.

    `last` has recorded the end, and `before` is the start under our name that preceded it. `has_ended` says
    whether that start has reached the end too. It is then owed no restart, so only its launcher or the
    job's name can tie a further start to that run.
    """
    if before is None or before.series != last.series:
        # A host's name may be new in each start, so a run id vouches only for a replica with a fixed name.
        return compare(ours if ours.has_named_replica else _without_run(ours), _without_run(last))
    has_same_run = bool(ours.run_id) and ours.run_id == before.run_id
    if _has_same_launcher(ours, before) or (has_same_run and not has_ended):
        return compare(ours, before)._replace(relation=Relation.SAME)  # The run has asked for this restart.
    if has_ended:
        return compare(replace(_without_run(ours), is_named=ours.has_named_job), _without_run(before))
    return _closest(replace(ours, is_named=True), [before, last])


def judge_checkpoint(ours: Experiment, stored: Experiment | None) -> ExperimentVerdict:
    """Compare a start with the one that has written a checkpoint into its directory."""
    former = ours.former and for_checkpoint(ours.former)
    return compare(replace(for_checkpoint(ours), former=former), stored)


def for_checkpoint(own: Experiment) -> Experiment:
    """Return the identity that a checkpoint stores. It outlives the run, and the directory is its name."""
    facts = {name: value for name, value in own.facts.items() if name != DIRECTORY}
    return Experiment(
        replica_id="",
        launch=f"{own.launch}/{own.training}" if own.launch else "",
        is_named=True,
        trial=own.trial,
        config=own.config,
        facts=facts | {"the number of earlier trainings in its process": str(own.training)},
        files=own.files,
        options=own.options,
        revision=own.revision,
    )


def waits_for_name(ours: Experiment, holder: Experiment | None, peers: Sequence[Experiment]) -> bool:
    """Return whether a start should wait for the live process that has its name, instead of giving up.

    A scheduler replaces a task whose node it cannot reach, although that task may still be training.
    """
    runs = {one.run_id.partition(".")[0] for one in (holder, *peers) if one is not None and one.run_id}
    return ours.is_placed and ours.run_id.partition(".")[0] in runs  # A requeue count may follow the dot.


def other_options(ours: Experiment, theirs: Experiment) -> list[str]:
    """Describe each hyperparameter that differs."""
    return [
        f"{name} is {value} here, and {theirs.options[name]} in {_start_of(ours, theirs)}"
        for name, value in ours.options.items()
        if ours.training == theirs.training and theirs.options.get(name, value) != value
    ]


def _closest(ours: Experiment, others: Sequence[Experiment], *, is_live: bool = False) -> ExperimentVerdict:
    return min((compare(ours, one, is_live=is_live) for one in others), key=lambda verdict: verdict.relation)


def _without_run(one: Experiment) -> Experiment:
    return replace(one, has_given_run=False)


def _tie(ours: Experiment, theirs: Experiment) -> Tie:
    has_same_run = bool(ours.run_id) and ours.run_id == theirs.run_id
    if _is_other_trial(ours, theirs):
        return Tie.ALONE
    if _has_same_launcher(ours, theirs) or (has_same_run and (ours.has_given_run or theirs.has_given_run)):
        return Tie.DECLARED
    if (ours.is_standalone or theirs.is_standalone) and ours.replica_id != theirs.replica_id:
        return Tie.ALONE
    are_other_runs = bool(ours.run_id and theirs.run_id) and not has_same_run
    if are_other_runs and (not ours.is_named or (_spans_job(ours) and _spans_job(theirs))):
        return Tie.RIVALS
    return Tie.NAME if ours.is_named else Tie.RUN if has_same_run else Tie.NONE


def _has_same_launcher(ours: Experiment, theirs: Experiment) -> bool:
    return bool(ours.launch) and ours.launch == theirs.launch


def _is_other_trial(ours: Experiment, theirs: Experiment) -> bool:
    return (
        bool(ours.trial and theirs.trial) and ours.training == theirs.training and ours.trial != theirs.trial
    )


def _spans_job(one: Experiment) -> bool:
    """Return whether all replicas share the run id. Each may have its own Slurm job or torchrun's id."""
    return one.has_given_run or re.fullmatch(r"slurm-\d+", one.run_id) is not None


def _other_facts(ours: Experiment, theirs: Experiment) -> list[str]:
    if ours.config is not None or theirs.config is not None:
        if ours.training == theirs.training:
            return other_keys(ours.config, theirs.config)
        # A restarted script runs from the top, and reaches the other's training later.
        return ["the config of its first training"] * (ours.first_config != theirs.first_config)
    if ours.former is not None and not theirs.revision:  # Only a slow hash is the same in both revisions.
        ours = replace(ours.former, facts=ours.former.facts | dict(ours.facts.items() & theirs.facts.items()))
    if ours.facts and theirs.facts:
        found = [name for name in ours.facts | theirs.facts if ours.facts.get(name) != theirs.facts.get(name)]
    else:
        is_same = not theirs.command or ours.command == theirs.command
        found = [] if is_same else ["its script, arguments or checkpoint_dir"]
    # A file that only one of them has may be the script's output.
    return found + [
        f"the file {name}" for name, own in ours.files.items() if theirs.files.get(name, own) != own
    ]


def _start_of(ours: Experiment, theirs: Experiment) -> str:
    if not theirs.replica_id:
        return "the checkpoint's command"
    return "its earlier start" if ours.replica_id == theirs.replica_id else theirs.replica_id
