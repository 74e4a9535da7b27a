"""A job of one's own on this machine: an etcd, replica groups under `ftkit launch`, and what they tell.

The demo, the chaos and the benchmarks of recoveries stand on it. It can strike its trainers; whom and when is
the caller's.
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
from typing import TYPE_CHECKING

from ftkit.config import as_variables, child_environment
from ftkit.errors import ConfigError, FtkitError
from ftkit.lab.faults.kinds import TABLE, TAKES_TWO
from ftkit.lab.faults.orders import Orders, order_for
from ftkit.lab.faults.plan import Fault
from ftkit.lab.faults.servers import Servers
from ftkit.lab.faults.strikes import LOOK_S, Lasting
from ftkit.lab.history import History
from ftkit.lab.journal import Line, Tail, write
from ftkit.lab.processes import Victim, is_trainer
from ftkit.launcher.guardian import die_with_parent

if TYPE_CHECKING:
    from typing_extensions import Self

JOB = "lab"
FRESH_S = 2.0
"""Who is well has committed within this time."""
END_S = 40.0
PATIENCE_S = 90.0
"""In which a group starts, joins and trains, on a machine that may be busy."""
SCRIPT = "train_lm.py"


def find_script() -> Path:
    """Return the training script: next to the package in a clone, or where the package installs its data."""
    clone = Path(__file__).resolve().parents[2] / "scripts" / SCRIPT
    installed = Path(sysconfig.get_path("data")) / "share" / "ftkit" / SCRIPT
    for path in (clone, installed):
        if path.is_file():
            return path
    raise ConfigError(
        f"the job trains with {SCRIPT}, which is neither at {clone} nor at {installed}: "
        "run this from a clone of the repository"
    )


def environment(settings: Mapping[str, object]) -> dict[str, str]:
    """Return this process's environment with these settings in place of the user's own."""
    clean = {k: v for k, v in child_environment().items() if not k.startswith(("FTKIT_", "ETCDCTL_"))}
    return {**clean, **as_variables(settings)}


class Launch:
    """A running `ftkit launch`; a context manager that ends it.

    It dies with this process and leaves none of its own behind (see `ftkit.launcher`). It has the settings
    that it is given and none of the user's own, which are those of another job. `wrap` is a command that runs
    the one that follows it, elsewhere.
    """

    def __init__(
        self, words: Iterable[object], *, log: Path, settings: Mapping[str, object], wrap: Sequence[str] = ()
    ) -> None:
        self._log = log
        with log.open("wb") as output:
            self._process = subprocess.Popen(
                [*wrap, sys.executable, "-m", "ftkit.cli.main", "launch", *map(str, words)],
                env=environment(settings),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,  # Ctrl-C is for this process, which then ends the launch in order
                preexec_fn=die_with_parent(),
            )

    def __enter__(self) -> Launch:
        return self

    def __exit__(self, *error: object) -> None:
        """End it, by force in the end; its guardian then cleans up."""
        for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGKILL):
            if self._process.poll() is not None:
                break
            self._process.send_signal(number)  # launch takes a second SIGTERM for: at once
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(END_S / 4)

    def ask_to_end(self) -> None:
        """Let all groups leave at a step boundary."""
        if self._process.poll() is None:
            self._process.send_signal(signal.SIGTERM)

    @property
    def exit_code(self) -> int | None:
        """The exit code once it has ended."""
        return self._process.poll()

    def wait(self, limit_s: float) -> None:
        """Wait until it has ended in order, or raise FtkitError: it has failed, or is not done by then."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(limit_s)
        if self.exit_code != 0:
            how = "is not done" if self.exit_code is None else f"ended with {self.exit_code}"
            raise FtkitError(f"what was launched {how} after at most {limit_s:g} s: {self.last_words()}")

    def last_words(self, lines: int = 15) -> str:
        """Return the end of its output."""
        with contextlib.suppress(OSError):
            return "\n".join(self._log.read_text(errors="replace").splitlines()[-lines:])
        return ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """What a job consists of."""

    folder: Path
    """Where its journals and logs go."""
    script: tuple[object, ...]
    """What each rank runs, a Python file and its arguments; it appends to a journal of the job."""
    takes_orders: bool = True
    """Whether it can be told to fail inside a step; without, a broken script ends before torch is loaded."""
    groups: int = 3
    ranks: int | tuple[int, ...] = 1
    """Of each replica group; or of the first, the second and so on."""
    min_replicas: int = 1
    max_restarts: int = -1
    restart_delay_s: float = 0.2
    lease_ttl: int = 2
    settings: Mapping[str, object] = field(default_factory=dict)
    """More of ftkit's."""
    etcd_servers: int = 1
    etcd_auth: bool = False
    look_s: float = LOOK_S
    """How often `wait` reads the journals, which takes a processor from the trainers."""


class LocalJob:
    """The etcd and the groups, and what their journals tell; a context manager that ends them.

    Each group is a launch of its own, as on a machine of its own.
    """

    def __init__(self, setup: Setup) -> None:
        """Start nothing yet; the folder is the run's own."""
        self.setup = setup
        self.names = tuple(f"trainer-{i}" for i in range(setup.groups))
        self.journal, self.logs = setup.folder / "journal", setup.folder / "logs"
        for folder in (self.journal, self.logs, setup.folder / "orders"):
            folder.mkdir(parents=True, exist_ok=True)
        self.orders = Orders(setup.folder / "orders")
        self.waiting: set[str] = set()
        """The groups that have not carried their order out."""
        self.history = History()
        self.lasting = Lasting()
        self.trouble = ""
        """What went wrong that is no broken promise: a group ended, or did not come back in time."""
        self.etcd = Servers(setup.folder / "etcd", JOB, num=setup.etcd_servers, auth=setup.etcd_auth)
        self._tail = Tail(self.journal)
        self._faults = self.journal / "chaos.jsonl"
        self.launches: dict[str, Launch] = {}
        """Of each group. One that ends with an error is trouble."""
        self._num_launched = 0
        self._ending = False
        self._ends = contextlib.ExitStack()
        """What is to be done when all groups have ended."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.end()

    # -- what runs -----------------------------------------------------------------------------------

    def start(self) -> None:
        """Start etcd and all groups."""
        self.start_etcd()
        for name in self.names:
            self.launch(name, self.etcd.urls)

    def start_etcd(self) -> None:
        """Start etcd; it ends after the groups."""
        self._ends.callback(self.etcd.stop)
        self.etcd.start()

    def launch(self, name: str, etcd: Sequence[str], *, wrap: Sequence[str] = (), **settings: object) -> None:
        """Start a group that looks for etcd at these URLs."""
        setup, index = self.setup, self.names.index(name)
        ranks = setup.ranks if isinstance(setup.ranks, int) else setup.ranks[index]
        words = ["--groups", 1, "--first-index", index, "--nproc-per-group", ranks]
        words += ["--job", JOB, "--etcd", ",".join(etcd), "--min-replicas", setup.min_replicas]
        words += ["--max-restarts", setup.max_restarts, "--restart-delay", setup.restart_delay_s]
        words += ["--max-restart-delay", max(1.0, setup.restart_delay_s), "--grace", END_S / 2]
        words += ["--log-dir", self.logs, "--"]
        if setup.takes_orders:
            words += ["-m", "ftkit.lab.faults.inside", "--orders", setup.folder / "orders"]
            words += ["--journal", self._faults]
        words += setup.script
        self._num_launched += 1
        log = self.logs / f"launch-{name}.{self._num_launched}.log"
        settings = {"lease_ttl": setup.lease_ttl, "timeout": 20.0, **setup.settings, **settings}
        settings["etcd_user"] = self.etcd.user or None
        self.launches[name] = Launch(words, log=log, settings=settings, wrap=wrap)

    def look(self) -> list[Line]:
        """Take in what the journals tell, take back faults that are due; return the new lines."""
        self.waiting = self.orders.waiting()  # who is not in it any more has told of the fault
        lines = self._tail.poll(ended=self._ending and not self._running())
        for line in lines:
            self.history.absorb(line)
        self.lasting.take_back()
        for name, launch in [] if self._ending else [*self.launches.items()]:
            code = launch.exit_code
            if code:
                self.trouble = self.trouble or f"{name} ended with {code}: {launch.last_words()}"
            elif code == 0:
                self.start_again(name)
        return lines

    def start_again(self, name: str) -> None:
        """Start a group that has left in order: it comes back as a new one."""
        self.launch(name, self.etcd.urls)

    def together(self) -> bool:
        """Say whether all groups commit in one quorum, each after what was last done to it."""
        busy = self.lasting or self.waiting
        return not busy and self.history.together(self.names) and self.fit() == set(self.names)

    def fit(self) -> set[str]:
        """Return the groups that have committed of late, and after what was done to them."""
        found, fresh = set(), max(self.lasting.over_at, time.monotonic() - FRESH_S)
        for name in self.names:
            since = max([fresh, *(f.monotonic for f in self.history.faults if f.replica in (name, ""))])
            if all(last is not None and last.monotonic > since for last in self.history.last_commits(name)):
                found.add(name)
        return found

    def wait(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        """Wait until a condition holds; False when it does not, or when the job is in trouble."""
        deadline = time.monotonic() + timeout_s
        while not condition():
            self.look()
            if time.monotonic() > deadline or self.trouble:
                return False
            time.sleep(self.setup.look_s)
        return True

    def wait_for(self, condition: Callable[[], bool], what: str, limit_s: float = PATIENCE_S) -> None:
        """Wait until a condition holds, or raise FtkitError: it does not, or the job is in trouble."""
        if not self.wait(condition, limit_s):
            raise FtkitError(self.trouble or f"waited {limit_s:g} s in vain for {what}")

    def gather(self, patience_s: float) -> None:
        """Wait until all groups train together; else the job is in trouble."""
        if not self.wait(self.together, patience_s) and not self.trouble:
            self.trouble = f"{', '.join(self.names)} did not train together within {patience_s:g} s"

    # -- harm, and the end -----------------------------------------------------------------------------

    def note(self, type: str, **content: object) -> None:
        """Append a line to the journal of faults, for the oracle."""
        write(self._faults, type, **content)

    def victim(self, name: str) -> Victim:
        """Return the processes of a group that has started, to be struck."""
        life = self.history.newest_life(name)
        assert life is not None, "only those that have started are struck"
        pid = life.pid
        return Victim(name, pid, self._faults, lambda: is_trainer(pid, name))

    def strike(self, fault: Fault) -> str:
        """Do something to the processes of a group, and say what; what lasts is taken back later."""
        kind, name = fault.kind, self.names[fault.victim]
        undo = None
        if not TABLE[kind].phase:
            undo = self.victim(name).strike(kind, fault.chance)
        else:
            if kind in ("kill-in-meeting", "kill-joiner"):
                self.victim(name).strike("kill", fault.chance)  # the order is for its successor
            self.orders.give(name, order_for(fault))
            if kind in TAKES_TWO:
                self.victim(self.names[(fault.victim + 1) % len(self.names)]).strike("kill")
        self.lasting.add(fault.lasting, name, undo)
        return str(fault)

    def _running(self) -> bool:
        return any(launch.exit_code is None for launch in self.launches.values())

    def end(self) -> None:
        """Ask all groups to leave, see that they do, and say that nobody runs any more."""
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
                how = "did not end" if code is None else f"ended with {code}"
                self.trouble = self.trouble or f"{name} {how}: {launch.last_words()}"
            with launch:
                pass
        self._ends.close()
        self.note("over")
        self.look()
