"""Run one replica after another in this process, and cause the planned fault at its point."""

from __future__ import annotations

import logging
import math
import os
import queue
import threading
import time
import traceback
import warnings
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection

import torch

import ftkit
from ftkit.core import events as ev
from ftkit.core.goodput import Totals
from ftkit.core.model import Quorum, Record
from ftkit.errors import FtkitError, GroupError, Left
from ftkit.keeper import messages as msg
from ftkit.runtime import bootstrap
from ftkit.runtime.alone import LoneKeeper
from ftkit.runtime.checkpoints import claim
from ftkit.runtime.quorum import quorums
from ftkit.runtime.state import trainings
from tests.generated.points.script import Script
from tests.generated.points.shape import RETURNS, Shape
from tests.generated.points.shortcuts import take_shortcuts

_ONE_SIDED = ("error", "counter", "end of an iteration")
"""Only the victim's peer would run the failed step's body, so a count of failed steps would differ between
them. The manual forbids such a count for that reason, so this fault moves to the next point."""
_MOST_POINTS = 1000
_SALVAGE_S = quorums.SAVE_S


@dataclass(frozen=True)
class Order:
    """One start of a replica."""

    shape: Shape
    settings: dict
    seed: int
    fault: str = ""
    at: int = -1


class Killed(BaseException):
    """It unwinds a replica whose connections are closed already."""


class Worker(logging.Handler):
    """The process of one replica. It sends `(kind, value)` to its `Pair`, which includes the warnings."""

    def __init__(self, index: int, pipe: Connection) -> None:
        super().__init__(logging.WARNING)
        self.index, self._pipe = index, pipe
        self._orders: queue.Queue[Order] = queue.Queue()
        self._answers: queue.Queue[str] = queue.Queue()

    def tell(self, kind: str, value: object = None) -> None:
        with self.lock:
            self._pipe.send((kind, value))

    def emit(self, record: logging.LogRecord) -> None:
        self.tell("log", record.getMessage())

    def serve(self) -> None:
        warnings.simplefilter("ignore")
        torch.set_default_dtype(torch.float64)
        torch.set_num_threads(1)
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))  # gloo's thread spins if it preempts.
        logging.getLogger("ftkit").addHandler(self)
        take_shortcuts()
        create = ftkit.Manager.__init__

        def create_and_keep(manager, *arguments, **settings):
            create(manager, *arguments, **settings)
            self.manager, self.engine = manager, manager._engine

        ftkit.Manager.__init__ = create_and_keep
        bootstrap.KeeperClient, PipeKeeper.worker = PipeKeeper, self
        bootstrap._look_for_local_etcd = lambda urls: None
        claim.is_ending = lambda pid: True  # The checkpoints' last owner is dead, although its process lives.
        threading.Thread(target=self._listen, daemon=True).start()
        while True:
            self._order = self._orders.get()
            self.tell("exit", self._run())

    def _listen(self) -> None:
        while True:
            message = self._pipe.recv()
            if isinstance(message, Order):
                self._orders.put(message)
            elif message == "kill":
                self._disconnect()
            elif isinstance(message, str):
                self._answers.put(message)
            else:
                self.engine.step.hear(message)

    def _run(self) -> list[dict] | str | None:
        """Return the script's result, the traceback of its error, or None after a planned exit."""
        self._points: list[str] = []
        self._is_dead, self.manager = False, None
        self._kept_step = 0
        trainings._counts.clear()
        quorums.SAVE_S = 0.0 if self._order.fault == "loss" else _SALVAGE_S  # No peer returns after a loss.
        torch.default_generator.manual_seed(self._order.seed)
        try:
            try:
                found = Script(self._order.shape, self._point, self._order.settings).run()
            finally:
                if self.manager is not None:
                    self.manager.shutdown()
        except BaseException as error:
            is_planned = self._is_dead or self._may_exit(error)
            return None if is_planned else traceback.format_exc()
        self.tell("points", self._points)
        return None if self._is_dead else found

    def _may_exit(self, error: BaseException) -> bool:
        return isinstance(error, Left) and self._order.fault == "preemption"

    def _disconnect(self) -> None:
        """End the replica as SIGKILL would: it closes its sockets, and neither saves nor says goodbye."""
        self._is_dead = True
        self.engine.mailbox.fail(FtkitError("killed"))
        self.engine.step.abort(0, "killed", left_out=True)

    def _ask(self, kind: str, value: object = None) -> str:
        self.tell(kind, value)
        return self._answers.get()

    def _point(self, name: str) -> None:
        order, past = self._order, len(self._points) - self._order.at
        if name == "forward pass" and name not in self._points and not self._is_dead:
            self.tell("computes", self.engine.step.rank.version.step)
        elif name == "end of an iteration" and past <= 0:
            self._kept_step = self.engine.step.rank.version.step
        self._points.append(name)
        assert len(self._points) < _MOST_POINTS, "the script repeats an iteration forever"
        is_victim = self.index == order.shape.victim
        is_one_sided = (order.fault, order.shape.schedule, name) == _ONE_SIDED
        if past == 0 and is_one_sided and self.manager.current_step() < order.shape.iterations:
            self._order = replace(order, at=order.at + 1)
        elif past == 0 and order.fault:
            self._ask("strikes", (name, self._kept_step))  # It returns when both replicas are at this point.
            if order.fault == "preemption":
                self.engine.step.leave("a planned fault")
            elif is_victim or order.fault == "save":
                self._suffer(order.fault)
            elif order.fault == "spare":
                self._ask("due")
        if order.fault == "save" and past >= 0 and name == "end of an iteration":
            if self.manager.save_checkpoint():
                self._disconnect()
        elif order.fault in RETURNS and past >= order.shape.absence and not is_victim:
            if past == order.shape.absence:
                self._ask("due")
            self._await_victim()
        if self._is_dead:
            raise Killed

    def _suffer(self, fault: str) -> None:
        if fault in ("error", "save"):
            self.manager.report_error(RuntimeError("a planned fault"))
        elif fault == "vote":
            self.engine.step._cast = self._miss_vote
        elif fault == "freeze":
            self.engine.step.abort(0, "frozen", left_out=True)
            self._ask("frozen")
        elif fault == "thaw":
            self._learn_late(self.engine.step.rank.quorum)
            self._ask("frozen")
        else:
            self._disconnect()

    def _learn_late(self, quorum: Quorum | None) -> None:
        driver, step = self.engine.driver, self.engine.step

        def start_step(*arguments, **options) -> int:
            del driver.start_step
            if quorum is not None:
                step.abort(quorum.id, "frozen", left_out=True)
            return driver.start_step(*arguments, **options)

        driver.start_step = start_step

    def _miss_vote(self, ballot) -> tuple[None, list[int]]:
        step = self.engine.step
        del step._cast
        step._cast(ballot)
        step.quorums.fail(GroupError("a planned fault"))
        step.quorums.abort_collectives()
        return None, ballot.across

    def _await_victim(self) -> None:
        """Wait until the victim is ready to join, or this short job would end before its return."""
        rank, enterable = self.engine.step.rank, self.engine.step.quorums.enterable
        self._ask("trains", rank.quorum)
        while rank.following is not None and not (rank.error or enterable()):
            time.sleep(0.005)


class PipeKeeper(LoneKeeper):
    """Takes the place of the connection to the keeper, and leaves the membership to the `Pair`."""

    worker: Worker

    def start(self) -> None:
        pass

    def connect(self, address: object) -> None:
        hello, name = self._hello(), self._settings.replica_id
        places = {
            "rendezvous": hello.rendezvous,
            "transports": (hello.transport,),
            "protocol": hello.protocol,
        }
        self.worker.tell("record", Record(replica_id=name, incarnation=self._incarnation, **places))
        self._on_message(msg.Welcome(job_token=self._settings.job))
        self._on_message(msg.Stored(Totals(), run=""))
        self._on_message(msg.Heartbeat(etcd_age_s=-math.inf))

    def ask_size(self, address: object) -> int:
        return 2

    def ask_setup(self, address: object, question: msg.AskSetup) -> msg.SetupStatus:
        return msg.SetupStatus(writes=self.worker.index == 0, value=question.value)

    def send(self, message: msg.ToKeeper) -> None:
        if isinstance(message, ev.Want | ev.Entered | ev.Goodbye | msg.WhoRemains):
            self.worker.tell(type(message).__name__.lower(), message)
        elif isinstance(message, msg.AskRenewal):
            self._on_message(msg.Renewal())
