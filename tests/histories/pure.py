"""Play a history without processes. The identities and all verdicts come from ftkit's own functions."""

import itertools
import os
import sys
from collections import Counter
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from msgspec.structs import replace

from ftkit.config import Settings
from ftkit.config.run import resumable, run_of
from ftkit.core import experiment as rule
from ftkit.core.model import Finished
from ftkit.runtime import own_files
from ftkit.runtime.experiment import own_experiment
from ftkit.runtime.state import trainings
from ftkit.runtime.state.declaration import declare
from ftkit.runtime.state.trainings import Training
from tests.histories.plan import PRUNED

SCRIPT = str(Path(__file__).with_name("train.py"))
EXCLUDED = ("run_name", "log_dir", "resume")


@cache
def _identity(variables, arguments, host, config):
    """Return the identity of a trainer with these variables, apart from its launcher's start time."""
    with (
        mock.patch.dict(os.environ, dict(variables), clear=True),
        mock.patch.object(sys, "argv", [SCRIPT, *arguments]),
        mock.patch("socket.gethostname", return_value=host),
        # The trainer is a new process, whatever managers earlier tests have ended in this one.
        mock.patch.multiple(trainings, _counts=Counter(), _first_configs={}, _interrupted={}),
        # It has none of this process's thousands of modules either.
        mock.patch.object(own_files, "_own_modules", return_value={}),
    ):
        settings = Settings.resolve(None, bind="127.0.0.1")
        declaration = config and declare(dict(config), EXCLUDED)
        return own_experiment(settings, [], Training(settings, declaration))


def _own(process, variables, experiment):
    """Return the identity of a process's first training. As in `train.py`, the config lacks the rate."""
    config = None
    if process.submission.declares:
        config = tuple(
            (process.incidentals() | {"task": experiment % 4, "is_pruned": experiment == PRUNED}).items()
        )
    return _identity(tuple(variables.items()), tuple(process.arguments()), process.host, config)


def _launched(process):
    """Return the variables of a trainer, as its launcher sets them."""
    launcher, found = process.submission.launcher, process.variables()
    if launcher in ("array", "kubernetes", "launch"):
        found |= {"FTKIT_REPLICA_ID": f"trainer-{process.index}", "FTKIT_REPLICA_INDEX": str(process.index)}
    elif launcher != "hand":
        found["FTKIT_REPLICA_ID"] = process.host
    if launcher not in ("hand", "launch"):
        found["FTKIT_DERIVED_NAME"] = "standalone" if launcher == "standalone" else "1"
    return found


@dataclass
class _Job:
    """A job's keys in one etcd, and the experiments that have trained its model."""

    name: str
    members: list = field(default_factory=list)
    entries: dict = field(default_factory=dict)
    model: set = field(default_factory=set)
    directory: str = ""
    saved_to: str = ""
    """The directory of the last checkpoint, while the job is unfinished."""
    end: SimpleNamespace | None = None


class PureWorld:
    """Follows the order in which a keeper and a trainer ask their questions."""

    def __init__(self):
        self._jobs, self._checkpoints, self._waiting = {}, {}, []
        self._clock = itertools.count(1)

    def start(self, process):
        one, variables, now = process.submission, _launched(process), next(self._clock)
        own = _own(process, variables, PRUNED if process.prunes else one.experiment)
        later = _own(process, variables, one.experiment)
        own = replace(own, options={"lr": str(one.rate)}, launch="" if one.launcher == "hand" else str(now))
        timed = {"launch": "FTKIT_LAUNCH_TIME", "hand": ""}.get(one.launcher, "FTKIT_RUN_TIME")
        variables[timed] = str(now)
        run = run_of(variables, variables.get("FTKIT_RUN_ID"))
        run = resumable(run, variables) if one.directory else run
        job = self._jobs.setdefault((one.job, now if one.launcher == "standalone" else 0), _Job(one.job))
        if process.prunes:
            if not self._enter(process, job, own, run, one.directory, PRUNED):
                return
            self.kill(process)
            process.has_trained, process.found, job.saved_to = False, set(), ""
            own, run = replace(own, training=1, config=later.config), replace(run, training=1)
        directory = one.directory and one.directory + "/training-2" * process.prunes
        if not self._enter(process, job, own, run, directory, one.experiment) and process.code is None:
            process.has_waited = True
            self._waiting.append(process)

    def _enter(self, process, job, own, run, directory, experiment):
        """Let a process join or start a job. Return False if it exits or waits instead."""
        name = own.replica_id
        peers = [member.own for member in job.members if member.own.replica_id != name]
        verdict = rule.judge_live(own, peers, job.entries.get(name))
        if not verdict.is_same or (peers and directory != job.directory):
            return self._exit(process, 2)
        if len(peers) < len(job.members):
            return self._exit(process, None if rule.waits_for_name(own, job.entries[name], peers) else 2)
        own = replace(own, series=peers[0].series if peers else str(next(self._clock)))
        if not peers and job.end and run.has_ended(job.end.record):
            before, has_ended = job.end.entries.get(name), name in job.end.names
            verdict = rule.judge_finished(own, job.end.last, before, has_ended=has_ended)
            return self._exit(process, 0 if verdict.is_same else 2)
        if not peers and not self._resume(process, job, own, directory):
            return False
        job.entries[name], job.end, job.directory, job.saved_to = own, None, directory, directory
        job.members.append(SimpleNamespace(process=process, own=own, run=run))
        process.has_trained, process.found = True, set(job.model)
        job.model.add(experiment)
        self._save(job, is_final=False)
        return True

    def _resume(self, process, job, own, directory):
        stored, job.model = self._checkpoints.get(directory), set()
        if stored is None:
            return not (directory and job.saved_to) or self._exit(process, 2)
        if stored.job.name != job.name or stored.job.members:
            return self._exit(process, 2)
        verdict = rule.judge_checkpoint(own, stored.identity)
        if not verdict.is_same:
            return self._exit(process, 2)
        job.model = set(stored.model)
        return not stored.is_final or self._exit(process, 0)

    def _save(self, job, *, is_final):
        if job.directory:
            identity = rule.for_checkpoint(job.members[0].own)
            stored = SimpleNamespace(job=job, identity=identity, model=set(job.model), is_final=is_final)
            self._checkpoints[job.directory] = stored

    @staticmethod
    def _exit(process, code):
        process.code = code
        return False

    def kill(self, process):
        for job in self._jobs.values():
            job.members = [member for member in job.members if member.process is not process]

    def finish(self):
        for job in (job for job in self._jobs.values() if job.members):
            self._save(job, is_final=True)
            last, run = job.members[0].own, job.members[0].run
            record = Finished(version=(1, 1), run_id=run.id, time=next(self._clock), training=run.training)
            names = [member.own.replica_id for member in job.members]
            job.end = SimpleNamespace(record=record, last=last, entries=dict(job.entries), names=names)
            for member in job.members:
                member.process.code = 0
            job.members, job.saved_to = [], ""
        while self._waiting:
            self._waiting.pop().code = (
                0  # It has compared itself with the live job, which has finished since.
            )
