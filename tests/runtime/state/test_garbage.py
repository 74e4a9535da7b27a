"""Garbage collection is postponed only within the block, and the script's own choices stay."""

import gc
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from ftkit.runtime.state.garbage import rare_collections


@pytest.fixture(autouse=True)
def usual():
    before = gc.get_threshold()
    yield before
    gc.set_threshold(*before)


def test_many_new_objects_cause_no_collection_even_after_an_inner_block(usual):
    with rare_collections():
        with rare_collections():
            before = gc.get_stats()
        _ = [[] for _ in range(50_000)]
        assert gc.get_stats() == before
    assert gc.get_threshold() == usual


def test_an_error_restores_the_threshold(usual):
    with pytest.raises(KeyError), rare_collections():
        raise KeyError
    assert gc.get_threshold() == usual


def test_the_script_can_turn_the_collector_off():
    with rare_collections():
        gc.set_threshold(0)
    with rare_collections():
        assert gc.get_threshold()[0] == 0


def test_a_thread_beside_training_changes_nothing(usual):
    with ThreadPoolExecutor() as pool:
        assert pool.submit(rare_collections()(gc.get_threshold)).result() == usual


def test_a_worker_that_is_forked_within_the_block_collects_as_usual(usual):
    with rare_collections():
        if not (pid := os.fork()):
            os._exit(gc.get_threshold() != usual)
    assert os.waitpid(pid, 0)[1] == 0
