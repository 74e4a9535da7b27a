"""A forked child does not run the destructors of its parent's garbage."""

import subprocess
import sys

import pytest

FORKS = """
import gc, os, sys
import ftkit.groups.gloo

class Cycle:
    def __del__(self):
        print("parent" if os.getpid() == parent else "child", flush=True)

parent, enabled = os.getpid(), sys.argv[1] == "True"
gc.set_threshold(10**6)
gc.enable() if enabled else gc.disable()
cycle = Cycle()
cycle.itself = cycle
del cycle
if child := os.fork():
    assert os.waitpid(child, 0)[1] == 0
gc.collect()
os._exit(gc.isenabled() != enabled)
"""


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
@pytest.mark.parametrize("enabled", [True, False])
def test_only_the_parent_collects_its_garbage_and_the_collector_keeps_its_setting(enabled):
    """The destructor of a replaced gloo group would block a DataLoader worker forever."""
    ran = subprocess.run([sys.executable, "-c", FORKS, str(enabled)], capture_output=True, text=True)
    assert (ran.returncode, ran.stdout) == (0, "parent\n"), ran.stderr
