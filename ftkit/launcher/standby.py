"""Keep a spare process for each rank, so that a restart does not have to import torch again.

The spare process is called a standby. It runs `standby_rank.py`, which imports torch and then waits. Each
start of a rank goes through a standby, which has forked its successor, so torch is imported once.

If there is no successor, as after an upgrade of torch, the launcher starts new standbys when the replica
group trains again. Their imports therefore do not slow down the group's own start.

A standby pauses its imports while all cores are busy, unless a rank fails meanwhile.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import select
import socket
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ftkit.config import KEEPER_AHEAD
from ftkit.launcher.processes import Adopted, Child, discard, start_rank, with_early_keeper
from ftkit.launcher.spec import LaunchSpec

_CODE = "from ftkit.launcher.standby_rank import main; main()"
_CHANGING = (
    *("MASTER_ADDR", "MASTER_PORT", "RANK", "GROUP_RANK", "ROLE_RANK", "TORCHELASTIC_RESTART_COUNT"),
    *("FTKIT_REPLICA_ID", "FTKIT_RUN_ID"),
)
"""The variables that may differ from one start of a group to the next."""
_SET_CHILD_SUBREAPER = 36


class _Standby(NamedTuple):
    process: Child
    orders: socket.socket


class Standbys:
    """The standby processes of one replica group."""

    def __init__(self, spec: LaunchSpec) -> None:
        self._spec = spec
        self._waiting: dict[int, _Standby] = {}
        """Maps each rank to the standby that waits to replace it, or that is about to be forked."""
        self._successors: dict[int, _Standby] = {}
        """Maps each rank to the standby after that one, which may not have been forked yet."""
        self._num_ranks = 0
        """The number of ranks that the replica group had when its standbys were started.

        The value is 0 if no standbys were started since the group's last restart.
        """
        self._node: str | None = None
        """The node rank with which the standbys import the user's modules, if there are any."""
        self._imported_with: dict[str, str] = {}
        """The lasting variables of the standbys."""

    @property
    def are_due(self) -> bool:
        """Whether the launcher still has to start the standbys.

        The value is True if the user has enabled standbys, and none was started since the replica group last
        started.
        """
        return self._spec.standby is not None and not self._num_ranks

    def start(self, environments: Sequence[Mapping[str, str]], *, fit_any_node: bool = False) -> list[str]:
        """Start a standby process for each rank, and return any error messages for the user.

        A spare host does not know its ranks yet, so its standbys `fit_any_node`. They leave out the user's
        modules, because some read `RANK` when they are imported.
        """
        self._imported_with = _lasting(environments[0])
        self._num_ranks = len(environments)
        try:
            self._directory = os.stat(".")
            for rank, env in enumerate(environments):
                self._waiting[rank] = self._create(env)
            ctypes.CDLL(None).prctl(_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # The successors become our children.
            for rank, env in enumerate(environments):
                self._prepare(rank, env, () if fit_any_node else self._spec.standby or ())
        except OSError as error:
            return [f"could not start a standby: {error}"]
        return []

    def _create(self, env: Mapping[str, str]) -> _Standby:
        python, *script = self._spec.argv
        if script[0] != "-m":
            os.stat(script[0])  # See `start_rank`.
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            argv = [python, "-c", _CODE, *script]
            return _Standby(
                start_rank(argv, env, stdin=theirs.fileno(), merged=self._spec.logs is None), ours
            )

    def _prepare(self, rank: int, env: Mapping[str, str], modules: Sequence[str]) -> None:
        """Tell a rank's standby which modules to import, and give it the streams for its successor."""
        self._node = env.get("GROUP_RANK") if modules else None
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        pipes = [os.pipe() for _ in range(1 if self._spec.logs is None else 2)]
        output, *errors = (open(read, encoding="utf-8", errors="replace") for read, _ in pipes)  # noqa: SIM115
        self._successors[rank] = _Standby(Adopted(output, errors[0] if errors else None), ours)
        with theirs, contextlib.ExitStack() as sent:
            for _, written in pipes:
                sent.callback(os.close, written)
            streams = [theirs.fileno(), pipes[0][1], pipes[-1][1]]
            socket.send_fds(self._waiting[rank].orders, [_message(env, modules)], streams)

    def check(self) -> list[str]:
        """Take in the forked standbys, forget those that have exited, and return messages for the user."""
        messages = []
        for rank in [rank for rank, one in self._waiting.items() if one.process.poll() is not None]:
            standby = self._waiting.pop(rank)
            errors = standby.process.stderr or standby.process.stdout
            assert errors is not None, "it writes to a pipe"
            os.set_blocking(errors.fileno(), False)  # A child of the standby may hold the pipe.
            lines = ["no output"]
            with contextlib.suppress(OSError):
                lines += os.read(errors.fileno(), 1 << 16).decode(errors="replace").splitlines()
            _end(standby, *filter(None, [self._successors.pop(rank, None)]))
            messages.append(f"the standby of rank {rank} has exited, so a restart will be slow: {lines[-1]}")
        if not all(map(_take_in, self._waiting.values())):
            self.stop()  # New standbys are then due.
        return messages

    def release(self, environments: Sequence[Mapping[str, str]]) -> dict[int, Child]:
        """Tell the standbys to run the training script, and return their processes by rank.

        If no standbys fit, new ones are started for it. The caller must start a process for each rank that is
        missing from the result.
        """
        if self._spec.standby is None:
            return {}
        if not self._fit(environments):
            self.stop()
            self.start([with_early_keeper(env) for env in environments])
        released = {}
        for rank in [*self._successors]:  # Only a standby that has been prepared can take the order.
            with contextlib.suppress(OSError):
                self._waiting[rank].orders.send(_message(environments[rank]))
                self._waiting[rank].orders.close()
                released[rank] = self._waiting[rank].process
                self._waiting[rank] = self._successors.pop(rank)
                self._prepare(rank, environments[rank], self._spec.standby)
        if len(released) < len(environments) or self._imported_with != _lasting(environments[0]):
            self.stop()
        return released

    def _fit(self, environments: Sequence[Mapping[str, str]]) -> bool:
        """Return whether there are standbys, and they have imported what these ranks would import."""
        is_ready = self._waiting and all(one.process.pid for one in self._waiting.values())
        # If the group has lost a rank, the standbys have imported torch with the wrong GPUs visible.
        is_same = len(environments) == self._num_ranks and self._node in (
            None,
            environments[0].get("GROUP_RANK"),
        )
        with contextlib.suppress(OSError):
            here = os.stat(".")  # A deployment may have replaced the folder.
            return bool(is_ready and is_same and here.st_nlink and os.path.samestat(here, self._directory))
        return False

    def stop(self) -> None:
        """Kill the standbys. One that is yet to be forked exits when it finds its socket closed."""
        _end(*self._waiting.values(), *self._successors.values())
        self._waiting = {}
        self._successors = {}
        self._num_ranks = 0


def _message(env: Mapping[str, str], modules: Sequence[str] = ()) -> bytes:
    return json.dumps([{name: env[name] for name in _CHANGING if name in env}, modules]).encode()


def _lasting(env: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in env.items() if name not in (*_CHANGING, KEEPER_AHEAD)}


def _take_in(standby: _Standby) -> bool:
    """Read the process id of a standby that has been forked. Return False if it never will be."""
    if not standby.process.pid and select.select([standby.orders], [], [], 0)[0]:
        with contextlib.suppress(OSError, ValueError):
            standby.process.pid = int(standby.orders.recv(select.PIPE_BUF))
        return bool(standby.process.pid)
    return True


def _end(*standbys: _Standby) -> None:
    known = [one.process for one in standbys if _take_in(one) and one.process.pid]
    discard(*(process for process in known if process.poll() is None))
    for standby in standbys:
        for end in (standby.orders, standby.process.stdout, standby.process.stderr):
            if end is not None:
                end.close()
