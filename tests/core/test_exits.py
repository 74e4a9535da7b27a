"""Tests of the typed description of an exit."""

import msgspec
import pytest

from ftkit.core.exits import Failure, Kind, kind_of_exception
from ftkit.core.model import Departed
from ftkit.migrations import failure_of


@pytest.mark.parametrize(
    ("line", "kind"),
    [
        ("ValueError: bad label", Kind.SCRIPT),
        (
            "RuntimeError: Expected all tensors to be on the same device, but found cuda:0 and cpu",
            Kind.SCRIPT,
        ),
        ("torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2 GiB", Kind.SCRIPT),
        ("ftkit.errors.ConfigError: NCCL needs a GPU", Kind.SCRIPT),
        ("GroupErrorRate: too high", Kind.SCRIPT),
        ("torch.AcceleratorError: CUDA error: device-side assert triggered", Kind.SCRIPT),
        ("RuntimeError: CUDA error: invalid device ordinal", Kind.SCRIPT),
        ("RuntimeError: CUDA error: no kernel image is available for execution on the device", Kind.SCRIPT),
        (
            "RuntimeError: CUDA error: unknown\nCompile with it to enable device-side assertions",
            Kind.HARDWARE,
        ),
        ("torch.AcceleratorError: unspecified launch failure", Kind.HARDWARE),
        ("torch.distributed.DistBackendError: timeout", Kind.HARDWARE),
        ("RuntimeError: CUDA error: uncorrectable ECC error encountered", Kind.HARDWARE),
        ("RuntimeError: CUDA driver initialization failed", Kind.HARDWARE),
        ("RuntimeError: CUBLAS_STATUS_EXECUTION_FAILED when calling cublasSgemm", Kind.HARDWARE),
        ("RuntimeError: NCCL operation timed out", Kind.HARDWARE),
        ("RuntimeError: NCCL Error 2: unhandled system error", Kind.HARDWARE),
        ("RuntimeError: [gloo/transport/tcp/pair.cc:1] Read error: Connection reset by peer", Kind.OUTSIDE),
        ("ftkit.errors.EtcdUnavailable: no answer", Kind.OUTSIDE),
        ("ftkit.errors.ReplicaSick: bad gradients", Kind.SICK),
    ],
)
def test_an_exception_is_classified_by_the_last_line_of_its_traceback(line, kind):
    """The kind decides whether a job ends or tries another host."""
    name, _, message = line.partition(": ")
    assert kind_of_exception(name, message) is kind


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("left", Failure(Kind.LEFT, "first")),
        ("", Failure(Kind.CRASH, "first")),
        ("rank 0: SIGKILL", Failure(Kind.CRASH, "first", 0)),
        ("rank 3: connection lost", Failure(Kind.CRASH, "first", 3)),
        ("rank 0: hung after step 3 for 5 s (progress_timeout)", Failure(Kind.HANG, "first")),
        ("raised KeyError while rehearsing its first step", Failure(Kind.SCRIPT, "first", error="KeyError")),
        ("raised HealError", Failure(Kind.OUTSIDE, "first", error="HealError")),
        ("gave up: exit 1 after shutdown", Failure(Kind.GAVE_UP, "first")),
        ("lost the node of its keeper", Failure(Kind.LOST, "first")),
    ],
)
def test_only_a_record_without_a_failure_is_read_from_its_text(text, expected):
    """Rewording a message must not change whether a job restarts."""
    assert failure_of(None, text, "first") == expected
    assert failure_of(Failure(Kind.SICK), text, "first") == Failure(Kind.SICK)


def test_a_proof_of_death_with_an_unknown_kind_remains_valid():
    """Otherwise the survivors of a later release's replica would wait for `takeover_after`."""
    stored = b'{"replica_id": "a", "incarnation": "1", "failure": {"kind": "melted", "rank": 0}}'
    assert msgspec.json.decode(stored, type=Departed).failure == Failure(Kind.CRASH, rank=0)
