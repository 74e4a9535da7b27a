"""Check this machine: torch and gloo, the listening address, shared memory and the open file limit.

Each check returns findings. A finding describes what was observed, whether that is a problem, and how to fix
it.
"""

from __future__ import annotations

import ctypes
import errno
import json
import platform
import re
import resource
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Literal

import msgspec

from ftkit.config import Settings, child_environment
from ftkit.dashboard.text import size
from ftkit.errors import ConfigError

LEAST_TORCH = (2, 8)
LEAST_SHM = 1 << 30
LEAST_FILES = 1024
"""The open files that are reserved for the script, its data loaders and state transfers."""
FILES_PER_RANK = 4
"""Each rank connects to the first member twice for a rendezvous, and once for each of two process groups."""
PROBE_S = 120.0
_GET_MEMPOLICY = {"x86_64": 239, "aarch64": 236}
"""The number of that system call, for which the C library has no function."""
_CUMEM_DRIVER = 12060
"""The oldest driver with which NCCL uses cuMem host memory, as `cuDriverGetVersion` writes CUDA 12.6."""

_PROBE = """
import contextlib, ctypes, json, sys
found = {}
try:
    import torch
    found["torch"] = torch.__version__
    import torch.distributed as dist
    found["gloo"] = dist.is_available() and dist.is_gloo_available()
    if found["gloo"]:
        from datetime import timedelta
        group = dist.ProcessGroupGloo(dist.HashStore(), 0, 1, timedelta(seconds=10))
        group.allreduce([torch.ones(1)]).wait()
        found["gloo_works"] = True
    found["cuda"] = torch.cuda.device_count() if torch.cuda.is_available() else 0
    found["nccl"] = dist.is_available() and dist.is_nccl_available()
    with contextlib.suppress(OSError, AttributeError):
        driver = ctypes.c_int()
        ctypes.CDLL("libcuda.so.1").cuDriverGetVersion(ctypes.byref(driver))
        found["driver"] = driver.value
except BaseException as error:
    found["error"] = f"{type(error).__name__}: {error}"
print(json.dumps(found))
"""


class Diagnosis(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of one check."""

    check: str
    status: Literal["ok", "warn", "fail"]
    text: str
    advice: str = ""


def ok(check: str, text: str) -> Diagnosis:
    """Return a finding for a check that passed."""
    return Diagnosis(check=check, status="ok", text=text)


def warn(check: str, text: str, advice: str) -> Diagnosis:
    """Return a finding for a problem that does not prevent training."""
    return Diagnosis(check=check, status="warn", text=text, advice=advice)


def fail(check: str, text: str, advice: str) -> Diagnosis:
    """Return a finding for a problem that will make training fail."""
    return Diagnosis(check=check, status="fail", text=text, advice=advice)


def release(version: str) -> tuple[int, ...]:
    """Parse a version into a tuple of numbers, for example 2.13.0+cpu into (2, 13, 0)."""
    return tuple(int(part) for part in re.split(r"[^\d.]", version)[0].split(".") if part)


def torch_findings() -> list[Diagnosis]:
    """Check that torch and gloo work, and return the results.

    The checks run in a subprocess, because importing torch may be slow or crash.
    """
    command = [sys.executable, "-c", _PROBE]
    try:
        probe = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=PROBE_S, check=False
        )
    except subprocess.TimeoutExpired:
        text = f"importing torch took more than {PROBE_S:g} s"
        return [fail("torch", text, "check the disk on which torch is installed")]
    lines = probe.stdout.splitlines()
    if probe.returncode != 0 or not lines:
        last = probe.stderr.strip().splitlines()[-1:] or ["no output"]
        text = f"importing torch exited with code {probe.returncode}: {last[0]}"
        return [fail("torch", text, "install a build of torch that suits this machine")]
    found = json.loads(lines[-1])
    of_gpus = (
        [nccl_abort(child_environment(), allows_numa(), found.get("driver"))] if found.get("cuda") else []
    )
    return [*judge_torch(found), *of_gpus]


def allows_numa() -> bool | None:
    """Return whether this process may ask for its NUMA policy, or None on an unknown architecture."""
    if (number := _GET_MEMPOLICY.get(platform.machine())) is None:
        return None
    result = ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, (number, 0, 0, 0, 0, 0)))
    return result == 0 or ctypes.get_errno() != errno.EPERM


def nccl_abort(environ: Mapping[str, str], has_numa: bool | None, driver: int | None) -> Diagnosis:
    """Check for the settings that take cuMem host memory from NCCL, whose abort then waits for its host."""
    effect = "so NCCL's abort waits for a frozen rank on this host, and keeps its memory meanwhile"
    for name in ("NCCL_CUMEM_ENABLE", "NCCL_CUMEM_HOST_ENABLE"):
        if environ.get(name) == "0":
            return warn("nccl", f"{name} is 0, {effect}", f"unset {name} (docs/gpus.md#containers)")
    if not driver or driver < _CUMEM_DRIVER:
        why = "the GPU driver is" if driver else "could not check whether the GPU driver is"
        return warn(
            "nccl", f"{why} older than CUDA 12.6, {effect}", "update the driver (docs/gpus.md#containers)"
        )
    if has_numa:
        return ok("nccl", "no variable, driver or container setting turns off NCCL's cuMem host memory")
    why = "the container refuses" if has_numa is False else "could not check whether a container refuses"
    advice = "use docker run --cap-add SYS_NICE, or add that capability to the pod (docs/gpus.md#containers)"
    return warn("nccl", f"{why} get_mempolicy, {effect}", advice)


def judge_torch(found: dict[str, object]) -> Iterator[Diagnosis]:
    """Yield check results for torch and gloo, from the output of the subprocess that has tested them."""
    version = str(found.get("torch", ""))
    least = ".".join(map(str, LEAST_TORCH))
    if not version:
        advice = f"pip install 'torch>={least}' into {sys.prefix}"
        yield fail("torch", f"torch cannot be imported ({found.get('error')})", advice)
        return
    if release(version) < LEAST_TORCH:
        yield fail("torch", f"torch {version} is too old", f"install torch {least} or newer")
    elif found.get("gloo_works") and "error" in found:
        text = f"torch {version} could not count the GPUs ({found['error']})"
        yield fail("torch", text, "check the GPU driver, for example with nvidia-smi")
    else:
        nccl = ", NCCL" if found.get("nccl") else ""
        yield ok("torch", f"torch {version}, {found.get('cuda', 0)} GPUs{nccl}")
    if found.get("gloo_works"):
        yield ok("gloo", "a gloo process group can be created and can all-reduce")
    elif found.get("gloo"):
        advice = "check that the hostname resolves, or set GLOO_SOCKET_IFNAME to the right network interface"
        yield fail("gloo", f"no gloo group can be formed ({found.get('error')})", advice)
    else:
        yield fail("gloo", "this torch was built without gloo", "install an official build of torch")


def machine(settings: Settings) -> Iterator[Diagnosis]:
    """Run the checks of this machine that do not need torch."""
    try:
        yield address(*settings.address_rule.find())
    except ConfigError as error:
        yield fail("address", str(error), "set --bind (FTKIT_BIND) to an interface or subnet of this host")
    yield shared_memory(Path("/dev/shm"))
    replicas = max(settings.expected_replicas or 0, settings.max_replicas or 0, settings.min_replicas)
    yield open_files(resource.getrlimit(resource.RLIMIT_NOFILE)[1], replicas * settings.group_world_size)


def open_files(hard: int, ranks: int) -> Diagnosis:
    """Check the hard limit on open files for a job of `ranks` ranks. Trainers raise their soft limit."""
    if hard == resource.RLIM_INFINITY:
        return ok("files", "any number of files may be open")
    if hard < LEAST_FILES + FILES_PER_RANK * ranks:
        advice = f"raise the hard limit (`ulimit -Hn`) to {LEAST_FILES} plus {FILES_PER_RANK} per rank"
        return warn("files", f"only {hard} files may be open at once", advice)
    return ok("files", f"{hard} files may be open, enough for {(hard - LEAST_FILES) // FILES_PER_RANK} ranks")


def address(bind: str, advertise: str, timeout_s: float = 3.0) -> Diagnosis:
    """Check that a process can listen on `bind` and be reached at `advertise`."""
    name = "address"
    family = socket.AF_INET6 if ":" in bind else socket.AF_INET
    try:
        listener = socket.create_server((bind, 0), family=family)
    except OSError as error:
        advice = "set --bind (FTKIT_BIND) to an address that `ip addr` shows, or 0.0.0.0"
        return fail(name, f"cannot listen on {bind}: {error.strerror}", advice)
    with listener:
        try:
            socket.create_connection((advertise, listener.getsockname()[1]), timeout=timeout_s).close()
        except OSError as error:
            text = f"listening on {bind} works, but the socket cannot be reached at {advertise}: {error}"
            return fail(
                name, text, "set --advertise (FTKIT_ADVERTISE) to an address that the other members can reach"
            )
    where = bind if bind == advertise else f"{bind}, reached as {advertise}"
    return ok(name, f"can listen on {where} (reachability from other machines was not tested)")


def shared_memory(path: Path) -> Diagnosis:
    """Check the size of the shared memory that data loader workers need."""
    try:
        usage = shutil.disk_usage(path)
    except OSError:
        return warn("shm", f"there is no {path}", "data loader workers need it: mount a tmpfs there")
    text = f"{path} has {size(usage.total)}, {size(usage.free)} of it free"
    advice = (
        "data loader workers die with a bus error when shared memory is full; use docker run --shm-size=8g, "
        "or --ipc=host"
    )
    if usage.free < LEAST_SHM // 16:
        return fail("shm", text, advice)
    return warn("shm", text, advice) if usage.total < LEAST_SHM else ok("shm", text)
