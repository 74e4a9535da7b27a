"""The launcher of NVIDIA's resiliency extension looks after one replica group, by heartbeats and sections.

It is the real one, put into a folder of its own: it requires a package that makes each import of torch warn.
"""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from ftkit.lab.processes import children_of
from tests.conftest import install_apart, wait_until

ROOT = Path(__file__).parents[2]
PACKAGES = ("nvidia-resiliency-ext==0.4.1", "nvidia-ml-py==13.620.70", "defusedxml==0.7.1")

PRELUDE = """\
import hashlib, os, time

def hang():
    if manager.current_step() == 5 and os.environ["HANGS"] > os.environ["TORCHELASTIC_RESTART_COUNT"]:
        time.sleep(1000)

"""
ENDING = """
weights = hashlib.sha256(model.module.weight.detach().numpy()).hexdigest()
with open(f"{__file__}.{manager.replica_id}", "a") as file:  # the launcher writes into the lines of the log
    print("done", manager.current_step(), weights, file=file)
"""


@pytest.fixture(scope="module")
def extension(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Install the extension and return the folder."""
    return install_apart(tmp_path_factory.mktemp("extension"), *PACKAGES)


@contextlib.contextmanager
def launcher(script: Path, flags: str, **variables: str) -> Iterator[tuple[subprocess.Popen[bytes], Path]]:
    """Run the script under a launcher of its own; yields that and the file with the output of both."""
    log = script.with_name(f"{variables['FTKIT_REPLICA_ID']}.log")
    words = ["-m", "nvidia_resiliency_ext.fault_tolerance.launcher", "--standalone", "--max-restarts", "3"]
    words += ["--ft-workload-check-interval", "0.5", "--ft-enable-nic-monitor", "false", *flags.split()]
    with log.open("wb") as out:
        process = subprocess.Popen(
            [sys.executable, *words, str(script)],
            env={**os.environ, "OMP_NUM_THREADS": "1", **variables},
            stdout=out,
            stderr=out,
        )
    try:
        yield process, log
    finally:
        for pid in [*children_of(process.pid), process.pid] if process.poll() is None else []:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, 9)
        process.wait()


@pytest.mark.timeout(400)  # torch is imported by two launchers, and three times by trainers
@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "reason"),
    [
        ("--ft-rank-section-timeouts forward:5", "Section 'forward' has been open"),
        ("--ft-rank-section-timeouts forward:none --ft-rank-heartbeat-timeout 8", "subsequent heartbeat"),
    ],
    ids=["a section that does not end", "heartbeats that stay away"],
)
@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_a_replica_that_hangs_is_killed_and_comes_back_while_the_other_waits_unharmed(
    extension: str, etcd_url: str, job: str, tmp_path: Path, flags: str, reason: str
) -> None:
    """The script is the example. Both end with the same weights, though one began twice."""
    snippet = (ROOT / "examples/nvidia_resiliency.py").read_text()
    for old, new in (
        ("epochs(50)", "epochs(1)"),
        ("loss = model(", "hang(); loss = model("),
    ):
        assert snippet.count(old) == 1
        snippet = snippet.replace(old, new)
    script = tmp_path / "train.py"
    script.write_text(PRELUDE + snippet + ENDING)
    common = {
        "FTKIT_ETCD": etcd_url,
        "FTKIT_JOB": job,
        "FTKIT_MIN_REPLICAS": "2",
        "PYTHONPATH": f"{extension}:{ROOT}",
    }
    steady = "--ft-rank-section-timeouts forward:60"
    with (
        launcher(script, steady, FTKIT_REPLICA_ID="steady", HANGS="0", **common) as (other, its_log),
        launcher(script, flags, FTKIT_REPLICA_ID="hangs", HANGS="1", **common) as (process, log),
    ):
        wait_until(lambda: other.poll() is not None and process.poll() is not None, 300, "both to end")
        told, others = log.read_text(), its_log.read_text()
    assert (process.returncode, other.returncode) == (0, 0), told[-3000:] + others[-3000:]
    assert reason in told
    assert "will restart" not in others
    ends = [path.read_text() for path in tmp_path.glob("train.py.*")]
    assert len(ends) == 2, told[-3000:] + others[-3000:]
    assert ends[0] == ends[1]
    assert re.fullmatch(r"done 20 \w+\n", ends[0])
