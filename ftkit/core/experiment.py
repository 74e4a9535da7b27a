"""Decide whether a replica runs the same experiment as the job that it has found in etcd.

Two unrelated commands meet in a shared etcd if both keep the default job name. The replicas of one job may
have different arguments and run ids too, so a difference alone proves nothing. A replica is refused only if
its user has not named a job or a replica. Otherwise it gets a warning.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec


class Experiment(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What one start of a replica has been asked to train."""

    replica_id: str
    run_id: str = ""
    has_given_run: bool = False
    """Whether `run_id` is the setting, rather than a scheduler's id."""
    launch: str = ""
    """The start time of the launcher. All replicas of one launcher belong together."""
    is_named: bool = False
    """Whether the user has named the job or this replica, or has said that it has peers."""
    training: int = 0
    command: str = ""
    """A hash of the script's name, its arguments and the checkpoint directory, which may contain secrets."""
    files: dict[str, str] = {}
    """A hash of the script and of each configuration file among its arguments, by the file's name."""
    options: dict[str, str] = {}
    """The optimizers' hyperparameters, as the script has set them."""
    series: str = ""
    """An id that a replica draws if it finds no peer, and that the replicas that join it take over."""


class Objection(NamedTuple):
    """Why a replica may not belong to the job. Unless `is_refusal` is set, the replica joins anyway."""

    why: str
    is_refusal: bool


def objection_to_joining(
    ours: Experiment, peers: Sequence[Experiment], before: Experiment | None
) -> Objection | None:
    """Compare a replica with some of the live ones. `before` is the previous start under its name.

    One matching peer is enough, because a rolling change may be under way.
    """
    found = [_objection(ours, peer, before) for peer in peers]
    return None if None in found else min(filter(None, found), key=lambda one: one.is_refusal, default=None)


def _objection(ours: Experiment, peer: Experiment, before: Experiment | None) -> Objection | None:
    is_restart = before is not None and before.series == peer.series
    are_other_runs = bool(ours.run_id and peer.run_id) and ours.run_id != peer.run_id
    is_meant = ours.is_named or is_restart or _share_run(ours, peer)
    if why := _other_option(ours, peer):
        return Objection(why, is_refusal=not is_meant)
    if is_restart:
        return None
    runs = f"it belongs to the run {ours.run_id}, and {peer.replica_id} to the run {peer.run_id}"
    if why := _other_command(ours, peer):
        return Objection(f"{why}; {runs}" if are_other_runs else why, are_other_runs and not is_meant)
    return Objection(runs, is_refusal=False) if are_other_runs and not is_meant else None


def objection_to_exiting(
    ours: Experiment, last: Experiment | None, before: Experiment | None, *, was_at_end: bool
) -> str:
    """Return why a replica that finds its run finished is no late replica of that run, or "".

    `last` belongs to the replica that has recorded the end, and `before` to the start under this replica's
    name that preceded the end. `was_at_end` says whether that start was in the last quorum.
    """
    if before is not None and last is not None and before.series == last.series:
        if not was_at_end or (ours.launch and ours.launch == before.launch):
            return ""
        why = _other_option(ours, before) or _other_command(ours, before)
    elif last is not None:
        why = _other_option(ours, last) or ("" if ours.is_named else _other_command(ours, last))
    else:  # An earlier release has finished the job.
        why = ""
    is_anonymous = not (ours.is_named or ours.run_id or (last is not None and _share_run(ours, last)))
    return why or ("neither the job nor the run has a name" if is_anonymous else "")


def _share_run(ours: Experiment, theirs: Experiment) -> bool:
    has_same_launcher = bool(ours.launch) and ours.launch == theirs.launch
    return has_same_launcher or (ours.has_given_run and ours.run_id == theirs.run_id)


def _other_option(ours: Experiment, theirs: Experiment) -> str:
    for name, value in ours.options.items() if ours.training == theirs.training else ():
        if theirs.options.get(name, value) != value:
            return f"{name} is {value} here, and {theirs.options[name]} in {_start_of(ours, theirs)}"
    return ""


def _other_command(ours: Experiment, theirs: Experiment) -> str:
    if _share_run(ours, theirs):
        return ""
    if ours.command != theirs.command:
        return f"its script, arguments or checkpoint_dir differ from those of {_start_of(ours, theirs)}"
    for name, digest in ours.files.items():
        if theirs.files.get(name, digest) != digest:  # A file that only one has may be the script's output.
            return f"its file {name} differs from that of {_start_of(ours, theirs)}"
    return ""


def _start_of(ours: Experiment, theirs: Experiment) -> str:
    return "its earlier start" if ours.replica_id == theirs.replica_id else theirs.replica_id
