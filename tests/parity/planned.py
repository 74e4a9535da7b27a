"""Run a situation with `planned_batch`, in a job that trains on while a replica is absent."""

from __future__ import annotations

import json
import uuid
from dataclasses import replace
from pathlib import Path

from ftkit.etcd.client import Etcd
from ftkit.etcd.keys import JobKeys, read
from ftkit.etcd.settings import EtcdSettings
from tests.parity.catalog import Situation
from tests.parity.harness import Job, Process, require_refusal

EARLY_STEP = 3
"""The step of the kill, unless the situation names one. An absence and a join must fit into eight steps."""
OTHER_STEPS = {
    "lottery_ticket_pruning_with_different_seeds": 6,
    "rejoin_in_the_batchnorm_epoch_of_weight_averaging": 8,
    "weights_that_one_late_forward_pass_resets_train_to_the_end": 3,
    # With any batch, a failed step cannot undo the first change of a large buffer, so the job restarts.
    "large_buffer_that_is_first_written_late_through_data": 4,
}
"""The steps of the kill in those situations for which neither their own step nor the early one fits."""


def _settings(situation: Situation, etcd: str, *, is_default: bool = False) -> dict:
    settings = {"ETCD": etcd, "JOB": uuid.uuid4().hex, "RUN_ID": "parity", "LEASE_TTL": 30}
    settings |= {"EXPECTED_REPLICAS": situation.replicas, "DIGEST_EVERY": 2}
    settings |= {} if is_default else {"PLANNED_BATCH": 1}
    # The survivors pause until the victim is admitted, so they could not serve a copy before that.
    return settings | {"REHEARSE": 0, "COPY_AHEAD": 0}


def _start_all(job: Job, settings: dict, kill: dict | None) -> list[Process]:
    indices = range(settings["EXPECTED_REPLICAS"])
    return [process for index in indices for process in job.start_replica(settings, index, kill)]


def _commits(process: Process) -> list[int]:
    """Return the number of ranks in each step that a process has committed."""
    return [int(line) for line in process.read(".commits").split()]


def run_undisturbed(situation: Situation, folder: Path, etcd: str, *, is_default: bool = False) -> list[dict]:
    """Return the result of each rank in a job that has all its replicas in every step."""
    with Job(situation, folder) as job:
        (folder / "back").touch()
        ranks = _start_all(job, _settings(situation, etcd, is_default=is_default), None)
        job.await_end(ranks, None)
        job.require({size for p in ranks for size in _commits(p)} == {len(ranks)}, "a replica was absent")
        return [json.loads(p.read(".json")) for p in ranks]


def run_with_absence(
    situation: Situation, folder: Path, etcd: str, *, is_default: bool = False, waits: bool = False
) -> list[dict]:
    """Return the result of each rank, after a kill, a step without the victim, and its return.

    A job that `waits` must not commit any step without the victim.
    """
    settings = _settings(situation, etcd, is_default=is_default)
    step = EARLY_STEP if situation.step == Situation.step else situation.step
    kill = replace(situation, step=OTHER_STEPS.get(situation.name, step)).kill()
    with Job(situation, folder) as job:
        ranks = _start_all(job, settings, kill)
        size = len(ranks)
        lost = job.await_kill(ranks, kill)
        if not waits:
            job.wait(lambda: min(_commits(ranks[0]), default=size) < size, "a step without the victim", ranks)
        if situation.rejoins or waits:
            ranks[lost:lost] = _restart(job, settings, lost // situation.ranks, ranks)
        (folder / "back").touch()
        job.await_end(ranks, kill)
        job.require(_commits(ranks[lost]) or not situation.rejoins, "the victim has not trained again")
        job.require(not waits or set(_commits(ranks[0])) == {size}, "a step has lacked the victim")
        return [json.loads(p.read(".json")) for p in ranks]


def _restart(job: Job, settings: dict, index: int, survivors: list[Process]) -> list[Process]:
    """Start a replica again, and wait until a keeper has proposed a quorum with it.

    The replica's request would not be enough. The keepers may hold it back for `PAUSE_S`, in which the
    survivors can finish their few steps.
    """
    ranks = job.start_replica(settings, index, None)
    with Etcd(EtcdSettings(endpoints=(settings["ETCD"],))) as etcd:

        def is_admitted() -> bool:
            quorum = read(etcd, "epoch", JobKeys(settings["JOB"]).quorum)
            return any(member.replica_id == f"trainer-{index}" for member in quorum.members)

        job.wait(is_admitted, "the victim's return", [*survivors, *ranks])
    return ranks


def run_to_refusal(situation: Situation, folder: Path, etcd: str, error: str) -> None:
    """Require that each rank ends with this error, before the job has committed a step that breaks a rule."""
    with Job(situation, folder) as job:
        (folder / "back").touch()
        ranks = _start_all(job, _settings(situation, etcd), None)
        require_refusal(job, error)
        is_in_time = all(len(_commits(p)) <= situation.steps_before_refusal for p in ranks)
        job.require(is_in_time, "the error came only after the first step that breaks the rule")
