"""A script may drop a group while a callback of its last collective still runs."""

import subprocess
import sys

import pytest

SCRIPT = """
import gc, os, threading, time, torch
from ftkit.groups.gloo import ProcessGroupGloo

group, dropped, threads = ProcessGroupGloo(), threading.Event(), []
group.configure(torch.distributed.HashStore(), "", 0, 1)

def linger(_, main=threading.get_ident()):
    if threading.get_ident() != main:  # Otherwise the collective had already ended.
        threads.append(threading.get_native_id())
        dropped.wait()

while not threads:
    group.allgather([torch.empty(1 << 22)], torch.ones(1 << 22)).get_future().add_done_callback(linger)
    time.sleep(0.1)
group.abort()
del group
gc.collect()
dropped.set()
while os.path.exists(f"/proc/self/task/{threads[0]}"):
    time.sleep(0.01)
"""


@pytest.mark.slow
def test_gloos_thread_does_not_destroy_its_own_group():
    """It would join itself, which aborts the process."""
    command = [sys.executable, "-c", SCRIPT]
    ran = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert ran.returncode == 0, ran.stderr
