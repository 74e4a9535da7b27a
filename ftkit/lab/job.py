"""Run a test job on this host, with its own etcd server and replica groups started by `ftkit launch`.

The demo, the chaos runs and the benchmarks build on this module. The module follows the trainers'
journals (JSON logs) and can inject faults into the trainers. The caller decides which group to target and
when.
"""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys
import sysconfig
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ftkit.config import as_variables, child_environment
from ftkit.errors import SICK_EXIT, ConfigError, FtkitError
from ftkit.lab.faults.kinds import AT_REJOIN, TABLE, TAKES_TWO
from ftkit.lab.faults.orders import Orders, order_for
from ftkit.lab.faults.plan import Fault
from ftkit.lab.faults.servers import Servers
from ftkit.lab.faults.strikes import LOOK_S, Lasting
from ftkit.lab.history import History
from ftkit.lab.journal import Line, Tail, write
from ftkit.lab.processes import Victim, is_trainer
from ftkit.launcher.gpus import as_another_host
from ftkit.launcher.guardian import die_with_parent
from transport.closing import Closing

JOB = "lab"
FRESH_S = 2.0
"""A replica group counts as healthy only if it has committed a step within this many seconds."""
END_S = 40.0
PATIENCE_S = 90.0
"""How many seconds to wait for a replica group to start, join the job and train.

The limit is generous because the host may be busy.
"""
SCRIPT = "train_lm.py"


def find_script() -> Path:
    """Return the path of `train_lm.py`, the example training script that test jobs run.

    The script is looked up in a clone of the repository first, and then among the installed data files.
    """
    clone = Path(__file__).resolve().parents[2] / "examples" / SCRIPT
    installed = Path(sysconfig.get_path("data")) / "share" / "ftkit" / SCRIPT
    for path in (clone, installed):
        if path.is_file():
            return path
    raise ConfigError(
        f"the training script {SCRIPT} was not found at {clone} or at {installed}; "
        "run this from a clone of the repository"
    )


def environment(settings: Mapping[str, object]) -> dict[str, str]:
    """Return the environment variables for a child process of the test job.

    The user's own `FTKIT_*` and `ETCDCTL_*` variables are removed, because they belong to another job.
    `settings` is then added in the form of environment variables.
    """
    clean = {k: v for k, v in child_environment().items() if not k.startswith(("FTKIT_", "ETCDCTL_"))}
    return {**clean, **as_variables(settings)}


class Command:
    """A child process in a session of its own, whose output is appended to the file `log`.

    Ctrl-C reaches only the calling process, which then stops the child in an orderly way.
    """

    def __init__(self, argv: Iterable[object], log: Path, env: Mapping[str, str], **options: Any) -> None:
        self._log = log
        with log.open("ab") as output:
            self.process = subprocess.Popen(
                [*map(str, argv)],
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
                **options,
            )

    @property
    def exit_code(self) -> int | None:
        """The exit code of the process, or None while it is running."""
        return self.process.poll()

    def last_words(self, lines: int = 15) -> str:
        """Return the last lines of the output."""
        with contextlib.suppress(OSError):
            return "\n".join(self._log.read_text(errors="replace").splitlines()[-lines:])
        return ""


class Launch(Command, Closing):
    """A running `ftkit launch` process. As a context manager, this object stops the launcher on exit.

    The launcher and its children exit when the calling process dies (see `ftkit.launcher`). The launcher
    receives only the given settings. Settings in the user's environment are ignored, because they belong to a
    different job.

    `wrap` is a command prefix that runs the launcher elsewhere, such as in a network namespace.
    """

    def __init__(
        self,
        words: Iterable[object],
        *,
        log: Path,
        settings: Mapping[str, object],
        wrap: Sequence[str] = (),
        variables: Mapping[str, str] = {},
    ) -> None:
        log.write_bytes(b"")
        argv = [*wrap, sys.executable, "-m", "ftkit.cli.main", "launch", *words]
        super().__init__(argv, log, {**environment(settings), **variables}, preexec_fn=die_with_parent())

    def close(self) -> None:
        """Stop the launcher and its child processes.

        SIGTERM is tried first. SIGKILL follows if the launcher does not exit.
        """
        for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGKILL):
            self.process.send_signal(number)  # A second SIGTERM makes the launcher exit immediately.
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(END_S / 4)

    def ask_to_end(self) -> None:
        """Ask all groups to leave at the next step boundary."""
        self.process.send_signal(signal.SIGTERM)  # This does nothing if the launcher has exited.

    def wait(self, limit_s: float) -> None:
        """Wait for the launcher to exit successfully. Raise FtkitError if it fails or exceeds `limit_s`."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(limit_s)
        if self.exit_code != 0:
            how = "did not finish" if self.exit_code is None else f"exited with code {self.exit_code}"
            raise FtkitError(f"ftkit launch {how} within {limit_s:g} s: {self.last_words()}")


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """The configuration of a local job."""

    folder: Path
    """The folder for the job's journals and logs."""
    script: tuple[object, ...]
    """The Python file that each rank runs, followed by its arguments.

    The script must log its progress to a JSON Lines file in the job's `journal` folder.
    """
    takes_orders: bool = True
    """Whether faults can be injected in the middle of a step, such as during the backward pass.

    If True, the script runs under the wrapper `ftkit.lab.faults.inside`, which imports torch first. If False,
    the script runs directly, so a broken script fails sooner.
    """
    groups: int = 3
    ranks: int | tuple[int, ...] = 1
    """The number of ranks per replica group: one number for all groups, or a tuple with one per group."""
    min_replicas: int = 1
    max_restarts: int = -1
    restart_delay_s: float = 0.2
    lease_ttl: int = 2
    timeout: float = 20.0
    settings: Mapping[str, object] = field(default_factory=dict)
    """Additional ftkit settings."""
    wrap: Sequence[str] = ()
    """A command prefix for each launcher, such as `env NAME=value`."""
    shares_gpu: bool = False
    """Whether groups of one rank each train on the same GPU."""
    look_s: float = LOOK_S
    """How many seconds `LocalJob.wait` sleeps before it reads the trainers' logs again.

    Frequent reading takes CPU time away from the trainers.
    """


class LocalJob(Closing):
    """A test job on this host, consisting of an etcd, replica groups and their journals (JSON logs).

    Use the job as a context manager, which stops all processes on exit. Each group has its own launcher, as
    it would on a separate host.
    """

    def __init__(self, setup: Setup, etcd: Servers | None = None) -> None:
        """Prepare the job without starting anything. The folder must not be shared with another run."""
        self.setup = setup
        self.names = tuple(f"trainer-{i}" for i in range(setup.groups))
        self.journal = setup.folder / "journal"
        self.logs = setup.folder / "logs"
        for folder in (self.journal, self.logs, setup.folder / "orders"):
            folder.mkdir(parents=True, exist_ok=True)
        self.orders = Orders(setup.folder / "orders")
        self.waiting: set[str] = set()
        """The replica groups with a pending request to inject a fault into themselves.

        A request stays pending until the trainer reaches the requested phase of a step (see `faults.orders`).
        """
        self.history = History()
        self.lasting = Lasting()
        self.trouble = ""
        """A description of why the run failed (for example, a group never rejoined), or "".

        Violations of ftkit's guarantees are not recorded here; the history checker finds those.
        """
        self.etcd = etcd or Servers(setup.folder / "etcd")
        self._tail = Tail(self.journal)
        self._faults = self.journal / "chaos.jsonl"
        self.launches: dict[str, Launch] = {}
        """The launcher of each group. If a launcher exits with an error, `trouble` is set."""
        self._num_launched = 0
        self._ending = False
        self._ends = contextlib.ExitStack()
        """The cleanup actions, such as stopping etcd, that must wait until all groups have exited."""

    # -- processes -----------------------------------------------------------------------------------

    def start(self) -> None:
        """Start etcd and all groups."""
        self.start_etcd()
        for name in self.names:
            self.launch(name, self.etcd.urls)

    def start_etcd(self) -> None:
        """Start etcd, which is stopped after the groups have exited."""
        self._ends.callback(self.etcd.stop)
        self.etcd.start()

    def launch(self, name: str, etcd: Sequence[str], *, wrap: Sequence[str] = (), **settings: object) -> None:
        """Start a group that connects to etcd at the given URLs."""
        setup = self.setup
        index = self.names.index(name)
        ranks = setup.ranks if isinstance(setup.ranks, int) else setup.ranks[index]
        injector = ("-m", "ftkit.lab.faults.inside", "--orders", setup.folder / "orders")
        words = [
            *("--groups", 1, "--first-index", index, "--nproc-per-group", ranks),
            *("--job", JOB, "--etcd", ",".join(etcd), "--min-replicas", setup.min_replicas),
            *("--max-restarts", setup.max_restarts, "--restart-delay", setup.restart_delay_s),
            *("--max-restart-delay", max(1.0, setup.restart_delay_s), "--grace", END_S / 2),
            *("--log-dir", self.logs, "--"),
            *([*injector, "--journal", self._faults] if setup.takes_orders else []),
            *setup.script,
        ]
        self._num_launched += 1
        log = self.logs / f"launch-{name}.{self._num_launched}.log"
        settings = {"lease_ttl": setup.lease_ttl, "timeout": setup.timeout, **setup.settings, **settings}
        variables = as_another_host(name) if setup.shares_gpu else {}
        self.launches[name] = Launch(
            words, log=log, settings=settings, wrap=(*wrap, *setup.wrap), variables=variables
        )

    def look(self) -> list[Line]:
        """Read and return the log lines that the trainers have written since the last call.

        This call also undoes temporary faults whose time is up. It restarts any group that has exited
        cleanly.
        """
        # Read this first: a group that is no longer waiting has already logged its fault.
        self.waiting = self.orders.waiting()
        lines = self._tail.poll(ended=self._ending and not self._running())
        for line in lines:
            self.history.absorb(line)
        self.lasting.take_back()
        if not self._ending:
            for name, launch in [*self.launches.items()]:
                code = launch.exit_code
                if code in (0, SICK_EXIT):  # An injected sickness ends with its process, as on a new device.
                    self.start_again(name)
                elif code:
                    self.trouble = self.trouble or f"{name} exited with code {code}: {launch.last_words()}"
        return lines

    def start_again(self, name: str) -> None:
        """Restart a group that exited gracefully. It rejoins as a new member."""
        self.launch(name, self.etcd.urls)

    def together(self) -> bool:
        """Return True if the job has fully recovered.

        All groups must be committing steps in the same quorum. Each group must have committed a step since
        the last fault that affected the group. No fault may be active or pending.
        """
        busy = self.lasting or self.waiting
        return not busy and self.history.together(self.names) and self.fit() == set(self.names)

    def fit(self) -> set[str]:
        """Return the names of the replica groups that are currently making progress.

        Each rank of such a group has committed a step within the last `FRESH_S` seconds. That commit must be
        newer than the last fault that affected the group. A commit of a killed process does not count: the
        kill is logged before the signal is sent, and the process may log one more step in between.
        """
        found = set()
        fresh = max(self.lasting.over_at, time.monotonic() - FRESH_S)
        for name in self.names:
            faults = [f for f in self.history.faults if f.replica in (name, "")]
            since = max([fresh, *(f.monotonic for f in faults)])
            # Only recent kills matter, because a long run reuses pids.
            killed = {f.pid for f in faults if f.kind == "SIGKILL" and f.monotonic > fresh - FRESH_S}
            commits = self.history.last_commits(name)
            if all(c is not None and c.monotonic > since and c.pid not in killed for c in commits):
                found.add(name)
        return found

    def wait(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        """Wait until a condition holds. Return False on timeout or if `trouble` is set."""
        deadline = time.monotonic() + timeout_s
        while not condition():
            self.look()
            if time.monotonic() > deadline or self.trouble:
                return False
            time.sleep(self.setup.look_s)
        return True

    def wait_for(self, condition: Callable[[], bool], what: str, limit_s: float = PATIENCE_S) -> None:
        """Wait until a condition holds. Raise FtkitError on timeout or if `trouble` is set."""
        if not self.wait(condition, limit_s):
            raise FtkitError(self.trouble or f"timed out after {limit_s:g} s waiting for {what}")

    def gather(self, patience_s: float) -> None:
        """Wait until all replica groups are committing steps in the same quorum.

        A timeout after `patience_s` seconds raises no error. It is recorded in `trouble` instead.
        """
        if not self.wait(self.together, patience_s) and not self.trouble:
            self.trouble = f"{', '.join(self.names)} did not train together within {patience_s:g} s"

    # -- faults and shutdown ---------------------------------------------------------------------------

    def note(self, type: str, **content: object) -> None:
        """Log an event, such as an injected fault, to `chaos.jsonl`.

        The checks read that file to tell injected failures from real ones.
        """
        write(self._faults, type, **content)

    def victim(self, name: str) -> Victim:
        """Return a `Victim`, which can send signals to the processes of the replica group `name`.

        The group must have started, because its pid is taken from its log.
        """
        life = self.history.newest_life(name)
        assert life is not None, "only a replica that has started can be a victim"
        pid = life.pid
        return Victim(name, pid, self._faults, lambda: is_trainer(pid, name))

    def strike(self, fault: Fault) -> str:
        """Inject a fault into a replica group, and return a description of the fault.

        A temporary fault, such as a freeze, is undone by a later call of `look`.
        """
        kind = fault.kind
        name = self.names[fault.victim]
        undo = None
        if not TABLE[kind].phase:
            undo = self.victim(name).strike(kind, fault.chance)
        else:
            if kind in AT_REJOIN:  # The order below is for the restarted process.
                self.victim(name).strike("kill", fault.chance, may_be_dead=True)
            self.orders.give(name, order_for(fault))
            if kind in TAKES_TWO and kind not in AT_REJOIN:
                other = self.names[(fault.victim + 1) % len(self.names)]
                self.victim(other).strike("kill", may_be_dead=True)
        self.lasting.add(fault.lasting, name, undo)
        return str(fault)

    def _running(self) -> bool:
        return any(launch.exit_code is None for launch in self.launches.values())

    def close(self) -> None:
        """Ask all groups to leave, wait until they have exited, and log that the job is over."""
        self._ending = True
        self.lasting.take_back(all=True)
        for launch in self.launches.values():
            launch.ask_to_end()
        deadline = time.monotonic() + END_S
        while self._running() and time.monotonic() < deadline:
            self.look()
            time.sleep(LOOK_S)
        for name, launch in self.launches.items():
            code = launch.exit_code
            if code != 0:
                how = "did not exit" if code is None else f"exited with code {code}"
                self.trouble = self.trouble or f"{name} {how}: {launch.last_words()}"
            launch.close()
        self._ends.close()
        self.note("over")
        self.look()
