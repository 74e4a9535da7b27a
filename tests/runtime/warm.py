"""A fork server that starts Python processes with their slow imports already done.

Importing torch takes one core about 3 s, and a fork takes 0.1 s. Inside `forking()`, a command such as
`subprocess.Popen([sys.executable, "train.py"])` is forked from a server that has imported torch. The result
is an ordinary child of the caller: pipes, signals, exit codes and /proc behave as they do after `exec`. A
launcher that is started in this way forks its trainers too. Those trainers, and the ones from `start`, fork
their first keeper.

Four things differ from a cold start, so tests of them must not use the server. Whatever torch reads from the
environment during its import is the same in all processes. Processes from one server share a hash seed. The
global objects of the imported modules are not destroyed at exit, and C's `stderr` is silenced then if Triton
is imported. Trainers and their keepers have each other's modules imported.
"""

from __future__ import annotations

import atexit
import builtins
import contextlib
import ctypes
import gc
import importlib
import inspect
import io
import itertools
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import types
import weakref
from collections.abc import Iterator
from functools import cache
from pathlib import Path

_FIRST_USE = ("cryptography.hazmat.primitives.ciphers.aead", "encodings.ascii", "encodings.idna")
KEEPER = ("ftkit.keeper.keeper", "ftkit.etcd.embedded", "ftkit.etcd.settings", *_FIRST_USE)
TORCH = ("numpy", "torch._dynamo", "torch.distributed.pipelining", "ftkit.preparation.prepare", *KEEPER)
"""Optimizers import `torch._dynamo`, and the first replicated model imports the pipeline schedules."""
FRAMEWORKS = ("torchmetrics", "transformers.trainer", "lightning")
"""What most tests of the adapters need. Name these first, so that all their servers share these imports."""
LAUNCHERS = ("ftkit", "ftkit.cli.main", "torch.distributed.run", "chaos.py", "lives.py")
"""Programs that start trainers. Each of these gets a server of its own."""

_PR_SET_PDEATHSIG, _PR_SET_CHILD_SUBREAPER = 1, 36
_MMAP_THRESHOLD, _M_MMAP_THRESHOLD = "MALLOC_MMAP_THRESHOLD_", -3
"""scripts/chaos.py sets this variable. glibc reads it only at `exec`, so a forked process calls `mallopt`."""
_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_PADDING = " " * 100_000
"""Reserves room in the server's command line and environment for those of its children."""
_ENVIRONMENT = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
_ROOT = str(Path(__file__).resolve().parents[2])
_WITH_CLONE = os.pathsep.join(filter(None, [_ROOT, _ENVIRONMENT.get("PYTHONPATH")]))
"""The `PYTHONPATH` of the benchmarks' trainers. It only adds the clone, so a forked process can follow it."""
_execute_cold = subprocess.Popen._execute_child
_prctl = ctypes.CDLL(None).prctl
_lock = threading.Lock()


class Server:
    """The connection to a fork server, which must be a descendant of this process."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._is_ready = False

    @classmethod
    def start(cls, modules: tuple[str, ...]) -> Server:
        """Start a server that imports these modules. It exits when this process does.

        A server that needs more modules than `TORCH` is forked from a server that has imported those, and
        likewise if it needs more than `FRAMEWORKS`.
        """
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        is_forked = set(modules) > set(TORCH)
        padding = "" if is_forked else _PADDING  # a forked server inherits the room
        common = TORCH + FRAMEWORKS
        shared = FRAMEWORKS if modules != common and modules[: len(common)] == common else ()
        with theirs, forking(shared) if is_forked else contextlib.nullcontext():
            process = subprocess.Popen(
                [sys.executable, __file__, padding, *modules],
                stdin=theirs,
                stdout=subprocess.DEVNULL,
                env={**_ENVIRONMENT, "OMP_NUM_THREADS": "1", "PADDING": padding},
            )
        for clean_up in (ours.close, process.wait, process.kill):  # the last one runs first
            atexit.register(clean_up)
        return cls(ours)

    def fork(self, request: dict, streams: list[int]) -> int:
        """Return the pid of a new child of this process.

        The server forks twice, and the process in between exits. The kernel then hands the orphan to the
        nearest ancestor that is a subreaper, which this process is for that moment.
        """
        with _lock:
            self._is_ready = self._is_ready or self._connection.recv(16) == b"ready"
            assert self._is_ready, "the fork server exited during its imports"
            _prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
            try:
                socket.send_fds(self._connection, [json.dumps(request).encode()], streams)
                return int(self._connection.recv(16))
            finally:
                _prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


class FirstKeeper:
    """A child that a trainer forks before it runs its script, and that becomes its first keeper."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._parent = os.getpid()

    def takes(self, command: list[str]) -> bool:
        """Return whether the command starts a keeper, and this child is still available."""
        is_available = self._parent == os.getpid() and self._connection.fileno() != -1
        return is_available and command[-1] == "ftkit.keeper"

    def fork(self, request: dict, streams: list[int]) -> int:
        """Hand the request to the child, and return its pid."""
        with self._connection:
            socket.send_fds(self._connection, [json.dumps(request).encode()], streams)
            return int(self._connection.recv(16))


@cache
def _servers(modules: tuple[str, ...]) -> Iterator[Server]:
    # Two servers have different hash seeds, so replicas order their sets differently, as real ones do.
    # FORK_SERVERS=1 gives that up, and halves the time for the imports.
    return itertools.cycle([Server.start(modules) for _ in range(int(os.environ.get("FORK_SERVERS", 2)))])


def _can_fork(call: dict) -> bool:
    """Return whether a call of `Popen` starts this Python with options that the server supports."""
    if call["shell"] or not isinstance(call["args"], list | tuple) or len(call["args"]) < 2:
        return False
    program, first = map(str, call["args"][:2])
    env = os.environ if call["env"] is None else call["env"]
    names = {name for name in (*env, *_ENVIRONMENT) if name.startswith("PYTHON")} - {"PYTHONUNBUFFERED"}
    if env.get("PYTHONPATH") == _WITH_CLONE:
        names.remove("PYTHONPATH")
    hook = call["preexec_fn"]
    return (
        program == sys.executable
        and _PADDING not in call["args"]
        and (first in ("-m", "-c") or first.endswith(".py"))
        and all(env.get(name) == _ENVIRONMENT.get(name) for name in names)
        and (hook is None or hook.__qualname__.startswith("die_with_parent."))
        and not call["pass_fds"]
    )


def _execute(process: subprocess.Popen, arguments: tuple, choose_server, *, is_trainer: bool = False) -> None:
    """Replace the method of `Popen` that forks and calls `exec`, after the pipes have been created."""
    call = inspect.signature(_execute_cold).bind(process, *arguments).arguments
    namespace = host = None
    if isinstance(call["args"], list) and call["args"][:3] == ["ip", "netns", "exec"]:
        namespace, *call["args"] = call["args"][3:]
    match call["args"]:
        case ["nsenter", "--net", "--mount", "--uts", str(target), *rest]:
            host, call["args"] = target.removeprefix("--target="), rest
        case ["env", str(variable), *rest] if variable.startswith((f"{_MMAP_THRESHOLD}=", "PYTHONPATH=")):
            name, _, value = variable.partition("=")
            call.update(args=rest, env={**(call["env"] or os.environ), name: value})
    if not _can_fork(call) or not (server := choose_server(command := [*map(str, call["args"])])):
        return _execute_cold(process, *arguments)
    request = {
        "command": command,
        "env": {
            name: str(value) for name, value in (os.environ if call["env"] is None else call["env"]).items()
        },
        "cwd": str(Path(call["cwd"] or ".").resolve(strict=True)),
        "namespace": namespace,
        "host": host,
        "new_session": call["start_new_session"],
        "die_with_parent": call["preexec_fn"] is not None,
        "is_trainer": is_trainer,
    }
    streams = [
        own if call[end] == -1 else call[end] for own, end in enumerate(("p2cread", "c2pwrite", "errwrite"))
    ]
    process.pid = server.fork(request, streams)
    process._child_created = True
    ends = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
    return process._close_pipe_fds(*(call[end] for end in ends))


@contextlib.contextmanager
def forking(loaded: tuple[str, ...] = ()) -> Iterator[None]:
    """Fork all Python processes that `subprocess` starts, with torch and the modules in `loaded` imported."""

    def choose_server(command: list[str]) -> Server:
        return next(_servers(KEEPER if command[-1] == "ftkit.keeper" else TORCH + loaded))

    before = subprocess.Popen._execute_child
    subprocess.Popen._execute_child = lambda process, *arguments: _execute(process, arguments, choose_server)
    try:
        yield
    finally:
        subprocess.Popen._execute_child = before


def fork_keepers() -> None:
    """Fork all keepers of this process from a copy of it. Call this before the process starts any thread."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    if not os.fork():
        os.closerange(3, theirs.fileno())
        os.closerange(theirs.fileno() + 1, os.sysconf("SC_OPEN_MAX"))
        _run(_serve(theirs))
        os._exit(1)  # a keeper exits by itself
    theirs.close()
    server = Server(ours)
    subprocess.Popen._execute_child = lambda process, *arguments: _execute(
        process, arguments, lambda words: server if words[-1] == "ftkit.keeper" else None
    )


class Child(subprocess.Popen):
    """A forked trainer that is reaped late, because its keeper reads the exit code from /proc."""

    def __init__(self, *arguments, loaded: tuple[str, ...], **options) -> None:
        self._loaded = loaded
        self._is_zombie = False
        super().__init__(*arguments, **options)

    def _execute_child(self, *arguments) -> None:
        _execute(self, arguments, lambda _: next(_servers(TORCH + self._loaded)), is_trainer=True)

    def poll(self) -> int | None:
        if self.returncode is None and (
            end := os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        ):
            self.returncode = end.si_status if end.si_code == os.CLD_EXITED else -end.si_status
            self._is_zombie = True
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        began = time.monotonic()
        while self.poll() is None:
            if timeout is not None and time.monotonic() - began > timeout:
                raise subprocess.TimeoutExpired(self.args, timeout)
            time.sleep(0.005)
        return self.returncode

    def __del__(self) -> None:
        if self._is_zombie:
            with contextlib.suppress(ChildProcessError):
                os.waitpid(self.pid, 0)


def start(words: list[str], env: dict[str, str], out: Path, err: Path, loaded: tuple[str, ...]) -> Child:
    """Fork a script, or a module after `-m`, with `loaded` imported. Its output goes to files."""
    with out.open("ab") as stdout, err.open("ab") as stderr:
        command = [sys.executable, *words]
        return Child(command, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr, env=env, loaded=loaded)


# The rest of this file runs in the server and in the processes that it forks.


def _receive(connection: socket.socket) -> tuple[dict, list[int]]:
    """Return the next request and its standard streams, or exit if the other end has closed."""
    message, streams = b"", []
    with contextlib.suppress(ConnectionError):
        message, streams, _, _ = socket.recv_fds(connection, 2 * len(_PADDING), 3)
    if not message:
        os._exit(0)
    return json.loads(message), streams


def _serve(connection: socket.socket) -> list[str]:
    """Fork for each request. Return only in a forked process, with the command that it is to run."""
    for number in _STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    with contextlib.suppress(ConnectionError):
        connection.send(b"ready")
    while True:
        request, streams = _receive(connection)
        if not (between := os.fork()):
            between = os.getpid()
            if os.fork():
                os._exit(0)
            while os.getppid() == between:
                time.sleep(0.001)
            return _become(request, streams, connection)
        for stream in streams:
            os.close(stream)
        os.waitpid(between, 0)


def _become(request: dict, streams: list[int], connection: socket.socket) -> list[str]:
    """Give this process the state that `exec` would have given it, and report its pid."""
    command = request["command"]
    spaces = [f"/proc/{request['host']}/ns/{kind}" for kind in ("net", "uts", "mnt") if request["host"]]
    spaces += [f"/run/netns/{request['namespace']}"] if request["namespace"] else []
    for path in spaces:  # first, because the server of a launcher must be on the launcher's host
        with open(path, "rb") as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
    if is_launcher := any(word.endswith(LAUNCHERS) for word in command[1:3]):
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        if not os.fork():
            for descriptor in (*streams, ours.detach(), connection.detach()):
                os.close(descriptor)
            return _serve(theirs)
        theirs.close()
        server = Server(ours)
        subprocess.Popen._execute_child = lambda process, *arguments: _execute(
            process, arguments, lambda _: server, is_trainer=True
        )
    else:
        subprocess.Popen._execute_child = _execute_cold
    if request["new_session"]:
        os.setsid()
    if request["die_with_parent"]:
        _prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)
    for number in _STOP_SIGNALS:
        signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    _reopen_streams(bool(request["env"].get("PYTHONUNBUFFERED")))
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["env"])
    if threshold := os.environ.get(_MMAP_THRESHOLD):
        assert ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, int(threshold))
    tempfile.tempdir = None
    _show_in_proc(command, request["env"])
    with connection:
        connection.send(str(os.getpid()).encode())
    return _fork_first_keeper(command) if request["is_trainer"] and not is_launcher else command


def _fork_first_keeper(command: list[str]) -> list[str]:
    """Fork a `FirstKeeper`. Return the trainer's command in this process, and a keeper's in the child."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    if os.fork():
        theirs.close()
        keeper = FirstKeeper(ours)
        subprocess.Popen._execute_child = lambda process, *arguments: _execute(
            process, arguments, lambda words: keeper if keeper.takes(words) else None
        )
        return command
    ours.close()
    _show_in_proc(["idle"], {})
    with open(os.devnull, "r+b") as nothing:  # a reader of the trainer's pipes may wait for end-of-file
        for number in range(3):
            os.dup2(nothing.fileno(), number)
    return _become(*_receive(theirs), theirs)


def _reopen_streams(unbuffered: bool) -> None:
    """Replace the server's stream objects, which remember whether their descriptors were seekable."""
    sys.stdin = sys.__stdin__ = io.TextIOWrapper(os.fdopen(0, "rb", closefd=False))
    out, err = (os.fdopen(number, "wb", 0 if unbuffered else -1, closefd=False) for number in (1, 2))
    sys.stdout = sys.__stdout__ = io.TextIOWrapper(out, write_through=unbuffered)
    sys.stderr = sys.__stderr__ = io.TextIOWrapper(err, errors="backslashreplace", line_buffering=True)


def _show_in_proc(command: list[str], env: dict[str, str]) -> None:
    """Overwrite the memory behind `cmdline` and `environ` in /proc, by which ftkit finds processes."""
    bounds = [int(field) for field in Path("/proc/self/stat").read_text().rpartition(")")[2].split()[45:49]]
    for texts, (begin, end) in ((command, bounds[:2]), (map("=".join, env.items()), bounds[2:])):
        data = os.fsencode("\0".join(texts))[: end - begin - 1].ljust(end - begin, b"\0")
        ctypes.memmove(begin, data, len(data))


def _read_ranks_again() -> None:
    """Give the frameworks the rank that they would have read from the environment during their import."""
    if lightning := sys.modules.get("lightning.fabric.utilities.rank_zero"):
        lightning.rank_zero_only.rank = lightning._get_rank() or 0
    if metrics := sys.modules.get("torchmetrics.utilities.prints"):
        metrics.rank_zero_only.rank = int(os.environ.get("LOCAL_RANK", 0))


def _run(command: list[str]) -> None:
    """Run a script, a module or a line of code in a new `__main__`, as the interpreter does."""
    if "torch" in sys.modules:  # otherwise all replicas would build the same model by accident
        sys.modules["torch"].seed()
        sys.modules["numpy"].random.seed()
    _read_ranks_again()
    if os.environ.get("PYTHONPATH") == _WITH_CLONE:
        sys.path.insert(1, _ROOT)
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    main.__builtins__ = builtins
    first, *rest = command[1:]
    if first == "-m":
        sys.argv[:], sys.path[0] = [first, *rest[1:]], os.getcwd()
        runpy._run_module_as_main(rest[0])
    elif first == "-c":
        sys.argv[:], sys.path[0] = [first, *rest[1:]], ""
        exec(compile(rest[0], "<string>", "exec", dont_inherit=True), vars(main))
    else:
        main.__file__ = os.path.abspath(first)
        sys.argv[:], sys.path[0] = [first, *rest], str(Path(first).resolve().parent)
        exec(compile(Path(first).read_bytes(), main.__file__, "exec", dont_inherit=True), vars(main))


class _ModuleHider:
    """Removes the server's modules from `sys.modules` when Python is about to clear them.

    Clearing them writes to each of their objects, so the kernel would copy most of the server's memory.
    Python drops `sys.__interactivehook__` right before that, when imports have already stopped working.
    """

    def __init__(self) -> None:
        self._sys = sys
        self._names = [name for name in sys.modules if name not in ("__main__", "builtins", "sys")]

    def __del__(self) -> None:
        if self._sys.is_finalizing():  # A server that is forked from another one replaces this object.
            for name in self._names:
                self._sys.modules.pop(name, None)


def _shorten_exit() -> None:
    """Keep children from tearing down what the server has imported, which takes longer than most tests.

    Python still finalizes as usual: it joins threads, runs `atexit` and destroys the script's objects.
    """
    imported = [dict(getattr(module, "__dict__", ())) for module in list(sys.modules.values())]
    ctypes.pythonapi.Py_IncRef(ctypes.py_object((imported, dict(sys.modules))))
    sys.__interactivehook__ = _ModuleHider()
    for finalizer in [*weakref.finalize._registry]:  # these would unregister torch's operators one by one
        finalizer.atexit = False
    libc = ctypes.CDLL(None)
    if hasattr(libc, "on_exit"):  # skips the destructors of torch's static C++ objects
        libc.on_exit(libc._exit, None)
        if "triton" in sys.modules:  # It would report the kept objects as leaks, through C's `stderr`.
            atexit.register(_silence_c_stderr, libc)


def _silence_c_stderr(libc: ctypes.CDLL) -> None:
    """Discard what C code prints from now on. `sys.stderr` and its descriptor keep working."""
    libc.fopen.restype = ctypes.c_void_p
    ctypes.c_void_p.in_dll(libc, "stderr").value = libc.fopen(os.fsencode(os.devnull), b"w")


def _main() -> None:
    connection = socket.socket(fileno=os.dup(0))
    with open(os.devnull, "rb") as nothing:
        os.dup2(nothing.fileno(), 0)
    gc.disable()  # saves a quarter of the time for the imports
    sys.path.insert(0, _ROOT)  # some of the modules are in `tests`
    for module in sys.argv[2:]:
        importlib.import_module(module)
    del sys.path[0]
    _shorten_exit()
    gc.freeze()  # otherwise the collector of each child would write to all these objects, and so copy them
    gc.enable()
    _run(_serve(connection))


if __name__ == "__main__":
    _main()
