"""Generate histories of submissions, play one in a world, and judge what its processes have done."""

import itertools
import random
import uuid
from dataclasses import dataclass, field
from typing import NamedTuple

LAUNCHERS = ("hand", "run", "standalone", "launch", "array", "kubernetes")
FATES = ("live", "queued", "crashed", "pruned", "finished")
"""What has become of the first submission when the second arrives. "queued" concerns one of two replicas."""


class Submission(NamedTuple):
    """One command of a user. All commands have the same etcd in FTKIT_ETCD."""

    launcher: str
    job: str = ""
    run_id: str = ""
    directory: str = ""
    argument: int = 0
    variable: int = 0
    rate: int = 0
    declares: bool = False
    """Whether the script passes `config`. Its `argument` then comes from a file that no argument names."""

    @property
    def experiment(self):
        """A number from 0 to 7 for what the command is meant to train."""
        return self.argument + 2 * self.variable + 4 * self.rate


class History(NamedTuple):
    """Two submissions, and then the restart of the first if it is owed one, or else a repeat of either."""

    first: Submission
    fate: str
    second: Submission
    repeats: str = ""


@dataclass
class Process:
    """One start of a replica, and what a world has observed of it."""

    submission: Submission
    number: int
    """The submission's position in the history, from which a scheduler derives its ids."""
    index: int = 0
    is_restart: bool = False
    prunes: bool = False
    is_alone: bool = False
    """Whether no other process runs when this one starts."""
    host: str = ""
    has_trained: bool = False
    found: set = field(default_factory=set)
    """The experiments that had trained the model when this process began to train it."""
    has_waited: bool = False
    """Whether it has waited for its name in a live job."""
    code: int | None = None

    def variables(self):
        """Return the variables that the user and the scheduler set."""
        one = self.submission
        found = {"FTKIT_JOB": one.job, "FTKIT_RUN_ID": one.run_id, "FTKIT_CHECKPOINT_DIR": one.directory}
        if one.launcher == "array":
            found["SLURM_ARRAY_JOB_ID"] = str(100 * self.number)
            found["SLURM_JOB_ID"] = str(100 * self.number + self.index)
            found["SLURM_ARRAY_TASK_ID"] = str(self.index)
            found["SLURM_RESTART_COUNT"] = str(int(self.is_restart))
        elif one.launcher == "kubernetes":
            found["JOB_COMPLETION_INDEX"] = str(self.index)
            found["FTKIT_RUN_ID"] = one.run_id or str(uuid.UUID(int=self.number, version=4))
        found |= {"LORA_RANK": str(one.variable)}  # This name resembles that of a launcher's variable.
        return {name: value for name, value in found.items() if value}

    def arguments(self):
        """Return the script's arguments. Its rate comes from elsewhere, so only the optimizer shows it."""
        prunes = ["--prune"] * self.prunes
        if self.submission.declares:
            return [
                "--declare",
                *(f"--{name}={value}" for name, value in self.incidentals().items()),
                *prunes,
            ]
        return ["--data-key", str(self.submission.argument), *prunes]  # The name resembles a secret's.

    def incidentals(self):
        """Return the arguments that differ from start to start, although they change nothing."""
        found = {"run_name": f"{self.host}-12:00", "log_dir": f"/scratch/{self.host}", "hub_token": self.host}
        return found | ({"resume": "last"} if self.is_restart or self.number > 1 else {})


PRUNED = 8
"""The experiment of a trial that is pruned."""

KNOWN = {
    "pruned trial": History(Submission("standalone", directory="x"), "pruned", Submission("standalone")),
    "finished directory": History(
        Submission("standalone", directory="x"),
        "finished",
        Submission("standalone", directory="x", argument=1),
    ),
    "second array": History(Submission("array", "a"), "queued", Submission("array", "a", argument=1)),
    "standalone": History(Submission("standalone"), "live", Submission("standalone", variable=1)),
}
"""One history for each way in which ftkit 0.7.0 has failed."""
_DECLARED = Submission("standalone", directory="x", declares=True)
KNOWN |= {
    "declared chain": History(_DECLARED, "crashed", _DECLARED),
    "declared edit": History(_DECLARED, "crashed", _DECLARED._replace(argument=1)),
    "declared trials": History(_DECLARED, "pruned", _DECLARED._replace(directory=""), "first"),
}


def histories(*, declares=False):
    """Yield all histories, up to a renaming of the values."""
    firsts = itertools.product(LAUNCHERS, ("", "a"), ("", "1"), ("", "x"))
    seconds = itertools.product(LAUNCHERS, ("", "a", "b"), ("", "1", "2"), ("", "x", "y"), *[(0, 1)] * 3)
    for first, fate, second in itertools.product(firsts, FATES, seconds):
        for repeats in ("",) if fate in ("queued", "crashed") else ("", "first", "second"):
            yield History(Submission(*first, declares=declares), fate, Submission(*second, declares), repeats)


def sample(seed, count, *, declares=False):
    """Return some histories whose submissions can meet, because they share a job's name or a directory."""
    return random.Random(seed).sample([one for one in histories(declares=declares) if _can_meet(one)], count)


def _can_meet(history):
    first, second = history.first, history.second
    changes = second.argument + second.variable + second.rate
    return changes <= 1 and (first.job == second.job or first.directory == second.directory != "")


def play(history, world):
    """Play a history, and return its processes. A world returns once a process trains, waits or ends."""
    processes = []

    def start(submission, number, **more):
        processes.append(Process(submission, number, host=f"host{len(processes)}", **more))
        world.start(processes[-1])
        return processes[-1]

    victim = start(history.first, 1, prunes=history.fate == "pruned")
    if history.fate == "queued" and history.first.launcher != "standalone":
        victim = start(history.first, 1, index=1)
    if history.fate in ("queued", "crashed"):
        world.kill(victim)
    elif history.fate != "live":
        world.finish()
    start(history.second, 2, index=victim.index, is_alone=history.fate not in ("live", "queued"))
    if history.fate in ("queued", "crashed"):
        start(history.first, 1, index=victim.index, is_restart=True)
    world.finish()
    if history.repeats:
        is_first = history.repeats == "first"
        start(
            history.first if is_first else history.second, 3, prunes=is_first and victim.prunes, is_alone=True
        )
        world.finish()
    return processes


def violations(processes):
    """Return what has gone wrong, judged only by what the commands were meant to train."""
    found = []
    for position, one in enumerate(processes):
        trained = [other for other in processes[:position] if other.has_trained]
        for why, holds in (
            (f"has trained the model of {sorted(one.found)}", _has_mixed(one)),
            ("has trained nothing, and has exited with 0", _has_failed_silently(one, trained)),
            ("is a replica of the first submission, but was refused", _was_wronged(one, trained)),
            ("is a right restart, but was refused", _was_turned_away(one, processes[:position])),
            (f"has exited with {one.code}", one.code not in (0, 2, None)),
        ):
            found += [f"process {position} {why}"] * holds
    return found


def _has_mixed(one):
    return one.has_trained and bool(one.found - {one.submission.experiment})


def _was_turned_away(one, earlier):
    """A start is right if all that has trained so far came from the same command.

    A second command may still find its name in use, or may be kept from its twin by `--standalone`.
    """
    trained = [other for other in earlier if other.has_trained]
    is_right = all((other.submission, other.prunes) == (one.submission, one.prunes) for other in trained)
    has_rival = not one.is_alone and any(other.number != one.number for other in trained)
    return one.submission.declares and is_right and one.code == 2 and not has_rival


def _has_failed_silently(one, trained):
    has_twin = any(other.submission.experiment == one.submission.experiment for other in trained)
    is_late = one.has_waited and any(_share_run(one, other) for other in trained)
    return one.code == 0 and not (one.has_trained or has_twin or is_late)


def _was_wronged(one, trained):
    """A second submission may take over a job whose replicas are all gone, as it does after an edit.

    It may also take a free name in a live job. Only a scheduler's task then waits for that name.
    """
    own, waits = one.submission, one.index > 0 and one.submission.launcher in ("array", "kubernetes")
    rivals = [other.submission for other in trained if other.number != one.number]
    is_replaced = any(own.job == rival.job or own.directory == rival.directory != "" for rival in rivals)
    return one.code == 2 and one.number == 1 and (waits or not is_replaced)


def _share_run(one, other):
    return one.number != other.number and one.submission.run_id == other.submission.run_id != ""
