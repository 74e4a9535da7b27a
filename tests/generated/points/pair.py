"""Run a script on two workers through one fault. This takes the place of etcd, the keepers and a launcher."""

from __future__ import annotations

import faulthandler
import gc
import importlib
import multiprocessing
import os
import shutil
import signal
import time
import uuid
from collections.abc import Iterable
from multiprocessing.connection import Connection, wait
from pathlib import Path

from ftkit.core import events as ev
from ftkit.core.model import Departed, Policy, Quorum, QuorumMember, Record, Ticket
from ftkit.core.quorum import Propose, View, decide
from ftkit.keeper import messages as msg
from ftkit.launcher.guardian import die_with_parent
from tests.generated.job import IMPORTS, PATIENCE_S, Broken
from tests.generated.points.shape import Shape
from tests.generated.points.worker import Order, Worker
from tests.runtime.warm import TORCH

NAMES = ("trainer-0", "trainer-1")
_RESUMES = ("preemption", "save", "loss")
_ASKED = set(ev.Want.__struct_fields__) & set(Ticket.__struct_fields__)
"""The fields that a keeper copies from its ranks' request into its ticket."""


def preload(fronts: Iterable[str]) -> None:
    """Import what the workers need for these front ends, so that no fork has to."""
    for name in (*TORCH, *(name for front in fronts for name in IMPORTS[front])):
        importlib.import_module(name)
    gc.freeze()


class Pair:
    """Two forked workers. Use it in a process without threads."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.pipes: list[Connection] = []
        self._processes = []

    def open(self) -> None:
        """Start the workers, unless they are running."""
        for index in range(len(self.pipes), 2):
            ours, theirs = multiprocessing.Pipe()
            arguments = index, theirs, die_with_parent()
            self._processes.append(
                multiprocessing.get_context("fork").Process(None, self._serve, args=arguments)
            )
            self._processes[-1].start()
            self.pipes.append(ours)
            theirs.close()

    def _serve(self, index: int, pipe: Connection, follow_parent) -> None:
        follow_parent()
        os.setsid()  # as under the launcher
        os.chdir(self.folder)
        with Path(f"{NAMES[index]}.log").open("w") as log:
            os.dup2(log.fileno(), 1)
            os.dup2(log.fileno(), 2)
        faulthandler.register(signal.SIGQUIT, chain=False)
        Worker(index, pipe).serve()

    def describe(self) -> list[str]:
        """Return the end of each worker's output, with the stacks of its threads."""
        for process in self._processes:
            if process.is_alive():
                os.kill(process.pid, signal.SIGQUIT)
                process.join(0.3)
        return [(self.folder / f"{name}.log").read_text()[-9000:] for name in NAMES]

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            process.join()
        self.pipes, self._processes = [], []

    def times(self) -> tuple[float, float]:
        """Return for how many seconds the training threads have run, and have waited for a core."""
        paths = [Path(f"/proc/{process.pid}/schedstat") for process in self._processes]
        rows = [path.read_text().split() for path in paths if path.exists()]
        return sum(int(row[0]) for row in rows) / 1e9, sum(int(row[1]) for row in rows) / 1e9


class Run:
    """One job. Its `_on_` methods handle the messages of the workers."""

    def __init__(self, pair: Pair, shape: Shape, fault: str = "", at: int = -1) -> None:
        self._pair, self._shape, self._fault, self._at = pair, shape, fault, at
        self._least = 2 if fault in ("replacement", "spare", "loss") else 1
        self._policy = Policy(min_replicas=self._least, gather_window=0.0)
        self._settings = {"job": uuid.uuid4().hex, "bind": "127.0.0.1", "handle_sigterm": False}
        self._settings |= {"expected_replicas": 2, "min_replicas": self._least}
        self._settings |= {"rehearse": False, "copy_ahead": False, "check_gradients": shape.poisoned}
        self._settings["timeout"] = 100 * PATIENCE_S  # A job that needs a timeout to go on counts as hung.
        if fault in _RESUMES:
            self._settings["checkpoint_dir"] = str(pair.folder / "checkpoints")
        self.results: list[list[dict]] = []
        self.points: list[str] = []
        self.log: list[str] = []
        self._running: set[int] = set()
        self._records: dict[int, Record] = {}
        """The replicas that are in the job."""
        self._wants: dict[int, ev.Want] = {}
        self._members: set[int] = set()
        self._quorum: Quorum | None = None
        self._planned: Quorum | None = None
        self._number = self._num_starts = self._num_arrived = 0
        self._frozen: dict[int, Record | None] = {}
        self._kept_step = 0
        """The step at the end of the last iteration before the fault."""
        self._is_due = self._is_over = False

    def run(self) -> None:
        self._pair.open()
        shutil.rmtree(self._pair.folder / "checkpoints", ignore_errors=True)
        self._run_both(self._fault, self._at)
        if self._fault and self._num_arrived < 2:
            raise Broken("void: the fault has not struck")
        if self._fault in _RESUMES:
            self._fault, self._quorum, self._is_over = "", None, False
            self._run_both("", -1)

    def _run_both(self, fault: str, at: int) -> None:
        pipes = self._pair.pipes
        began, (had_run_s, had_waited_s) = time.monotonic(), self._pair.times()
        for index in range(2):
            self._start(index, fault, at)
        while self._running:
            if (took_s := time.monotonic() - began) > PATIENCE_S:
                ran_s, waited_s = self._pair.times()
                if max(ran_s - had_run_s, took_s - (waited_s - had_waited_s)) > PATIENCE_S:
                    raise Broken("hang: the job does not end")
            if not (ready := wait(pipes, 1.0)):
                continue
            try:
                kind, value = ready[0].recv()
            except EOFError:
                raise Broken("crash: a worker has died") from None
            getattr(self, f"_on_{kind}")(pipes.index(ready[0]), value)
            self._bring_back()
            self._decide()

    def _send(self, indices: Iterable[int], message: object) -> None:
        for index in indices:
            self._pair.pipes[index].send(message)

    def _start(self, index: int, fault: str = "", at: int = -1) -> None:
        self._running.add(index)
        self._num_starts += 1
        settings = self._settings | {"replica_id": NAMES[index]}
        self._send([index], Order(self._shape, settings, self._num_starts, fault, at))

    # -- the launcher's part -----------------------------------------------------------------------------

    def _on_log(self, index: int, text: str) -> None:
        self.log.append(f"{NAMES[index]}: {text}")

    def _on_points(self, index: int, points: list[str]) -> None:
        self.points = points

    def _on_computes(self, index: int, step: int) -> None:
        if step < self._kept_step:  # A job that begins again would end with a correct trace.
            raise Broken(f"progress: {NAMES[index]} continues at step {step}, not at {self._kept_step}")

    def _on_strikes(self, index: int, where: tuple[str, int]) -> None:
        name, step = where
        self._num_arrived += 1
        if self._num_arrived == 2:
            self._kept_step = step
            self.log.append(f"the fault strikes at the point {name!r}")
            self._send(range(2), "go")

    def _on_frozen(self, index: int, _: None) -> None:
        self._frozen[index] = self._records.get(index)  # It may not have joined yet.
        self._remove(index)

    def _on_due(self, *_: object) -> None:
        self._is_due = True

    def _on_exit(self, index: int, result: list[dict] | str | None) -> None:
        if isinstance(result, str):
            self.log.append(result)
            raise Broken(f"crash: {result.splitlines()[-1]}")
        self._running.remove(index)
        self._remove(index)
        if result:
            self.results.append(result)
            self._is_over = True

    def _bring_back(self) -> None:
        victim = self._shape.victim
        is_gone = victim not in self._running and self._num_starts == 2
        if self._frozen and (self._is_due or self._is_over):
            self._send([victim] * self._is_over, "kill")
            self._send([victim], "go")
            if record := self._frozen.pop(victim):
                self._records[victim] = record
        elif is_gone and (self._is_due or self._fault == "replacement"):
            self._start(victim)

    # -- the keepers' part -------------------------------------------------------------------------------

    def _on_record(self, index: int, record: Record) -> None:
        self._records[index] = record

    def _on_whoremains(self, index: int, question: msg.WhoRemains) -> None:
        self._send(
            [index], msg.Remaining(question.number, tuple(NAMES[i] for i in sorted(self._members)), 0.0)
        )

    def _on_goodbye(self, index: int, _: ev.Goodbye) -> None:
        self._remove(index)
        self._send([index], msg.Gone())

    def _on_entered(self, index: int, message: ev.Entered) -> None:
        if self._planned and message.quorum_id == self._planned.id:
            self._quorum, self._planned, self._members = self._planned, None, set(self._records)

    def _on_want(self, index: int, want: ev.Want) -> None:
        self._wants[index] = want
        self._abort(index)

    def _remove(self, index: int) -> None:
        self._records.pop(index, None)
        self._wants.pop(index, None)
        self._abort(index)
        self._members.discard(index)

    def _abort(self, index: int) -> None:
        """End the quorums that count on a replica."""
        for quorum in filter(None, [self._planned, index in self._members and self._quorum]):
            self._send(self._records.keys() - {index}, ev.AbortWork(quorum.id, f"{NAMES[index]} has left it"))
        self._planned = None

    def _decide(self) -> None:
        wants = self._wants
        if self._is_due and self._shape.victim in wants.keys() - self._members:
            self._is_due = False
            self._send([1 - self._shape.victim], "waits")
        is_gathering = self._quorum is None and self._running - self._frozen.keys() - wants.keys()
        if not wants or is_gathering:
            return
        if not self._members <= wants.keys():
            return
        if self._quorum is not None and not self._members:  # It has come too late.
            self._send([wants.popitem()[0]], "kill")
        elif isinstance(decision := decide(self._view(), self._policy, 0.0), Propose):
            self._members = {NAMES.index(member.replica_id) for member in decision.members}
            self._quorum = self._offer(self._members, deferred=decision.deferred)
        elif self._is_over or (self._fault == "loss" and not any(w.salvages for w in wants.values())):
            self._send([wants.popitem()[0]], "kill")

    def _view(self) -> View:
        """Return the keys that etcd would hold. A member that has left the job counts as proven dead."""
        view = View(quorum=self._quorum)
        for index, record in self._records.items():
            name = NAMES[index]
            view.members[name] = record
            if want := self._wants.get(index):
                asked = {field: getattr(want, field) for field in _ASKED}
                place = {"replica_id": name, "incarnation": record.incarnation, "epoch": self._number + 1}
                view.tickets[name] = Ticket(**place, **asked)
        for name, incarnation, _ in self._quorum.members if self._quorum else ():
            if name not in view.members:
                view.departed[name] = Departed(replica_id=name, incarnation=incarnation)
        return view

    def _on_trains(self, index: int, quorum: Quorum | None) -> None:
        """Offer a waiting replica a quorum that follows the one in which its peer trains alone.

        Like a keeper, this waits until the peer has entered that quorum. The peer might otherwise skip it.
        """
        is_alone = quorum is not None and quorum == self._quorum and len(quorum.members) == self._least == 1
        if is_alone and self._wants and self._members.isdisjoint(self._wants):
            self._planned = self._offer({0, 1}, after=quorum.id)
        self._send([index], "go")

    def _offer(self, indices: set[int], after: int = 0, deferred: tuple[QuorumMember, ...] = ()) -> Quorum:
        self._number += 1
        members = tuple(
            QuorumMember(NAMES[index], self._records[index].incarnation, self._wants.pop(index).version)
            if index in self._wants
            else self._quorum.members[0]
            for index in sorted(indices)
        )
        quorum = Quorum(id=self._number, members=members, after=after, deferred=deferred)
        self.log.append(f"quorum {quorum.id} after {after}: {[(m.replica_id, *m.version) for m in members]}")
        self._send(indices, ev.Offer(quorum=quorum, records={NAMES[i]: self._records[i] for i in indices}))
        return quorum
