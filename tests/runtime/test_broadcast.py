"""`manager.broadcast` gives all ranks one value, and the writer's `logging` handler follows the writer."""

import json
import logging
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch

import ftkit
from ftkit.errors import ConfigError
from ftkit.preparation.numbers import gather
from tests.support.pages import clean_environment
from tests.support.setup_script import start

__all__ = ["start"]


@pytest.mark.parametrize("is_joined", [False, True])
def test_a_value_arrives_whole_or_is_refused(is_joined):
    with ftkit.Manager(alone=True) as manager:
        if is_joined:
            manager.join()
        for value in (None, "", {"folder": Path("runs/7"), "split": (1, [2.5, True])}):
            assert manager.broadcast(value) == value
        assert manager.broadcast(torch.arange(3)).tolist() == [0, 1, 2]
        with pytest.raises(ConfigError, match="pickle"):
            manager.broadcast(object())
        with pytest.raises(ConfigError, match="256 KiB"):
            manager.broadcast(torch.rand(200_000))


def test_a_repeated_head_gets_the_answers_that_the_job_got(tmp_path, caplog):
    """The peers of a replica that starts within an epoch have made the head's calls long ago."""

    def train(own):
        net = torch.nn.Linear(1, 1)
        with ftkit.Manager(alone=True, checkpoint_dir=str(tmp_path)) as manager:
            parts = net, torch.optim.SGD(net.parameters()), torch.utils.data.DataLoader(torch.ones(4, 1))
            model, optimizer, loader = ftkit.prepare(manager, *parts)
            for epoch in manager.epochs(2):
                got = [manager.broadcast(own + epoch + turn) for turn in (0.0, 0.5)]
                got.append(manager.average_metrics({"a": own})["a"])
                got.append(gather(manager, torch.tensor(own))[0].item())
                for batch in loader:
                    model(batch).sum().backward()
                    optimizer.step()
                    manager.save_checkpoint()
                    if epoch:
                        raise InterruptedError(got)

    for own in (10, 20, 30):
        with pytest.raises(InterruptedError) as stop:
            train(own)
        assert stop.value.args == ([11, 11.5, 10, 10],)
    assert "own value" not in caplog.text


@pytest.mark.slow
def test_the_survivors_agree_and_continue_the_log_and_a_late_replica_gets_the_first_value(
    start, tmp_path, request
):
    def script(manager):
        name = manager.replica_id
        log = logging.Logger(name)
        log.addHandler(manager.writer.handler(logging.FileHandler, tmp_path / "log"))
        request.addfinalizer(log.handlers[0].close)
        with pytest.raises(ConfigError, match="pickle"):
            manager.broadcast(object() if name == "a" else 1)
        found = [manager.broadcast(name)]
        log.info("%s setup", name)
        for step in manager.steps(3):
            inside = manager.broadcast(name)
            if manager.should_commit():
                manager.finish_step()
                log.info("%s %d", name, step)
                if (name, step) == ("a", 1):
                    with manager:
                        raise InterruptedError
                found += [inside, manager.broadcast(name)]
        return "".join(found)

    managers = [start(name, expected_replicas=3, lease_ttl=30) for name in "abc"]
    with ThreadPoolExecutor() as pool:
        first, *others = [pool.submit(script, manager) for manager in managers]
        assert isinstance(first.exception(), InterruptedError)
        assert [one.result() for one in others] == ["aaaabbb"] * 2
        late = start("d", expected_replicas=3)
        with pytest.raises(ConfigError, match="pickle"):
            late.broadcast(1)
        assert (late.broadcast("d"), late.planned_world_size) == ("a", 3)
        [*pool.map(ftkit.Manager.shutdown, managers)]
    assert (tmp_path / "log").read_text().splitlines() == ["a setup", "a 0", "a 1", "b 2"]


RANKS = """
import json, pathlib, sys, ftkit
with ftkit.Manager(replicated_ranks=sys.argv[1] == "copies") as manager:
    own = f"{manager.replica_id}.{manager.settings.group_rank}"
    found = [manager.planned_world_size, manager.broadcast(own)]
    for _ in manager.steps(1):
        found.append(manager.broadcast(own))
        manager.should_commit()
        manager.finish_step()
        found.append(manager.broadcast(own))
    pathlib.Path(own).write_text(json.dumps(found))
"""


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
@pytest.mark.parametrize("layout", [pytest.param("copies", marks=pytest.mark.extended), "parts"])
def test_a_broadcast_reaches_each_rank_of_each_group_without_torchs_process_group(
    layout, tmp_path, etcd_url, job
):
    (tmp_path / "train.py").write_text(RANKS)
    flags = f"--groups 2 --nproc-per-group 2 --max-restarts 0 --etcd {etcd_url} --job {job} --lease-ttl 30"
    command = [sys.executable, "-m", "ftkit", "launch", *flags.split(), "--", "train.py", layout]
    subprocess.run(command, cwd=tmp_path, env=clean_environment(), check=True)
    found = [json.loads(path.read_text()) for path in tmp_path.glob("trainer-*")]
    assert found == [[4, *["trainer-0.0"] * 3]] * 4
