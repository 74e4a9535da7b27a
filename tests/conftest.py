"""Fixtures shared by all tests, including a real etcd and a unique job name."""

from __future__ import annotations

import gc
import multiprocessing
import os
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from ftkit.etcd.embedded import EtcdServer
from ftkit.launcher.guardian import die_with_parent
from tests import quick, results, timing
from tests.runtime import warm
from tests.simulation.seeds import fresh_seeds

pytest.register_assert_rewrite("tests.support")

# A shell's background jobs ignore SIGINT, and every process that the tests start would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

# Cache bytecode, so that each subprocess does not compile the same modules again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

# Most tests take replicas away and add others freely. The fixture `default_plan` restores the default.
os.environ["FTKIT_PLANNED_BATCH"] = "0"

# A process has only one such server, which is shared by all tests.
multiprocessing.set_forkserver_preload(
    ["tests.algorithms.hsdp_cases", "tests.transport.shard_process", *warm.TORCH]
)


def wait_until(condition: Callable[[], Any], timeout_s: float = 30.0, what: str = "") -> Any:
    """Poll until the condition holds and return its value."""
    deadline = time.monotonic() + timeout_s
    while True:
        value = condition()
        if value:
            return value
        assert time.monotonic() < deadline, f"not within {timeout_s} s: {what or condition}"
        time.sleep(0.01)


def install_apart(folder: Path, *packages: str) -> str:
    """Install packages outside the environment, without their dependencies, and return the folder."""
    words = ["-m", "pip", "install", "--quiet", "--no-deps", "--no-compile", f"--target={folder}", *packages]
    ran = subprocess.run([sys.executable, *words], check=False, capture_output=True, text=True)
    if ran.returncode:
        pytest.skip(f"no such package for this machine, or no index to take it from: {ran.stderr[-500:]}")
    return str(folder)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--timing", action="store_true", help="check the exact latency bounds; needs an idle machine"
    )
    results.pytest_addoption(parser)


def pytest_configure(config: pytest.Config) -> None:
    from hypothesis import HealthCheck, settings  # The tests' subprocesses import this file too.

    # A busy machine must not fail a property test. pytest's timeout still ends a test that hangs.
    settings.register_profile("ftkit", deadline=None, suppress_health_check=[HealthCheck.too_slow])
    settings.load_profile("ftkit")
    timing.is_exact = config.getoption("--timing")
    results.pytest_configure(config)


def pytest_report_header() -> list[str]:
    seeds = fresh_seeds()
    return [f"fresh seeds: scripts/simulate.py --start {seeds.start} --seeds {len(seeds)}"]


@pytest.hookimpl(tryfirst=True)  # before `-m` selects by marker
def pytest_collection_modifyitems(session: pytest.Session, items: list[pytest.Item]) -> None:
    option = session.config.option
    is_narrowed = option.file_or_dir or option.ignore or session.testsfailed
    quick.mark(items, is_whole_suite=option.markexpr == "quick" and not is_narrowed)
    results.pytest_collection_modifyitems(session.config, items)


def pytest_collection_finish() -> None:
    # With several threads, each operation of torch waits for a core that another worker may hold.
    if torch := sys.modules.get("torch"):
        torch.set_num_threads(1)
    # A garbage collection of everything that is imported by now would pause all threads for a long time.
    gc.freeze()


def pytest_sessionfinish() -> None:
    gc.unfreeze()  # otherwise triton reports pages of leaks when Python exits


def pytest_runtest_setup(item: pytest.Item) -> None:
    timing.is_marked = item.get_closest_marker("timing") is not None
    if item.get_closest_marker("gpu"):
        import torch  # most tests do not need torch

        if not torch.cuda.is_available():
            pytest.skip("needs a CUDA device; `make emulated` runs it without")


@pytest.fixture(autouse=True)
def _signals() -> Iterator[None]:
    """Restore the signal handlers after each test, because commands called in this process replace them."""
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGCHLD, signal.SIGUSR1, signal.SIGUSR2)
    before = {number: signal.getsignal(number) for number in numbers}
    yield
    for number, handler in before.items():
        if signal.getsignal(number) is not handler:
            signal.signal(number, handler)


@pytest.fixture(autouse=True)
def _exit_code() -> Iterator[None]:
    """Forget the failed last checkpoints of a test's managers, which would set this process's exit code."""
    yield
    if module := sys.modules.get("ftkit.process.exit_code"):
        module._unsaved.clear()


@pytest.fixture
def changed_command(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the starts of one job differ in their commands, for example because one gets a fault's flag.

    Use it only for such a test, because it also hides a false refusal.
    """
    monkeypatch.setenv("FTKIT_ACCEPT_CHANGES", "1")


@pytest.fixture
def default_plan(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the test's jobs choose between taking over and waiting, as a user's do."""
    monkeypatch.delenv("FTKIT_PLANNED_BATCH")


@pytest.fixture
def fork_server() -> Iterator[None]:
    """Fork the Python processes that the test starts from a server that has imported torch."""
    with warm.forking():
        yield


@pytest.fixture(scope="session")
def etcd_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdServer]:
    """An etcd shared by the whole run. To stop, freeze or wipe etcd, use `own_etcd` instead."""
    folder = tmp_path_factory.mktemp("etcd")
    with EtcdServer(data_dir=folder / "data", before_exec=die_with_parent()) as server:
        yield server


@pytest.fixture(scope="session")
def etcd_url(etcd_server: EtcdServer) -> str:
    return etcd_server.url


@pytest.fixture
def job() -> str:
    """A job name that no other test uses."""
    return f"job-{uuid.uuid4().hex[:12]}"


@pytest.fixture
def own_etcd(tmp_path: Path) -> Iterator[EtcdServer]:
    """A private etcd that the test may stop, freeze or wipe."""
    with EtcdServer(data_dir=tmp_path / "etcd") as server:
        yield server
