"""A rank asks its GPU for the cause before it reports a CUDA error as broken hardware."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest
import torch

from ftkit.core.exits import Kind
from ftkit.process.exit_code import exit_failure
from tests.algorithms.hsdp_world import Place, World
from tests.emulator.control import emulated

pytestmark = [pytest.mark.gpu, pytest.mark.slow, emulated]


def fail_in_cublas(place: Place, _: object) -> Kind:
    """Only the second process has an index out of range, which raises nothing itself."""
    torch.nn.functional.embedding(torch.tensor([9 * place.group]).cuda(), torch.ones(2, 2).cuda())
    try:
        raise RuntimeError("CUDA error: CUBLAS_STATUS_NOT_INITIALIZED when calling `cublasCreate(handle)`")
    except RuntimeError:
        return exit_failure(0).kind


def test_an_error_of_cublas_after_an_index_out_of_range_is_the_scripts(tmp_path: Path) -> None:
    """A scheduler would otherwise keep restarting the script, and retire healthy hosts."""
    with closing(World(tmp_path, "", groups=2, ranks=1, device="cuda")) as world:
        assert world.run(fail_in_cublas) == [Kind.HARDWARE, Kind.SCRIPT]
