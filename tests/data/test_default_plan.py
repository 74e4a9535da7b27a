"""A job that sets no plan keeps its batch: it takes over an absent replica's batches, or waits for it."""

import copy
import threading
import time
from contextlib import suppress

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import ftkit
from ftkit.errors import CheckpointMismatch, ConfigError, JobMismatch
from tests.algorithms.conftest import replicas
from tests.conftest import wait_until
from tests.support.planned import ROWS, assert_equal, loss_of, network, plain_torch

__all__ = ["replicas"]
pytestmark = pytest.mark.usefixtures("default_plan")

TWO = {"expected_replicas": 2, "min_replicas": 1, "rehearse": False}
CONFIG = {"experiment": 1}
"""A declaration, because the trainings of one process would otherwise be different experiments."""
WAITS = "this job waits while one of its 2 replicas is absent"


class Crash(Exception):
    pass


def plainly(model, batch, _step):
    loss_of(model, batch).backward()


def in_parts(model, item, _step):
    for batch in ftkit.parts(item):
        loss_of(model, batch).backward()


def reads_the_item(model, item, step):
    assert len(item) == item.shape[0] == len(torch.cat([item])) == len(item[:, 0]) == 4
    in_parts(model, item, step)


def edits_gradients(first):
    def run(model, item, step):
        for batch in ftkit.parts(item):
            loss_of(model, batch).backward()
            if step >= first:
                next(model.parameters()).grad.mul_(1)

    return run


def reads_gradients(model, item, _step):
    """Nothing shows while each rank has one part, which finds no gradient."""
    for batch in ftkit.parts(item):
        gradient = next(model.parameters()).grad
        loss_of(model, batch if gradient is None else batch + gradient[0]).backward()


def adds_up(model, item, _step):
    scale = 0
    for batch in ftkit.parts(item):
        scale += len(batch) / 4
        (scale * loss_of(model, batch)).backward()


def ordered():
    return DataLoader(ROWS, 4, sampler=DistributedSampler(ROWS, 1, 0, shuffle=False))


def train(manager, net, passes, loader, *, stop=None, sizes=None, epochs=1):
    """Train, and fail once `stop` steps are committed. `sizes` gets the number of members of each step."""
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)
    model, optimizer, loader = ftkit.prepare(manager, net, optimizer, loader)
    if sizes is not None:
        manager.on_commit(lambda: sizes.append(len(manager.members())))
    for _ in manager.epochs(epochs):
        for item in loader:
            optimizer.zero_grad()
            passes(model, item, manager.current_step())
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
            if manager.current_step() == stop:
                if manager.settings.checkpoint_dir:
                    manager.save_checkpoint()
                raise Crash
    return net.state_dict()


def of_ddp(start):
    return plain_torch(copy.deepcopy(start), zip(*(ROWS[rank::2].split(4) for rank in range(2)), strict=True))


@pytest.fixture
def with_restart(replicas, etcd_url, job):
    """Run two replicas, of which the second fails after three steps, and may start again."""

    def run_job(start, passes, *, restarts):
        sizes = []

        def run(manager, index):
            if not index:
                return train(manager, copy.deepcopy(start), passes, ordered(), sizes=sizes)
            with suppress(Crash), manager:
                train(manager, copy.deepcopy(start), passes, ordered(), stop=3)
            if restarts:
                time.sleep(1)  # The survivor would need far less for its remaining steps.
                with ftkit.Manager(etcd=etcd_url, job=job, replica_id="r2", handle_sigterm=False) as again:
                    train(again, copy.deepcopy(start), passes, ordered())
            return None

        return replicas(2, run, **TWO)[0], sizes

    return run_job


def test_a_loop_over_parts_takes_over_and_needs_no_advice(with_restart, caplog):
    start = network()
    found, sizes = with_restart(start, in_parts, restarts=False)
    assert_equal(found, of_ddp(start))
    assert sizes == [2, 2, 2, 1, 1, 1]
    assert WAITS not in caplog.text


@pytest.mark.parametrize(
    ("passes", "words"),
    [
        (plainly, "run the forward and backward pass within `for part in ftkit.parts(batch)`"),
        (reads_the_item, "can be read only within the loop over its parts"),
        (edits_gradients(0), "only backward() may change the gradients"),
        (edits_gradients(3), "only backward() may change the gradients"),
        (reads_gradients, "the script has read it"),
        (adds_up, "the variable `scale` adds up"),
    ],
    ids=[
        "no parts",
        "reads the item",
        "edits gradients",
        "edits gradients first in the absence",
        "reads gradients",
        "adds up",
    ],
)
def test_any_other_script_waits_for_the_restart_and_says_why(with_restart, caplog, passes, words):
    start = network()
    found, sizes = with_restart(start, passes, restarts=True)
    assert_equal(found, of_ddp(start))
    assert sizes == [2] * 6
    [line] = [one for one in caplog.messages if WAITS in one]
    assert words in line


def test_replicas_with_their_own_seeds_wait_if_they_draw_outside_of_the_parts(replicas, caplog):
    """Replicas that take over would all draw the same numbers there."""
    start = network()

    def with_noise(model, item, step):
        torch.rand(1)
        in_parts(model, item, step)

    def run(manager, _):
        manager.seed(0)
        train(manager, copy.deepcopy(start), with_noise, ordered())

    replicas(2, run, **TWO)
    [line] = [one for one in caplog.messages if WAITS in one]
    assert "draws random numbers between its loader and the forward pass" in line


def test_one_replica_keeps_the_scripts_random_numbers(caplog):
    def run(**settings):
        with ftkit.Manager(alone=True, handle_sigterm=False, **settings) as manager:
            return train(manager, network(nn.Dropout(0.5)), in_parts, DataLoader(ROWS, 4, shuffle=True))

    assert_equal(run(), run(planned_batch=False))
    assert "this job waits" not in caplog.text


def test_a_replica_beyond_the_plan_is_refused_and_the_job_trains_on(etcd_url, job, fork_server):
    def manager_for(name, **settings):
        place = {"etcd": etcd_url, "job": job, "replica_id": name, "handle_sigterm": False, "lease_ttl": 2}
        return ftkit.Manager(state={"w": {"w": torch.ones(1)}}, copy_ahead=False, **place, **settings)

    is_over = threading.Event()
    sizes = []

    def run(manager):
        while not is_over.wait(0.01):
            manager.start_step()
            sizes.append(manager.should_commit() and len(manager.members()))

    with manager_for("a") as first:
        thread = threading.Thread(target=run, args=(first,))
        thread.start()
        try:
            wait_until(lambda: sizes)
            with manager_for("b") as second, pytest.raises(ConfigError, match="expected_replicas"):
                second.join()
            with manager_for("c", planned_batch=False) as third, pytest.raises(JobMismatch, match="off here"):
                third.join()
        finally:
            is_over.set()
            thread.join()
    assert set(sizes) == {1}


@pytest.fixture
def stopped(replicas, tmp_path):
    """Let two replicas save a checkpoint after three steps, and fail."""

    def run_job(start, passes):
        def run(manager, _):
            with suppress(Crash), manager:
                train(manager, copy.deepcopy(start), passes, ordered(), stop=3)

        replicas(2, run, checkpoint_dir=tmp_path, config=CONFIG, **TWO)

    return run_job


@pytest.fixture
def resume_alone(job, tmp_path):
    def run(start, passes, **settings):
        settings |= {"job": job, "config": CONFIG, "checkpoint_dir": tmp_path, "handle_sigterm": False}
        with ftkit.Manager(alone=True, **settings) as manager:
            return train(manager, copy.deepcopy(start), passes, ordered()), manager.current_step()

    return run


def test_one_replica_with_an_etcd_resumes_without_waiting_for_the_plan(stopped, replicas, tmp_path):
    """It learns only from the checkpoint that it can take over, and loads that in its first quorum."""
    start = network()
    stopped(start, in_parts)
    [found] = replicas(
        1,
        lambda manager, _: train(manager, copy.deepcopy(start), in_parts, ordered()),
        config=CONFIG,
        checkpoint_dir=tmp_path,
    )
    assert_equal(found, of_ddp(start))


def test_a_job_that_waits_commits_nothing_in_a_first_quorum_that_lacks_a_replica(replicas, tmp_path):
    start = network()

    def run(manager, index):
        sizes = []
        time.sleep(3 * index)
        return train(manager, copy.deepcopy(start), plainly, ordered(), sizes=sizes), sizes

    for found, sizes in replicas(2, run, checkpoint_dir=tmp_path, join_timeout=1, **TWO):
        assert_equal(found, of_ddp(start))
        assert sizes == [2] * 6


def test_a_resume_on_fewer_machines_keeps_the_plan(stopped, resume_alone):
    start = network()
    stopped(start, in_parts)
    assert_equal(resume_alone(start, in_parts), (of_ddp(start), 6))


@pytest.mark.parametrize("remedy", [{"accept_changes": True}, {"planned_batch": False}])
def test_a_resume_that_cannot_keep_the_plan_is_refused_until_the_user_agrees(stopped, resume_alone, remedy):
    start = network()
    stopped(start, plainly)
    with pytest.raises(
        CheckpointMismatch, match=r"batches of 2 ranks, but this start has 1.*--accept-changes"
    ):
        resume_alone(start, plainly)
    assert resume_alone(start, plainly, **remedy)[1] == 3 + 6


def test_a_checkpoint_without_a_plan_resumes_at_its_position(replicas, job, tmp_path):
    """One replica has trained three batches, which is no whole number of the new plan's steps."""
    seen = []

    def record(model, item, step):
        for batch in ftkit.parts(item):
            seen.extend(batch[:, 0].tolist())
            loss_of(model, batch).backward()

    def shuffled():
        return DataLoader(ROWS, 4, sampler=DistributedSampler(ROWS, 1, 0))

    settings = {"job": job, "checkpoint_dir": tmp_path, "handle_sigterm": False}
    with suppress(Crash), ftkit.Manager(alone=True, planned_batch=False, **settings) as manager:
        train(manager, network(), record, shuffled(), stop=3)
    start = network()
    replicas(
        2,
        lambda manager, _: train(manager, copy.deepcopy(start), record, shuffled()),
        checkpoint_dir=tmp_path,
        **TWO,
    )
    assert set(seen) == set(ROWS[:, 0].tolist())
    assert len(seen) == len(ROWS) + 4  # The last step has a filler, which adds nothing to the gradient.
