"""A sharded job that records when ftkit creates and uses its process group, and faults in that job."""

from __future__ import annotations

import os
import signal
import threading
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh

import ftkit
from tests.algorithms.hsdp_cases import BUCKET
from tests.algorithms.hsdp_world import Place, manager
from tests.algorithms.parallel_cases import ROWS, WIDTH, blocks, by_fsdp
from tests.conftest import wait_until

FAULT_STEP = 2


def recording_group(device: str, calls: list[str], *, dies: bool = False) -> ftkit.ProcessGroup:
    """Return a group that ftkit treats as NCCL, and that appends its calls to `calls`.

    With `dies`, the process is killed when ftkit creates the group.
    """

    class Recording(ftkit.ProcessGroupNCCL if device == "cuda" else ftkit.ProcessGroupGloo):
        takes_host_tensors = False

        def configure(self, *arguments: Any, **options: Any) -> None:
            calls.append("create")
            if dies:
                os.kill(os.getpid(), signal.SIGKILL)
            super().configure(*arguments, **options)

        def allreduce(self, *arguments: Any, **options: Any) -> Any:
            is_salvager = threading.current_thread().name == "ftkit-salvager"
            calls.append("reduce on the salvager" if is_salvager else "reduce")
            return super().allreduce(*arguments, **options)

    return Recording(timeout_s=30)


def death_in_backward(place: Place, settings: dict[str, Any], device: str, folder: Path) -> dict[str, Any]:
    """Kill the last group in a backward pass, and return each step's calls on the process group.

    The survivors continue their backward pass only after the salvager has formed the next quorum. The entry
    "last layer" marks the point up to which FSDP2 certainly has collectives left to launch.
    """
    model = blocks().to(device)
    divided = by_fsdp(model, init_device_mesh(device, (place.ranks,)))
    calls: list[str] = []
    told: dict[str, Any] = {"calls": [], "committed": []}

    def in_backward(_: torch.Tensor) -> None:
        if m.current_step() == FAULT_STEP:
            (folder / f"waits.{place.number}").touch()
            if place.group == place.groups - 1:
                wait_until(lambda: len([*folder.glob("waits.*")]) == place.groups * place.ranks)
                os.kill(os.getpid(), signal.SIGKILL)
            calls.clear()
            wait_until(lambda: len(m.members()) == place.groups - 1)
            time.sleep(0.3)  # A salvager that redoes the all-reduce itself would do so in this time.
        calls.append("last layer")

    model[0][1].register_forward_hook(lambda _, __, output: output.register_hook(in_backward) and None)
    more = {"min_replicas": place.groups - 1, "expected_replicas": place.groups}
    with manager(settings | more, pg=recording_group(device, calls)) as m:
        inner = torch.optim.SGD(model.parameters(), lr=0.1)
        m.register_state_dict_fn("model", model.load_state_dict, model.state_dict)
        ftkit.replicate(m, model, bucket_bytes=BUCKET)
        optimizer = ftkit.Optimizer(m, inner)
        for _ in range(FAULT_STEP + 2):
            optimizer.zero_grad()
            divided.backward(torch.randn(ROWS, WIDTH, device=device) + place.group)
            optimizer.step()
            told["committed"].append(optimizer.committed)
            told["calls"].append(calls.copy())
            calls.clear()
        told["weights"] = [p.to_local().tolist() for p in model.parameters()]
        dist.barrier()
    return told


def first_heal(place: Place, settings: dict[str, Any], device: str) -> list[str]:
    """Return the calls on the process group and of the state's callbacks, up to the end of the first step."""
    model = blocks().to(device)
    divided = by_fsdp(model, init_device_mesh(device, (place.ranks,)))
    calls: list[str] = []
    group = recording_group(device, calls)

    def slowly(*arguments: Any, configure: Any = group.configure, **options: Any) -> None:
        configure(*arguments, **options)
        time.sleep(0.5)  # The transfer ends first.
        calls.append("created")

    group.configure = slowly  # type: ignore[method-assign]
    with manager(settings | {"expected_replicas": place.groups}, pg=group) as m:
        m.register_state_dict_fn("model", model.load_state_dict, model.state_dict)
        m.register_state_dict_fn("calls", lambda _: calls.append("load"), lambda: calls.append("save") or 0)
        ftkit.replicate(m, model, bucket_bytes=BUCKET)
        m.start_step()
        calls.append("forward")
        divided.backward(torch.randn(ROWS, WIDTH, device=device))
        assert m.should_commit()
    return calls


def death_at_the_gate(place: Place, settings: dict[str, Any], device: str) -> dict[str, Any]:
    """Kill the last group while the others create their first communicator, and return their first step."""
    model = blocks().to(device)
    divided = by_fsdp(model, init_device_mesh(device, (place.ranks,)))
    group = recording_group(device, [], dies=place.group == place.groups - 1)
    more = {"min_replicas": place.groups - 1, "expected_replicas": place.groups}
    # A first step that follows the initial synchronization is never salvaged.
    with manager(settings | more, pg=group, init_sync=False) as m:
        m.register_state_dict_fn("model", model.load_state_dict, model.state_dict)
        ftkit.replicate(m, model, bucket_bytes=BUCKET)
        m.start_step()
        divided.backward(torch.randn(ROWS, WIDTH, device=device) + place.group)
        gradients = [p.grad.to_local().tolist() for p in model.parameters()]
        return {"committed": m.should_commit(), "members": len(m.members()), "gradients": gradients}


def early_allreduce(place: Place, settings: dict[str, Any]) -> float:
    """Return the average of the group numbers, which is requested before the first backward pass."""
    with manager(settings, pg=ftkit.ProcessGroupNCCL()) as m:
        m.start_step()
        number = torch.full((1,), float(place.group), device="cuda")
        m.allreduce(number).wait()
        average = number.item()
        assert m.should_commit()
    return average
