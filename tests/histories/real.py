"""Play a history with real launchers, trainers and etcd. A scheduler is present only as its variables."""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from ftkit.etcd.embedded import EtcdServer

_HOST = 'import os, socket\nsocket.gethostname = lambda: os.environ["HISTORY_HOST"]\n'
_WAITS = "waiting for the exit of its predecessor"
_LEASE_S = 3


@contextmanager
def real_world(folder, python=sys.executable):
    """Yield a world in an empty folder. `python` may have another release of ftkit."""
    (folder / "site").mkdir()
    (folder / "site" / "sitecustomize.py").write_text(_HOST)
    shutil.copy(Path(__file__).with_name("train.py"), folder)
    with EtcdServer(data_dir=folder / "etcd") as server, ExitStack() as stack:
        yield _World(folder, python, server.url, stack)


class _World:
    def __init__(self, folder, python, url, stack):
        self._folder, self._python, self._stack, self._running = folder, python, stack, {}
        foreign = ("FTKIT_", "ETCDCTL_", "SLURM_")
        self._env = {name: value for name, value in os.environ.items() if not name.startswith(foreign)}
        self._env["PYTHONPATH"] = os.pathsep.join(
            filter(None, [str(folder / "site"), os.getenv("PYTHONPATH")])
        )
        self._env["FTKIT_PLANNED_BATCH"] = "0"  # A history adds replicas and takes them away freely.
        self._env |= {"FTKIT_ETCD": url, "FTKIT_BIND": "127.0.0.1", "FTKIT_LEASE_TTL": str(_LEASE_S)}

    def start(self, process):
        words = {
            "hand": [],
            "standalone": ["-m", "ftkit", "run", "--standalone"],
            "launch": ["-m", "ftkit", "launch", "--groups=1", f"--first-index={process.index}", "--"],
        }.get(process.submission.launcher, ["-m", "ftkit", "run", "--"])
        self._file(process, "rate").write_text(str(process.submission.rate))
        self._file(process, "conf").write_text(str(process.submission.argument))
        self._file(process, "steps").touch()
        with self._file(process, "log").open("w") as log:
            child = subprocess.Popen(
                [self._python, *words, "train.py", *process.arguments()],
                cwd=self._folder,
                env=self._env | process.variables() | {"HISTORY_HOST": process.host},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self._stack.callback(child.wait)
        self._stack.callback(child.kill)
        self._running[process.host] = process, child
        self._wait(process, lambda: len(self._steps(process)) > 5 or _WAITS in self._log(process))

    def kill(self, process):
        _, child = self._running[process.host]
        child.send_signal(signal.SIGKILL)  # A launcher's guardian then kills the trainer.
        child.wait()
        self._observe(process)
        del self._running[process.host]
        time.sleep(_LEASE_S + 1)  # A scheduler takes longer than that to restart a replica.

    def finish(self):
        for process, _ in self._running.values():
            self._file(process, "finish").touch()
        for process, _ in [*self._running.values()]:
            self._wait(process, lambda: False)

    def _wait(self, process, condition):
        """Wait until the condition holds or the process has ended."""
        _, child = self._running[process.host]
        deadline = time.monotonic() + 180
        while child.poll() is None and not condition():
            assert time.monotonic() < deadline, f"{process} is stuck:\n{self._log(process)}"
            time.sleep(0.1)
        process.code = child.returncode
        self._observe(process)

    def _observe(self, process):
        process.has_waited = _WAITS in self._log(process)
        with suppress(IndexError):
            process.found, process.has_trained = set(json.loads(self._steps(process)[0])), True

    def _file(self, process, ending):
        return self._folder / f"{process.host}.{ending}"

    def _steps(self, process):
        return self._file(process, "steps").read_text().split("\n")[:-1]

    def _log(self, process):
        return self._file(process, "log").read_text()
