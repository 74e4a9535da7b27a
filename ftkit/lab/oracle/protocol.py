"""Decide from the lines of all trainers whether members agreed as the protocol promises (I1 to I4).

Pure: the history goes in, the outcome of each check comes out. Clocks of different machines are never
compared. A check that found nothing to look at says so and is no success.
"""

from __future__ import annotations

import itertools
from collections import defaultdict

from ftkit.core.model import Version
from ftkit.lab.history import History
from ftkit.lab.journal import TORN, Line
from ftkit.lab.oracle.outcome import Check, Outcome


def readable(history: History) -> Outcome:
    """What was written can be read; a line torn by the death of its writer is none that anybody relied on."""
    check, torn = Check("the log is whole"), 0
    for cut in history.cuts:
        if cut.type == TORN:
            torn += 1
        else:
            check.complain(cut, f"unreadable: {cut.error}")
    what = f"lines of {len(history.files)} files, {len(history.lives)} processes"
    return check.outcome(history.num_lines, what + (f", {torn} torn" if torn else ""), "there is no line")


def one_state_per_version(history: History, tellers: int = 2) -> Outcome:
    """I1: whoever stands at one version holds the same bits.

    A version was compared when so many replica groups have told its hash.
    """
    check, compared = Check("one state per version"), []
    known: dict[tuple[Version, int], dict[str, list[Line]]] = defaultdict(lambda: defaultdict(list))
    for line in (line for life in history.lives for line in life.lines if line.sha256):
        # Before the first step each has weights of its own; a half written state has no version.
        if line.state.step > 0 and line.state.epoch > 0:
            known[line.state, line.rank][line.sha256].append(line)
    for (version, _), by in sorted(known.items()):
        if len({line.replica for lines in by.values() for line in lines}) >= tellers:
            compared.append(version)
        if len(by) > 1:
            told = sorted((lines[0] for lines in by.values()), key=lambda line: line.where)
            text = ", ".join(f"{line.replica} {line.sha256[:12]} ({line.where})" for line in told)
            check.complain(told[1], f"version {version} names {len(by)} states: {text}")
    what = f"versions compared between replicas, of {len(known)} with a hash"
    what += f", the last {compared[-1]}" if compared else ""
    return check.outcome(
        len(compared), what, "no version has hashes of two replicas (train with --hash-every)"
    )


def steps_rise_by_one(history: History) -> Outcome:
    """Each process commits step after step but for its heals; the surviving lineage has no gap."""
    check = Check("committed steps rise by one")
    for life in history.lives:
        at: int | None = None
        for line in life.lines:
            if line.kind in ("healed", "settled"):
                # In local training events count votes, and not each of these is a round.
                at = None if history.trains_locally else line.step
            elif line.committed:
                if at is not None and line.step != at + 1:
                    check.complain(line, f"{life.name} commits step {line.step} after {at}")
                if line.state != (line.epoch, line.step):
                    text = f"step {line.step} of quorum {line.epoch} leads to version {line.version}"
                    check.complain(line, f"{life.name}: {text}")
                at = line.step
    lineage = history.lineage()
    for before, after in itertools.pairwise(lineage):
        if after.step != before.step + 1:
            check.complain(after, f"nobody committed a step between {before.step} and {after.step}")
    what = f"commits, steps {lineage[0].step} to {lineage[-1].step}" if lineage else "commits"
    return check.outcome(len(history.commits_of_all), what)


def quorums_rise(history: History) -> Outcome:
    """A process never goes back to an earlier quorum, and its successor begins in a later one."""
    # A round of local training may be merged while the next quorum forms already.
    types = ("step",) if history.trains_locally else ("draw", "step", "event")
    check, count = Check("quorums only rise"), 0
    last: dict[tuple[str, int], Line] = {}
    for life in history.lives:
        told = [line for line in life.lines if line.epoch > 0 and line.type in types]
        count += len(told)
        for before, line in itertools.pairwise(told):
            if line.epoch < before.epoch:
                check.complain(line, f"{life.name} is in quorum {line.epoch} after {before.epoch}")
        if life.commits:
            first, former = life.commits[0], last.get((life.replica, life.rank))
            if former is not None and first.epoch <= former.epoch:
                text = f"commits in quorum {first.epoch}, and so did its predecessor ({former.where})"
                check.complain(first, f"{life.name} {text}")
            last[life.replica, life.rank] = life.commits[-1]
    return check.outcome(count, "lines", "no line names a quorum")


def agreement(history: History) -> Outcome:
    """I2: a quorum has one list of members, and only members commit in it."""
    check = Check("one list of members per quorum")
    first: dict[int, Line] = {}
    for line in history.commits_of_all:
        known = first.setdefault(line.epoch, line)
        if line.members != known.members:
            text = f"{', '.join(line.members)}; {', '.join(known.members)} at {known.where}"
            check.complain(line, f"quorum {line.epoch} has members {text}")
        if line.replica not in line.members:
            check.complain(line, f"{line.replica} commits in quorum {line.epoch} without being a member")
    return check.outcome(len(first), "quorums")


def no_superseded_commit(history: History) -> Outcome:
    """I3: once a later quorum has committed, an earlier one does not go on.

    All members of a quorum vote for its last step before any of them enters a later one, which therefore
    goes on at that step, or repeats it when none of those who read the vote is left. No clock is needed.
    Only a job that is resumed from a checkpoint goes back further.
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
                text = f"although quorum {quorum_id} had gone on at step {low.step} ({low.where})"
                check.complain(highest, f"step {highest.step} is committed in quorum {highest.epoch}, {text}")
        if highest is None or high.step >= highest.step:
            highest = high
    return check.outcome(len(steps), "quorums")


def _states_at_entry(history: History) -> dict[int, tuple[list[Version], list[Version]]]:
    """Return for each quorum what its members came with: checkpoints, and states of earlier quorums."""
    found: dict[int, tuple[list[Version], list[Version]]] = defaultdict(lambda: ([], []))
    for life in history.lives:
        before, checkpoint = None, life.checkpoint
        for line in life.commits:
            if before is None and checkpoint is not None:
                found[line.epoch][0].append(checkpoint)
            elif before is not None and before.epoch != line.epoch:
                found[line.epoch][1].append(before.state)
            before = line
    return found


def _is_resumed(checkpoints: list[Version], states: list[Version], first: int) -> bool:
    """Say whether a quorum may begin with this step: from a checkpoint, or from a survivor's newer state.

    Nobody in it may have given up a state that was newer than the checkpoint.
    """
    newest = max(checkpoints, default=None)
    given_up = [state for state in states if newest is not None and state > newest and state.step >= first]
    return newest is not None and newest.step < first and not given_up


def enough_members(history: History, min_replicas: int) -> Outcome:
    """No step is committed by fewer replica groups than agreed."""
    check, commits = Check(f"at least {min_replicas} members"), history.commits_of_all
    for line in commits:
        if len(line.members) < min_replicas:
            check.complain(line, f"step {line.step} is committed by {len(line.members)} members")
    return check.outcome(len(commits), "commits")
