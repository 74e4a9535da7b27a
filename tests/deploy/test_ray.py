"""The adapter for Ray Train, on a real Ray cluster of one machine."""

import itertools
import json
import sys
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DistributedSampler

from ftkit.etcd.embedded import find_etcd
from tests.deploy import ray_torchft, train
from tests.deploy.offline import ROOT, installed, offline
from tests.deploy.recipes import Training

pytestmark = [pytest.mark.deploy, pytest.mark.timeout(900)]

RAY = "2.61.0"
"""Before you raise this version, check in Ray's source that the settings in offline.py still suffice."""
NEEDS = ("jsonschema", "jsonschema-specifications", "msgpack", "referencing", "rpds-py", "tensorboardX")
"""The dependencies of `ray[train]` that the development environment lacks."""
HERE = Path(__file__).parent
ON_RAY = (sys.executable, "-m", "tests.deploy.offline")


@pytest.fixture
def box(tmp_path):
    packages = installed(f"ray-{RAY}", "--no-deps", "-c", ROOT / "constraints.txt", f"ray=={RAY}", *NEEDS)
    with offline(tmp_path, packages) as box:
        box.env["RAY_memory_monitor_refresh_ms"] = "0"  # On a busy machine, Ray would kill further workers.
        yield box


class Job(Training):
    """The script ray_job.py with its etcd. Creating it waits until all three workers train."""

    def __init__(self, box, max_failures, **settings):
        super().__init__(box, ranks=1)
        self.box = box
        box.start("etcd", find_etcd(), "--data-dir=etcd", "--unsafe-no-fsync")
        self.driver = box.start("driver", *ON_RAY, HERE / "ray_job.py", max_failures, json.dumps(settings))
        box.wait_until(lambda: self.steps(0), "the first step", timeout_s=480)  # Ray starts slowly.
        self.wait_for({0: 1, 1: 1, 2: 1})

    def kill(self, *workers):
        self.box.run("sh", "-c", f"kill -KILL {' '.join(str(self.steps(one)[-1].pid) for one in workers)}")

    def succeeds(self):
        self.box.wait_until(lambda: self.driver.poll() is not None, "fit() returns")
        assert self.driver.returncode == 0, (self.box.folder / "driver.log").read_text()[-5000:]


def test_killed_workers_return_while_the_others_keep_their_processes(box):
    """The job has no checkpoints, so a worker can get the weights only from its peers."""
    job = Job(box, max_failures=4)
    job.kill(0)
    job.wait_for({0: 2, 1: 1, 2: 1})
    job.kill(0, 2)  # Without the adapter's help, Ray ends the run when two workers die together.
    job.wait_for({0: 3, 1: 1, 2: 2})

    # A worker that returns after the end must succeed, or Ray would restart it until `max_failures`.
    (box.folder / "hold").touch()
    job.kill(2)
    job.wait_for({0: 3, 1: 1})
    job.finish(1)
    status = (sys.executable, "-m", "ftkit.cli.main", "status")
    box.wait_until(lambda: "finished" in box.run(*status, check=False).stdout, "the end of training")
    (box.folder / "hold").unlink()
    job.succeeds()

    job.check_model(0, 1)
    assert [job.lives(worker) for worker in range(3)] == [3, 1, 2]
    steps = [record.step for record in job.steps(1)]
    assert steps == list(range(steps[0], steps[-1] + 1)), "the survivor has missed a step"


@pytest.mark.parametrize(("fault", "max_failures"), [("sick", 2), ("cuda", 4)])
def test_a_worker_on_a_broken_device_retires_before_it_ends_the_run(box, fault, max_failures):
    """Ray restarts a worker in the same place. It must still replace the others afterwards."""
    job = Job(box, max_failures)
    (box.folder / "broken").write_text(fault)
    job.kill(2)
    log = box.folder / "driver.log"
    box.wait_until(lambda: "trainer-2 is retired" in log.read_text(), "the retirement", timeout_s=480)
    job.kill(0)
    job.wait_for({0: 2, 1: 1})
    job.finish(1)
    job.succeeds()
    job.check_model(0, 1)


def test_a_total_loss_resumes_without_waiting_for_a_takeover(box):
    """Ray ends workers with `ray.kill`. If that ended their keepers too, the job would wait for an hour."""
    job = Job(box, max_failures=3, checkpoint_dir="saved", checkpoint_every=5, takeover_after=3600)
    box.wait_until(lambda: job.steps(0)[-1].step > 20, "several checkpoints")
    old = {job.steps(worker)[-1].pid for worker in range(3)}
    (box.folder / "ray-kill").touch()

    def together():
        last = [job.steps(worker)[-1] for worker in range(3)]
        return all(record.pid not in old and record.replicas == 3 for record in last)

    box.wait_until(together, "three new workers train")
    job.finish(0)
    job.succeeds()

    records = [record for worker in range(3) for record in job.steps(worker)]
    resumed = min(record.step for record in records if record.pid not in old) - 1
    assert resumed % 5 == 0
    assert 5 <= resumed <= max(record.step for record in records if record.pid in old) + 1
    last = int((box.folder / "last-step").read_text())
    assert [job.steps(worker)[-1].step for worker in range(3)] == [last] * 3
    expected = list(itertools.islice(train.plain_weights(), last))
    for record in records:
        assert record.weights == pytest.approx(expected[record.step - 1], abs=1e-12), record


def test_the_example_trains_the_same_model_as_plain_torch(box):
    box.env["FTKIT_LEASE_TTL"] = "30"  # The machine may be busy.
    ran = box.run(*ON_RAY, ROOT / "examples/ray_train.py", "results", "--epochs=2")
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        points = torch.randn(1200, 2)
        model = nn.Sequential(nn.Linear(2, 64), nn.ReLU(), nn.Linear(64, 3))
    rings = points.norm(dim=1).mul(1.5).long().clamp(max=2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    sampler = DistributedSampler(points, num_replicas=1, rank=0)
    for epoch in range(2):
        sampler.set_epoch(epoch)
        for batch in torch.tensor(list(sampler)).split(3 * 20):
            optimizer.zero_grad()
            cross_entropy(model(points[batch]), rings[batch]).backward()
            optimizer.step()
    torch.testing.assert_close(torch.load(box.folder / "results/model.pt"), model.state_dict())
    assert "ftkit.ray.WORKER_ENV" not in ran.stdout + ran.stderr


def test_rays_own_torchft_configuration_trains_through_a_kill_with_the_switch_alone(box):
    """torchft is not installed, and Ray's processes start without the switch. The job has no checkpoints."""
    box.env["TMPDIR"] = box.env["HOME"]  # Otherwise the embedded etcd is the one of the whole machine.
    box.env["FTKIT_LEASE_TTL"] = "30"  # The machine may be busy.
    box.env["RAY_worker_niceness"] = "0"  # Otherwise the workers starve on a busy machine.
    box.env |= {"RAY_raylet_start_wait_time_s": "300", "RAY_agent_register_timeout_ms": "300000"}
    box.env |= {"RAY_worker_register_timeout_seconds": "300", "RAY_TRAIN_WORKER_GROUP_START_TIMEOUT_S": "300"}
    driver = box.start("driver", sys.executable, "-m", "tests.deploy.ray_torchft")
    assert driver.wait() == 0, (box.folder / "driver.log").read_text()[-5000:]
    lives = [json.loads(path.read_text()) for path in box.folder.glob("worker-*.json")]
    assert sorted((life["rank"], life["steps"]) for life in lives) == [
        (0, [1, ray_torchft.STEPS]),
        (1, [1, ray_torchft.KILL_AT]),
        (1, [ray_torchft.KILL_AT + 1, ray_torchft.STEPS]),
    ]

    model, optimizer = ray_torchft.create(seed=0)
    for step in range(ray_torchft.STEPS):
        optimizer.zero_grad()
        (sum(ray_torchft.loss(model, step, rank) for rank in range(2)) / 2).backward()
        optimizer.step()
    for life in lives:
        if life["steps"][1] == ray_torchft.STEPS:
            torch.testing.assert_close(torch.tensor(life["weights"]), model.weight.detach())


def test_the_configuration_passes_its_cases(box):
    box.run(sys.executable, "-m", "pytest", "--tb=short", HERE / "ray_cases.py")
