"""Tests of what a script can ask a manager before the first step, including per-replica seeds."""

from __future__ import annotations

import random

import numpy as np
import pytest
import torch

import ftkit
from ftkit.errors import FtkitError


def test_participants_are_not_guessed_before_the_job_is_joined(etcd_url: str, job: str) -> None:
    """Otherwise every group would be rank 0, write the checkpoint and draw the same batches."""
    with ftkit.Manager(etcd=etcd_url, job=job, replica_id="a", handle_sigterm=False) as manager:
        for ask in (manager.participating_rank, manager.num_participants, manager.members):
            with pytest.raises(FtkitError, match=r"call manager.join\(\) first"):
                ask()
        assert manager.is_checkpoint_writer(), "etcd has chosen it; see test_setup.py"
        manager.join()
        assert (manager.participating_rank(), manager.num_participants()) == (0, 1)
        assert manager.members() == ("a",)


def test_each_replica_has_its_own_reproducible_seed(etcd_url: str, job: str) -> None:
    def drawn(name: str, base: int) -> tuple[float, ...]:
        with ftkit.Manager(etcd=etcd_url, job=job, replica_id=name, handle_sigterm=False) as manager:
            assert manager.seed(base) == torch.initial_seed()
            return torch.rand(1).item(), random.random(), np.random.random()

    first = drawn("a", 7)
    assert drawn("a", 7) == first
    for other in (drawn("b", 7), drawn("a", 8)):
        assert not set(other) & set(first)
