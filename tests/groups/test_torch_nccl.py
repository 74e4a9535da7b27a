"""Check ftkit's assumptions about torch's NCCL groups, so that a release that changes one is detected."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from ftkit.groups import torch_nccl

HEADERS = Path(torch.__file__).parent / "include" / "torch" / "csrc" / "distributed" / "c10d"


def read(name: str) -> str:
    """Return torch's C++ declarations, which every build ships, as one line."""
    if not HEADERS.exists():
        pytest.skip("this build of torch brings no headers along")
    return " ".join((HEADERS / name).read_text().replace("//", " ").split())


@pytest.fixture
def header() -> str:
    if torch.__version__ >= "2.15":
        pytest.skip("the older class is not used with this release")
    return read("ProcessGroupNCCL.hpp")


@pytest.mark.skipif(torch.__version__ < "2.15", reason="the newer class is not used with this release")
def test_the_newer_class_supports_lazy_init_and_not_terminating_the_process() -> None:
    declared = read("nccl2/ProcessGroupNCCL.hpp")
    for words in (
        "lazy_init",
        "void setTimeout(",
        torch_nccl.ON_ERROR,
        "NEVER terminates the process",
        "has no watchdog",
    ):
        assert words in declared


def test_a_wait_blocks_the_cpu_only_with_a_timeout(header: str) -> None:
    assert "Same as calling synchronize() for NCCL work if timeout is not set." in header
    assert "it will block the CPU thread until the NCCL work is completed or timed out" in header


def test_completion_is_queried_from_the_device_without_waiting(header: str) -> None:
    assert "if the NCCL operation has completed on the GPU in its own NCCL stream. Non-blocking" in header


def test_the_variables_that_are_set_are_those_that_torch_reads(header: str) -> None:
    assert f'"{torch_nccl.NO_WATCHDOG}"' in header
    assert "TORCH_NCCL_BLOCKING_WAIT" in header


def test_an_abort_ends_the_kernels_without_the_destructor(header: str) -> None:
    assert "Provides an API to abort the ProcessGroup (similar to ncclCommAbort)" in header
