"""Check the journals of all trainers against the protocol's agreement guarantees (invariants I1 to I4).

Each check is a pure function from the history to an outcome. Clocks of different hosts are never compared. A
check that has no data to examine reports that, and does not count as passed.
"""

from __future__ import annotations

import itertools
from collections import defaultdict

from ftkit.core.model import Version
from ftkit.lab.history import History
from ftkit.lab.journal import TORN, Line
from ftkit.lab.oracle.outcome import Check, Outcome

UNLOGGED_STEPS = 2
"""How many of a quorum's last steps may be missing from a replica's log.

A small gap is normal, because a replica can die after it has sent its gradients but before it logs the step.
"""


def readable(history: History) -> Outcome:
    """Check that no log file is corrupt.

    Every line must be parsable. A line that was cut short by a crash is not a violation.
    """
    check = Check("the log is whole")
    torn = sum(line.type == TORN for line in history.unreadable)
    for line in history.unreadable:
        if line.type != TORN:
            check.complain(line, f"unreadable: {line.error}")
    what = f"lines of {len(history.files)} files, {len(history.lives)} processes"
    return check.outcome(history.num_lines, what + (f", {torn} torn" if torn else ""), "the log is empty")


def members_logged(history: History) -> Outcome:
    """Check that every rank of every replica has logged the steps that it contributed to.

    Without this check, the other checks could pass even though some journals are missing. If the job may
    still be running, a journal is allowed to lag behind the others.
    """
    check = Check("every member has a log")
    newest: dict[int, Line] = {}
    steps: dict[int, set[int]] = defaultdict(set)
    ranks: dict[tuple[int, str], int] = defaultdict(lambda: 1)
    reached: dict[tuple[int, str, int], int] = {}
    for life in history.lives:
        for line in life.commits:
            steps[line.epoch].add(line.step)
            if line.epoch not in newest or line.step > newest[line.epoch].step:
                newest[line.epoch] = line
            group = (line.epoch, life.replica)
            rank = (line.epoch, life.replica, life.rank)
            ranks[group] = max(ranks[group], life.lines[0].ranks)
            reached[rank] = max(reached.get(rank, 0), line.step)
    known = {(life.replica, life.rank) for life in history.lives}
    ended = {life.commits[-1].epoch for life in history.lives if life.commits and life.end is not None}
    reported: set[tuple[str, int]] = set()
    for quorum_id, line in sorted(newest.items()):
        is_over = quorum_id in ended or quorum_id < max(newest)
        for member in line.members:
            for number in range(ranks[quorum_id, member]):
                name = f"rank {number} of {member}" if ranks[quorum_id, member] > 1 else member
                last = reached.get((quorum_id, member, number), 0)
                missing = sorted(step for step in steps[quorum_id] if step > last)
                if (member, number) not in known:
                    if (member, number) not in reported:
                        check.complain(
                            line, f"{name} is a member of quorum {quorum_id}, but its log is missing"
                        )
                    reported.add((member, number))
                elif len(missing) > UNLOGGED_STEPS and (is_over or not last):
                    span = f"steps {missing[0]} to {missing[-1]} of quorum {quorum_id}"
                    check.complain(line, f"{name} contributed to {span}, but that part of its log is missing")
    return check.outcome(len({member for line in newest.values() for member in line.members}), "members")


def one_state_per_version(history: History, tellers: int = 2) -> Outcome:
    """Check that replicas at the same quorum id and step have bit-identical state (invariant I1).

    The check compares the state hashes that the trainers logged. The report says how many steps were
    compared. That number includes only steps for which at least `tellers` replica groups logged a hash.
    """
    check = Check("one state per version")
    compared = []
    known: dict[tuple[Version, int], dict[str, list[Line]]] = defaultdict(lambda: defaultdict(list))
    for line in (line for life in history.lives for line in life.lines if line.sha256):
        # Before the first step, each replica has its own weights. A partly written state has no version.
        if line.state.step > 0 and line.state.epoch > 0:
            known[line.state, line.rank][line.sha256].append(line)
    for (version, _), by in sorted(known.items()):
        if len({line.replica for lines in by.values() for line in lines}) >= tellers:
            compared.append(version)
        if len(by) > 1:
            logged = sorted((lines[0] for lines in by.values()), key=lambda line: line.where)
            text = ", ".join(f"{line.replica} {line.sha256[:12]} ({line.where})" for line in logged)
            check.complain(logged[1], f"version {version} has {len(by)} different states: {text}")
    what = f"versions compared between replicas, of {len(known)} with a hash"
    what += f", the last {compared[-1]}" if compared else ""
    return check.outcome(
        len(compared), what, "no version has hashes of two replicas (train with --hash-every)"
    )


def steps_rise_by_one(history: History) -> Outcome:
    """Check that no step number is skipped, either within a process or in the job as a whole.

    A process may jump to another step number only when it receives the state from a peer or a checkpoint.
    """
    check = Check("committed steps rise by one")
    for life in history.lives:
        at: int | None = None
        epoch = 0
        for line in life.lines:
            if line.kind in ("healed", "settled", "resumed"):
                # In local training, the step of an event counts votes, and not every vote is a round.
                at = None if history.trains_locally else line.step
            elif line.committed:
                if at is not None and line.step != at + 1:
                    check.complain(line, f"{life.name} commits step {line.step} directly after step {at}")
                # In journals up to 0.3.0, the versions name the next quorum while a joiner catches up.
                is_ahead = line.epoch == epoch and line.state > (line.epoch, line.step)
                if line.state.step != line.step or (line.state.epoch != line.epoch and not is_ahead):
                    text = f"step {line.step} of quorum {line.epoch} leads to version {line.version}"
                    check.complain(line, f"{life.name}: {text}")
                at = line.step
                epoch = line.epoch
    lineage = history.lineage()
    for before, after in itertools.pairwise(lineage):
        if after.step != before.step + 1:
            check.complain(after, f"nobody committed a step between {before.step} and {after.step}")
    what = f"commits, steps {lineage[0].step} to {lineage[-1].step}" if lineage else "commits"
    return check.outcome(len(history.commits_of_all), what)


def quorums_rise(history: History) -> Outcome:
    """Check that no process goes back to an older quorum.

    The quorum ids in the log of one process must never decrease. After a restart, the new process may commit
    only in later quorums than the old process did.
    """
    # In local training, a round may be merged while the next quorum is already forming.
    types = ("step",) if history.trains_locally else ("draw", "step", "event")
    check = Check("quorums only rise")
    count = 0
    last: dict[tuple[str, int], Line] = {}
    for life in history.lives:
        logged = [line for line in life.lines if line.epoch > 0 and line.type in types]
        count += len(logged)
        latest: dict[bool, int] = {}
        for line in logged:
            # In journals up to 0.3.0, only the events name the next quorum while a joiner catches up.
            before = max(latest.values(), default=0) if line.type == "event" else latest.get(False, 0)
            if line.epoch < before:
                check.complain(line, f"{life.name} went back to quorum {line.epoch} after quorum {before}")
            latest[line.type == "event"] = line.epoch
        if life.commits:
            first = life.commits[0]
            former = last.get((life.replica, life.rank))
            if former is not None and first.epoch <= former.epoch:
                text = (
                    f"commits in quorum {first.epoch} after a restart, but the previous process "
                    f"had already committed in that quorum or a later one ({former.where})"
                )
                check.complain(first, f"{life.name} {text}")
            last[life.replica, life.rank] = life.commits[-1]
    return check.outcome(count, "lines", "no line names a quorum")


def agreement(history: History) -> Outcome:
    """Check that all replicas agree on who belongs to each quorum (invariant I2).

    Also check that no replica commits a step in a quorum to which it does not belong.
    """
    check = Check("one list of members per quorum")
    first: dict[int, Line] = {}
    for line in history.commits_of_all:
        known = first.setdefault(line.epoch, line)
        if line.members != known.members:
            text = f"{', '.join(line.members)} here, but {', '.join(known.members)} at {known.where}"
            check.complain(line, f"quorum {line.epoch} has members {text}")
        if line.replica not in line.members:
            check.complain(line, f"{line.replica} commits in quorum {line.epoch} without being a member")
    return check.outcome(len(first), "quorums")


def no_superseded_commit(history: History) -> Outcome:
    """Check that a quorum commits no more steps once a later quorum has committed (invariant I3).

    The check compares step numbers, so it needs no clock. If a quorum's last step is N, the next quorum must
    start at one of these steps:

    * Step N + 1, which is the normal case. All members finish step N before any changes quorum.
    * Step N, if all members that knew that step N had succeeded have died.
    * An earlier step, only if the job has resumed from a checkpoint.
    """
    check = Check("nobody commits in a superseded quorum")
    steps: dict[int, list[Line]] = defaultdict(list)
    for line in history.commits_of_all:
        steps[line.epoch].append(line)
    began_with = _states_at_entry(history)
    highest: Line | None = None
    for quorum_id, lines in sorted(steps.items()):
        low, high = (choose(lines, key=lambda line: line.step) for choose in (min, max))
        if highest is not None and highest.step > low.step:
            if _is_resumed(*began_with[quorum_id], low.step):
                highest = None
            else:
                text = f"although quorum {quorum_id} had continued at step {low.step} ({low.where})"
                check.complain(highest, f"step {highest.step} is committed in quorum {highest.epoch}, {text}")
        if highest is None or high.step >= highest.step:
            highest = high
    return check.outcome(len(steps), "quorums")


def _states_at_entry(history: History) -> dict[int, tuple[list[Version], list[Version]]]:
    """Return the state versions with which the replicas entered each quorum, keyed by quorum id.

    Each value is a pair of lists. The first list holds the versions that were loaded from checkpoints. The
    second list holds the versions that were carried over from an earlier quorum.
    """
    found: dict[int, tuple[list[Version], list[Version]]] = defaultdict(lambda: ([], []))
    for life in history.lives:
        before = None
        checkpoint = life.checkpoint
        for line in life.commits:
            if before is None and checkpoint is not None:
                found[line.epoch][0].append(checkpoint)
            elif before is not None and before.epoch != line.epoch:
                found[line.epoch][1].append(before.state)
            before = line
    return found


def _is_resumed(checkpoints: list[Version], states: list[Version], first: int) -> bool:
    """Return whether a resume from a checkpoint explains why training went back to step `first`.

    `checkpoints` lists the state versions that replicas had loaded from checkpoints. `states` lists the
    versions that other replicas still had in memory.

    The newest checkpoint must be from before step `first`. No replica may have discarded a newer state in
    favour of that checkpoint.
    """
    newest = max(checkpoints, default=None)
    given_up = [state for state in states if newest is not None and state > newest and state.step >= first]
    return newest is not None and newest.step < first and not given_up


def enough_members(history: History, min_replicas: int) -> Outcome:
    """Check that no step is committed by fewer than `min_replicas` replica groups."""
    check = Check(f"at least {min_replicas} members")
    commits = history.commits_of_all
    for line in commits:
        if len(line.members) < min_replicas:
            check.complain(line, f"step {line.step} is committed by {len(line.members)} members")
    return check.outcome(len(commits), "commits")
