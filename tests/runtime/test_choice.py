"""Tests of the default backend for gradients: NCCL for GPUs, and gloo otherwise."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import torch
from torch import nn
from torch._subclasses import FakeTensorMode

import ftkit
from ftkit.errors import ConfigError
from ftkit.manager import wrapper_interface
from ftkit.runtime.state.registry import StateRegistry
from tests.runtime import nccl_stand_in


def on_a_gpu() -> nn.Module:
    """Return a model that reports the second GPU as its device but allocates no memory."""
    with FakeTensorMode():
        return nn.ParameterList([torch.empty(2, 2, device="cuda:1")])


def test_a_model_that_is_partly_on_the_host_is_not_on_a_gpu() -> None:
    """FSDP2's CPU offload keeps all parameters on the host, and some models keep an embedding there."""
    registry = StateRegistry()
    assert registry.gpu() is None
    registry.declare_model(on_a_gpu())
    assert registry.gpu() == torch.device("cuda:1")
    frozen = nn.Linear(2, 2).requires_grad_(False)
    registry.declare_model(frozen)
    assert registry.gpu() == torch.device("cuda:1")
    registry.declare_model(nn.Linear(2, 2))
    assert registry.gpu() is None


@pytest.fixture
def manager(etcd_url: str, job: str) -> Iterator[ftkit.Manager]:
    with ftkit.Manager(etcd=etcd_url, job=job, replica_id="a", handle_sigterm=False) as made:
        yield made


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a CUDA device")
def test_without_nccl_the_first_step_raises_an_error_with_advice(manager: ftkit.Manager) -> None:
    wrapper_interface(manager).declare_model(on_a_gpu())
    for _ in range(2):
        with pytest.raises(ConfigError, match="use ProcessGroupGloo"):
            manager.start_step()


def test_gpu_gradients_use_nccl_and_other_tensors_are_refused(
    manager: ftkit.Manager, monkeypatch: pytest.MonkeyPatch
) -> None:
    nccl_stand_in.install(lambda where, name, what: monkeypatch.setattr(where, name, what, raising=False))
    wrapper_interface(manager).declare_model(on_a_gpu())
    with nccl_stand_in.a_gpu():
        manager.start_step()
    with pytest.raises(ConfigError, match="ProcessGroupNCCL reduces tensors on a GPU only"):
        manager.allreduce(torch.ones(1))


def test_cpu_gradients_use_gloo(manager: ftkit.Manager, monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds even if NCCL is available: a model that trains on CPUs never touches a GPU."""
    nccl_stand_in.install(lambda where, name, what: monkeypatch.setattr(where, name, what, raising=False))
    wrapper_interface(manager).declare_model(nn.Linear(2, 2))
    with nccl_stand_in.a_gpu():
        manager.start_step()
    assert manager.allreduce(torch.ones(1)).wait()


def test_an_explicit_process_group_overrides_the_default(etcd_url: str, job: str) -> None:
    group = ftkit.ProcessGroupGloo(timeout_s=5)
    with ftkit.Manager(group, etcd=etcd_url, job=job, replica_id="a", handle_sigterm=False) as manager:
        wrapper_interface(manager).declare_model(on_a_gpu())
        manager.start_step()
        assert manager.allreduce(torch.ones(1)).wait()
