"""Run servers and commands in network, mount and process namespaces of their own.

A sandbox has only a loopback interface, so it reaches nothing outside and every port is free. Its bridges,
firewall rules, mounts and processes disappear with it, even if the test is killed.
"""

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.deploy.programs import PATH, from_debian


class Sandbox:
    """A context manager for one set of namespaces. Commands run in `folder`, with the variables in `env`."""

    def __init__(self, folder):
        self.folder = Path(folder)
        foreign = ("FTKIT_", "ETCDCTL_", "SLURM_", "KUBE", "DOCKER_")
        self.env = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(foreign) and not name.lower().endswith("_proxy")
        }
        self.env["PATH"] = f"{Path(sys.executable).parent}:{PATH}"
        self._started = []

    def __enter__(self):
        if os.geteuid() != 0:
            pytest.fail("the deployment tests create namespaces, so they must run as root", pytrace=False)
        unshare = ["unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]
        # The shell is the sandbox's first process. It reaps orphans, and exits when its input closes.
        script = f"{from_debian('ip', 'iproute2')} link set lo up && echo ready && cat"
        self._holder = subprocess.Popen(
            [*unshare, "bash", "-c", f"{script}; exit"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        if not self._holder.stdout.readline():
            self._holder.communicate()
            pytest.fail("this machine does not allow `unshare --net --mount --pid`", pytrace=False)
        return self

    def __exit__(self, *error):
        self._holder.communicate()
        for process in self._started:
            process.communicate()

    def command(self, *words):
        """Return the command line that runs `words` inside the sandbox."""
        spaces = f"/proc/{self._holder.pid}/ns"
        enter = [f"--net={spaces}/net", f"--mount={spaces}/mnt", f"--pid={spaces}/pid_for_children"]
        return ["nsenter", *enter, "env", f"--chdir={self.folder}", *map(str, words)]

    def run(self, *words, check=True, env=None, **options):
        """Run a command and return its `CompletedProcess`. With `check`, a failure shows the output."""
        options = {"capture_output": True, "text": True, "env": self.env | (env or {}), **options}
        ran = subprocess.run(self.command(*words), check=False, **options)
        assert not (check and ran.returncode), f"{words} exited {ran.returncode}:\n{ran.stdout}{ran.stderr}"
        return ran

    def start(self, name, *words, env=None):
        """Start a server that runs until the sandbox ends. Its output goes to the file `name`.log."""
        with open(self.folder / f"{name}.log", "ab") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self._started.append(
                subprocess.Popen(self.command(*words), env=self.env | (env or {}), **streams)
            )
        return self._started[-1]

    def wait_until(self, condition, what, timeout_s=180.0):
        """Poll until the condition holds and return its value. A timeout shows the end of every log."""
        deadline = time.monotonic() + timeout_s
        while not (value := condition()):
            if time.monotonic() > deadline:
                logs = sorted(self.folder.glob("*.log"))
                ends = "".join(f"\n--- {log}\n{log.read_text(errors='replace')[-1500:]}" for log in logs)
                pytest.fail(f"not within {timeout_s:g} s: {what}{ends}")
            time.sleep(0.3)
        return value
