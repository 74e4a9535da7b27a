"""The buffer for a checkpoint's copy is ready before the first checkpoint needs it."""

import mmap
import resource
import threading

import numpy as np
import pytest
import torch

import ftkit
from ftkit.checkpoint import buffer

SIZE = 32 << 20


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    """Start without a buffer. Without huge pages, every 4 KiB of new memory cause a page fault."""
    buffer._spare.clear()
    monkeypatch.setattr(mmap, "MADV_HUGEPAGE", mmap.MADV_NOHUGEPAGE)


def wait_until_prepared():
    for thread in threading.enumerate():
        if thread.name == "ftkit-checkpoint-buffer":
            thread.join()


def new_bytes(nbytes):
    """Fill a buffer, and return how much memory the kernel had to provide for that."""
    memory, before = buffer.take(nbytes), resource.getrusage(resource.RUSAGE_THREAD).ru_minflt
    np.frombuffer(memory, np.uint8, nbytes).fill(1)
    faults = resource.getrusage(resource.RUSAGE_THREAD).ru_minflt - before
    buffer.give_back(memory)
    return faults * mmap.PAGESIZE


def test_a_copy_needs_new_pages_only_beyond_the_prepared_size():
    buffer.prepare(SIZE)
    wait_until_prepared()
    assert new_bytes(SIZE) < SIZE / 8
    assert SIZE / 4 < new_bytes(SIZE + SIZE // 2) < SIZE


def test_a_smaller_copy_frees_the_rest_of_the_buffer():
    new_bytes(SIZE)
    new_bytes(SIZE // 4)
    assert new_bytes(SIZE) > SIZE / 2


def test_the_preparation_never_writes_to_a_buffer_that_a_checkpoint_has_taken():
    buffer.prepare(SIZE)
    data = np.frombuffer(buffer.take(SIZE), np.uint8, SIZE)
    data[::-4096] = 1
    wait_until_prepared()
    assert data[::-4096].all()


def test_a_job_prepares_the_buffer_for_its_weights_and_its_optimizer_state(tmp_path):
    model = torch.nn.Linear(2048, SIZE // 2 // 4 // 2048, bias=False)
    inner = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    state = {"model": model, "optimizer": inner}
    with ftkit.Manager(state=state, alone=True, checkpoint_dir=tmp_path) as manager:
        net, optimizer = ftkit.DistributedDataParallel(manager, model), ftkit.Optimizer(manager, inner)
        for _ in range(2):
            optimizer.zero_grad()
            net(torch.ones(2048)).sum().backward()
            optimizer.step()
        wait_until_prepared()
        assert new_bytes(SIZE) < SIZE / 8
