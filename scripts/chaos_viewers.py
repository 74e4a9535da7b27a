"""Check that a dashboard which has watched all faults, `ftkit status` and `ftkit report` agree."""

import json
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from ftkit.config import child_environment
from ftkit.dashboard.account import NUM_FAULTS
from ftkit.lab.job import JOB
from scripts.chaos_job import ChaosJob

FTKIT = (sys.executable, "-m", "ftkit.cli.main")
SETTLE_S = 30.0
"""How long the viewers may differ. The job still runs, and its two copies of the log are written apart."""
TOLERANCE = 0.01


@contextmanager
def watching(job: ChaosJob) -> Iterator[Callable[[], list[str]]]:
    """Run a dashboard, and yield a function that says how the viewers differ."""
    env = child_environment(etcd=",".join(job.etcd.urls), job=JOB, etcd_user=job.etcd.user or None)

    def ask(*words: object) -> Any:
        command = [*FTKIT, *map(str, words), "--json"]
        return json.loads(subprocess.run(command, env=env, capture_output=True, check=True).stdout)

    def differences() -> list[str]:
        deadline = time.monotonic() + SETTLE_S
        while True:
            report = ask("report", job.setup.folder / "checkpoints")
            with urllib.request.urlopen(f"{url}state.json", timeout=SETTLE_S) as answer:
                views = {"the page": json.load(answer)["board"], "ftkit status": ask("status")}
            found = [f"{name} {how}" for name, view in views.items() for how in compare(view, report)]
            if not found or time.monotonic() > deadline:
                return found
            time.sleep(1.0)

    command = [*FTKIT, "dashboard", "--json", "--listen=127.0.0.1:0"]
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE) as dashboard:
        try:
            assert dashboard.stdout is not None
            url = json.loads(dashboard.stdout.readline())["url"]
            yield differences
        finally:
            dashboard.kill()


def compare(view: dict[str, Any], report: dict[str, Any]) -> Iterator[str]:
    """Yield how a live view differs from the report in its newest faults and in its goodput."""
    shown, told = (
        {(fault["time"], fault["kind"], fault["replica"]) for fault in one["faults"][-NUM_FAULTS:]}
        for one in (view, report)
    )
    if shown != told:
        yield f"adds the faults {sorted(shown - told)}, and lacks {sorted(told - shown)}"
    ours, theirs = ((one["goodput"] or {}).get("ratio", 0.0) for one in (view, report))
    if abs(ours - theirs) > TOLERANCE:
        yield f"has a goodput of {ours:.1%} instead of {theirs:.1%}"
