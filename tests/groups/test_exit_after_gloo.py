"""A finished script exits with 0, although a thread of its own gloo group still holds a collective."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's scheduler")]

SCRIPT = """
import os, sys
from pathlib import Path
import torch.distributed as dist
import ftkit.manager
from ftkit.preparation.group import gather_in_group

dist.init_process_group("gloo", init_method="file://" + sys.argv[1], rank=int(sys.argv[2]), world_size=2)
gather_in_group(b"warm")
# On one core and with the lowest priority, gloo's thread is preempted as soon as it has woken the script.
core = {min(os.sched_getaffinity(0))}
os.sched_setaffinity(0, core)
for task in Path("/proc/self/task").iterdir():
    if (task / "comm").read_text().strip() == "pt_gloo_runloop":
        os.sched_setaffinity(int(task.name), core)
        os.sched_setscheduler(int(task.name), os.SCHED_IDLE, os.sched_param(0))
gather_in_group(b"last")
"""


def test_a_delayed_thread_of_gloo_does_not_abort_a_finished_script(tmp_path: Path) -> None:
    """That thread needs the GIL to free the tensors, and Python kills it if the shutdown has begun."""
    command = [sys.executable, "-c", SCRIPT, tmp_path / "store"]
    ranks = [subprocess.Popen([*command, rank]) for rank in "01"]
    try:
        assert [rank.wait(100) for rank in ranks] == [0, 0]
    finally:
        for rank in ranks:
            rank.kill()


COLLECTS = """
import gc, threading, time
import ftkit.groups.threads

class Slow:
    def __del__(self):
        has_begun.set()
        time.sleep(3)  # Like the destructor of a process group, this releases the GIL.
        print("freed", flush=True)

has_begun = threading.Event()
gc.disable()
garbage = Slow()
garbage.cycle = garbage
del garbage
threading.Thread(target=gc.collect, daemon=True).start()
has_begun.wait()
"""


@pytest.mark.slow
def test_the_exit_waits_for_a_daemon_thread_that_collects_garbage():
    ran = subprocess.run([sys.executable, "-c", COLLECTS], capture_output=True, text=True, timeout=60)
    assert (ran.returncode, ran.stdout) == (0, "freed\n"), ran.stderr
