"""A job's plan is its own, and not that of its machines."""

import copy
import time
from contextlib import nullcontext, suppress

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import ftkit
from ftkit.config import Settings
from ftkit.errors import ConfigError, JobMismatch
from tests.algorithms.conftest import replicas
from tests.support.planned import ROWS, Augmented, assert_equal, network, plain_torch, train

__all__ = ["replicas"]


class Crash(Exception):
    pass


def started(number, **settings):
    """Return the settings that a launcher gives to `number` replicas."""
    return {"expected_replicas": number, "min_replicas": 1, "join_timeout": 100, **settings}


@pytest.mark.parametrize("present", [1, 2, 3, 4])
def test_any_number_of_replicas_trains_the_plan_and_waits_for_no_other(replicas, present):
    start = network(nn.BatchNorm1d(4))

    def run(manager, _):
        loader = DataLoader(ROWS, 4, sampler=DistributedSampler(ROWS, 1, 0, shuffle=False))
        manager.barrier()
        state = train(manager, copy.deepcopy(start), loader)
        return state, (manager.num_participants(), manager.planned_world_size, manager.batches_committed())

    began = time.monotonic()
    found = replicas(present, run, **started(present, planned_world_size=4))
    assert time.monotonic() - began < 100
    expected = plain_torch(start, zip(*(ROWS[rank::4].split(4) for rank in range(4)), strict=True))
    for state, sizes in found:
        assert_equal(state, expected)
        assert sizes == (present, 4, 12)


def noisy(stop=None, **settings):
    """Train with dropout and augmentation in one process. After `stop` steps, save and fail."""
    net = network(nn.Dropout(0.5))
    with suppress(Crash), ftkit.Manager(handle_sigterm=False, **settings) as manager:

        def after():
            if manager.current_step() == stop:
                assert manager.save_checkpoint()
                raise Crash

        train(manager, net, DataLoader(Augmented(), 4, shuffle=True), epochs=2, after=after)
    return net.state_dict(), manager.current_step()


def test_a_script_without_a_launcher_trains_the_model_of_its_job(etcd_url, job, fork_server, monkeypatch):
    monkeypatch.delenv("FTKIT_ETCD", raising=False)
    absent = {"planned_batch": True, "expected_replicas": 3, "join_timeout": 0.2}
    assert_equal(noisy(planned_world_size=3), noisy(etcd=etcd_url, job=job, **absent))


@pytest.mark.parametrize("where", ["checkpoint_dir", "resume_from"])
def test_a_resume_on_other_machines_keeps_the_plan_and_says_so(tmp_path, caplog, where):
    noisy(5, alone=True, planned_world_size=3, checkpoint_dir=tmp_path / "first")
    folders = {"checkpoint_dir": tmp_path / "second", where: tmp_path / "first"}
    found = noisy(alone=True, planned_batch=True, **folders)
    assert_equal(found, noisy(alone=True, planned_world_size=3))
    assert caplog.text.count("keeps the planned batch of its checkpoint, which is that of 3 ranks") == 1


def test_a_user_who_sets_another_plan_gets_it_with_one_warning(tmp_path, caplog):
    noisy(4, alone=True, planned_world_size=3, checkpoint_dir=tmp_path)
    assert noisy(alone=True, planned_world_size=2, checkpoint_dir=tmp_path)[1] == 4 + 6
    assert caplog.text.count("3 planned ranks, but the plan now has 2") == 1


def test_a_state_that_the_script_loads_does_not_change_its_plan_silently():
    with ftkit.Manager(alone=True, planned_world_size=3, handle_sigterm=False) as manager:
        train(manager, network(), DataLoader(ROWS, 4))
        state = manager.state_dict()
    with (
        ftkit.Manager(alone=True, planned_batch=True, handle_sigterm=False) as manager,
        pytest.raises(ConfigError, match="Set planned_world_size=3 to train the same model"),
    ):
        manager.load_state_dict(state)


def test_a_replica_with_another_plan_is_refused(etcd_url, job, fork_server):
    def manager_for(plan):
        place = {"etcd": etcd_url, "job": job, "replica_id": f"r{plan}", "handle_sigterm": False}
        return ftkit.Manager(
            state={"w": {"w": torch.ones(1)}}, planned_world_size=plan, max_replicas=2, **place
        )

    with manager_for(4) as first, manager_for(8) as second:
        first.join()
        with pytest.raises(JobMismatch, match="planned_world_size is 8 here and 4 in the job"):
            second.join()


def test_replicas_beyond_the_plan_are_spares_and_fewer_are_not_missed():
    group = {"group_world_size": 2, "group_rank": 0, "master_addr": "127.0.0.1", "master_port": 1}
    for launched, awaited in [(1, 1), (3, 3), (6, 4)]:
        policy = Settings.resolve({}, planned_world_size=8, expected_replicas=launched, **group).policy()
        assert (policy.max_replicas, policy.expected_replicas) == (4, awaited)


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"group_world_size": 3}, "no multiple of a replica's 3 ranks"),
        ({"group_world_size": 8}, "no multiple of a replica's 8 ranks"),
        ({"min_replicas": 5}, "below min_replicas"),
        ({"max_replicas": 5}, "below max_replicas"),
        ({"planned_batch": False}, "remove one of them"),
    ],
)
def test_a_plan_that_contradicts_another_setting_is_refused(settings, words):
    with pytest.raises(ConfigError, match=words):
        Settings.resolve({}, planned_world_size=4, **settings)


@pytest.mark.parametrize("form", ["reuses the last", "keeps each", "makes new"])
def test_a_later_loop_must_not_pass_a_model_the_output_for_another_batch(form):
    nets = nn.Linear(3, 3).double(), network()
    optimizers = [torch.optim.SGD(net.parameters(), 0.1) for net in nets]
    with ftkit.Manager(alone=True, planned_world_size=2, handle_sigterm=False) as manager:
        maker, critic, for_maker, for_critic, loader = ftkit.prepare(
            manager, *nets, *optimizers, DataLoader(ROWS, 4)
        )
        is_wrong = form == "reuses the last"
        with pytest.raises(ConfigError, match="for another batch") if is_wrong else nullcontext():
            for item in loader:
                fakes = [maker(real) for real in ftkit.parts(item)] if form == "keeps each" else []
                for real in ftkit.parts(item):
                    fake = maker(real)
                    critic(fake).mean().backward()
                for_maker.step()
                for at, real in enumerate(ftkit.parts(item)):
                    own = fakes[at] if fakes else fake if is_wrong else maker(real)
                    critic(own.detach()).mean().backward()
                for_critic.step()
        assert manager.current_step() == (1 if is_wrong else 12)
