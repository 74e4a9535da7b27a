"""Each batch reaches the training loop once, with and without prefetching."""

from __future__ import annotations

import dataclasses
import os
import signal
import subprocess
import sys
import textwrap
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader as TorchDataLoader
from torch.utils.data import IterableDataset

import ftkit
from ftkit.data.samples.loader import DataLoader, DistributedSampler
from ftkit.errors import ConfigError, FtkitError
from tests.algorithms.scripted import ScriptedManager, World

# Python from 3.12 on warns of a fork in a process with threads; torch's default on Linux is to fork.
pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")


class Squares:
    """Each sample holds its index and the id of the process that read it."""

    def __init__(self, length: int, fail_at: int | None = None) -> None:
        self.length = length
        self.fail_at = fail_at

    def __len__(self) -> int:
        return self.length

    def __getitem__(self, index: int, /) -> torch.Tensor:
        if index == self.fail_at:
            raise ValueError(f"sample {index} is broken")
        return torch.tensor([index, index * index, os.getpid()])


def test_the_sampler_drives_a_torch_data_loader() -> None:
    world = World(2)
    samplers = [DistributedSampler(m, 10, batch_size=2, seed=1, epochs=2) for m in world.members]
    loaders = [iter(TorchDataLoader(Squares(10), batch_sampler=s)) for s in samplers]
    seen: Counter[int] = Counter()
    for step, batches in enumerate(zip(*loaders, strict=True)):
        for sampler, batch in zip(samplers, batches, strict=True):
            assert batch[:, 0].tolist() == sampler.indices
        if step % 2:  # every other vote fails
            for m in world.members:
                m.abort()
            continue
        for m, batch in zip(world.members, batches, strict=True):
            seen.update(batch[:, 0].tolist())
            m.commit()
    assert seen == Counter(dict.fromkeys(range(10), 2))
    assert all(s.finished and s.num_trained == 20 and s.epoch == 2 for s in samplers)


def test_reading_the_sampler_ahead_raises_an_error() -> None:
    """torch's workers would draw batches for steps whose members are not known yet."""
    sampler = DistributedSampler(World(1).members[0], 100, batch_size=2)
    it = iter(sampler)
    next(it)
    with pytest.raises(FtkitError, match="accumulate=1"):
        next(it)
    twice = iter(DistributedSampler(World(1).members[0], 100, batch_size=2, accumulate=2, shuffle=False))
    assert [next(twice), next(twice)] == [[0, 1], [2, 3]]


def run(loader: DataLoader, manager: ScriptedManager, votes: list[bool]) -> list[list[int]]:
    """Draw one batch per vote; return the indices of each batch."""
    batches = []
    for batch, vote in zip(loader, votes, strict=False):
        batches.append(batch[:, 0].tolist())
        assert batches[-1] == loader.indices
        manager.commit() if vote else manager.abort()
    return batches


@pytest.mark.parametrize("num_workers", [0, 2])
def test_prefetching_does_not_change_the_batches_after_votes_and_membership_changes(num_workers: int) -> None:
    """Batches that were prefetched on a wrong prediction are dropped."""
    world = World(1)
    (first,) = world.members
    with DataLoader(
        first,
        Squares(24),
        2,
        shuffle=False,
        epochs=1,
        num_workers=num_workers,
        multiprocessing_context="fork" if num_workers else None,
    ) as loader:
        assert run(loader, first, [True, False, True]) == [[0, 1], [2, 3], [2, 3]]
        second = ScriptedManager(world)
        other = DataLoader(second, Squares(24), 2, shuffle=False, epochs=1)
        world.form([first, second])
        mine, theirs = next(iter(loader)), next(iter(other))
        assert (mine[:, 0].tolist(), theirs[:, 0].tolist()) == ([4, 5], [6, 7])
        first.abort()
        world.form([first])
        assert run(loader, first, [True, True]) == [[4, 5], [6, 7]]
        world.form([first, second])
        assert next(iter(loader))[:, 0].tolist() == [8, 9]
        world.lose(second)
        first.commit()
        assert run(loader, first, [True] * 20)[:2] == [[10, 11], [12, 13]]
        assert loader.finished
        assert list(loader) == []


def test_the_same_workers_load_the_batches_of_all_steps() -> None:
    world = World(1)
    (manager,) = world.members
    with DataLoader(
        manager, Squares(40), 2, epochs=1, num_workers=1, multiprocessing_context="fork"
    ) as loader:
        pids = set()
        for batch in loader:
            pids |= set(batch[:, 2].tolist())
            manager.commit()
    assert len(pids) == 1
    assert os.getpid() not in pids


def test_workers_exit_when_the_manager_shuts_down() -> None:
    """A loop may stop drawing after its last step, so that nothing else stops the workers."""
    with ftkit.Manager(alone=True) as manager:
        loader = iter(DataLoader(manager, Squares(40), 2, num_workers=1, multiprocessing_context="fork"))
        (pid,) = set(next(loader)[:, 2].tolist())
        os.kill(pid, 0)
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)


def test_the_batches_of_one_step_are_consecutive_and_are_repeated_together() -> None:
    """Gradient accumulation draws several batches before the vote."""
    (manager,) = World(1).members
    loader = iter(DataLoader(manager, Squares(10), 2, shuffle=False, epochs=1))
    assert [next(loader)[:, 0].tolist() for _ in range(2)] == [[0, 1], [2, 3]]
    manager.abort()
    assert [next(loader)[:, 0].tolist() for _ in range(3)] == [[0, 1], [2, 3], [4, 5]]
    manager.commit()
    assert next(loader)[:, 0].tolist() == [6, 7]


def test_a_second_loop_over_an_exhausted_loader_logs_why_it_is_empty(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """This happens in a script that counts epochs itself and has passed `epochs=1`."""
    (manager,) = World(1).members
    loader = DataLoader(manager, Squares(4), 2, epochs=1)
    for _ in loader:
        manager.commit()
    assert not caplog.text
    assert not list(loader)
    assert "one loop covers all its `epochs`" in caplog.text


def test_a_replica_that_joins_after_the_last_batch_is_not_told_to_remove_an_outer_loop(
    caplog: pytest.LogCaptureFixture,
) -> None:
    world = World(2)
    loader, late = (DataLoader(manager, Squares(4), 2, epochs=1) for manager in world.members)
    next(iter(loader))
    late._cursor.draw()  # This stands in for the position that a joiner receives.
    for manager in world.members:
        manager.commit()
    assert not list(late)
    assert not caplog.text
    assert not list(late)
    assert "one loop covers all its `epochs`" in caplog.text


def test_a_batch_that_was_only_looked_at_is_drawn_again() -> None:
    (manager,) = World(1).members
    loader = DataLoader(manager, Squares(10), 2, shuffle=False)
    for _ in range(2):
        for batch in loader:
            assert batch[:, 0].tolist() == [0, 1]
            break


@pytest.mark.parametrize("num_workers", [0, 1])
def test_a_broken_sample_raises_at_its_own_batch(num_workers: int) -> None:
    """A worker reads the sample much earlier, but the error must not surface at another batch."""
    (manager,) = World(1).members
    with DataLoader(
        manager,
        Squares(10, fail_at=4),
        2,
        shuffle=False,
        num_workers=num_workers,
        multiprocessing_context="fork" if num_workers else None,
    ) as loader:
        it = iter(loader)
        for _ in range(2):
            next(it)
            manager.commit()
        with pytest.raises(ValueError, match="sample 4 is broken"):
            next(it)
        assert next(it)[:, 0].tolist() == [6, 7]


def test_loading_does_not_advance_the_global_generator() -> None:
    """It controls dropout, so a replica that restarts its workers must stay in step with its peers."""
    torch.manual_seed(5)
    expected = torch.rand(3)
    torch.manual_seed(5)
    (manager,) = World(1).members
    with DataLoader(manager, Squares(10), 2, num_workers=1, multiprocessing_context="fork") as loader:
        next(iter(loader))
    assert torch.equal(torch.rand(3), expected)


def test_datasets_without_indices_are_refused() -> None:
    class Endless(IterableDataset[int]):
        def __iter__(self) -> Iterator[int]:
            return iter(())

    with pytest.raises(ConfigError, match="IterableDataset has no indices"):
        DataLoader(World(1).members[0], Endless(), 2)  # type: ignore[arg-type]


@pytest.mark.parametrize("kind", [DataLoader, DistributedSampler])
@pytest.mark.parametrize(
    "option",
    [
        {"drop_last": True},
        {"sampler": [0]},
        {"generator": torch.Generator()},
        {"num_replicas": 2},
        {"rank": 0},
    ],
    ids=lambda option: next(iter(option)),
)
def test_an_unsupported_option_of_torch_is_refused_by_name(kind, option):
    with pytest.raises(ConfigError, match=f"does not support {next(iter(option))}="):
        kind(World(1).members[0], Squares(4), **option)


def test_an_option_of_torch_that_changes_nothing_is_accepted_and_an_unknown_one_is_not():
    assert len(DataLoader(World(1).members[0], Squares(4), drop_last=False, persistent_workers=True)) == 4
    with pytest.raises(TypeError, match="drop_lats"):
        DataLoader(World(1).members[0], Squares(4), drop_lats=True)


def test_the_length_before_the_first_step_follows_the_expected_replicas():
    (manager,) = World(1).members
    manager.settings = dataclasses.replace(manager.settings, expected_replicas=4)
    assert len(DataLoader(manager, Squares(40), 2)) == 5


KILLED = """
    import os, sys, time
    sys.path.insert(0, sys.argv[1])
    from scripted import World
    from ftkit.data.samples.loader import DataLoader

    class Slow:
        def __len__(self): return 100
        def __getitem__(self, i):
            print(os.getpid(), flush=True)
            time.sleep(600)

    next(iter(DataLoader(World(1).members[0], Slow(), 2, num_workers=1, multiprocessing_context="fork")))
"""


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux can tie a child's life to its parent's")
@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
def test_a_worker_does_not_outlive_its_killed_trainer() -> None:
    """The worker holds copies of the trainer's sockets, so peers would wait for a dead process."""
    here = str(Path(__file__).parents[1] / "algorithms")
    trainer = subprocess.Popen(
        [sys.executable, "-c", textwrap.dedent(KILLED), here], stdout=subprocess.PIPE, text=True
    )
    assert trainer.stdout is not None
    with trainer.stdout:
        worker = int(trainer.stdout.readline())
        assert worker != trainer.pid
        trainer.send_signal(signal.SIGKILL)
        trainer.wait()
        deadline = time.monotonic() + 60  # a worker that is not killed sleeps for 600 s
        # End of file: no process holds the pipe any more, including the worker.
        os.set_blocking(trainer.stdout.fileno(), False)
        while time.monotonic() < deadline:
            try:
                if os.read(trainer.stdout.fileno(), 100) == b"":
                    return
            except BlockingIOError:
                time.sleep(0.005)
    pytest.fail(f"worker {worker} is still alive")
