"""Run replicas as threads of one process that average over real gloo groups.

The test decides the membership. The collectives, their futures and their salvage are ftkit's real code.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import TypeVar

import torch

from ftkit.config import Settings
from ftkit.core.role import Role
from ftkit.core.script import Script
from ftkit.errors import GroupError
from ftkit.groups.gloo import ProcessGroupGloo
from ftkit.groups.quantized import Codec, QuantizedWork
from ftkit.groups.store import RendezvousStore
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.step.collectives import Collective, Collectives
from ftkit.runtime.step.passes import Passes

T = TypeVar("T")

TIMEOUT_S = 30.0
DEADLINE_S = 80.0


class GlooManager:
    """A manager that only averages; it has no etcd and no votes."""

    def __init__(self, store: RendezvousStore, rank: int, size: int) -> None:
        self.rank = rank
        self._store = store
        self._size = size
        self._pg = ProcessGroupGloo(timeout_s=TIMEOUT_S)
        self.errors: list[Exception] = []
        self.sent: list[int] = []
        self.divided_by: list[int] = []
        self.collectives = Collectives(self._launch, self.errors.append)
        self.settings = Settings.resolve({})
        self.models: list[torch.nn.Module] = []
        self.starts = 0
        self.passes = Passes()
        self.state = StateRegistry()
        self.in_step = False
        self.has_peers = True
        self._engine = SimpleNamespace(
            wrappers=self, loaders=self, state=self.state, step=SimpleNamespace(passes=self.passes)
        )
        self.measure = self.passes.norms.add
        self.spend = self.passes.timer.spend
        self.around_load = self.state.around_load.append
        self._loops = SimpleNamespace(
            script=Script(),
            iterations=SimpleNamespace(enlist=lambda end, holders=(): end(True)),
            next_batch=lambda source: source.draw(None),
            warn=logging.getLogger(__name__).warning,
        )
        self.form("first", rank, size)

    def form(self, prefix: str, rank: int, size: int) -> None:
        self._size = size
        self._pg.configure(self._store.address, prefix, rank, size, timeout_s=DEADLINE_S)

    def close(self) -> None:
        self._pg.close()

    def abort(self) -> None:
        self.collectives.pause()
        self._pg.abort()

    def current_step(self) -> int:
        return self.passes.step

    def data_has_ended(self) -> bool:
        return False

    def in_state_callback(self) -> bool:
        """No replica heals here."""
        return False

    def declare_model(self, module: torch.nn.Module, name: str = "", **properties: object) -> None:
        self.models.append(module)

    def start_step(self) -> int:
        self.starts += 1
        self.in_step = True
        return self.starts

    def begin(self) -> None:
        """Begin a new step."""
        self.sent, self.divided_by = [], []
        self.passes.begin()
        self.collectives.begin()

    def _launch(self, call: Collective) -> torch.distributed.Work | None:
        self.sent.append(call.tensor.numel())
        self.divided_by.append(call.divided_by)
        if call.average:
            call.tensor.mul_(call.divided_by / self._size)
        if self._size == 1:
            return None
        if call.codec is not None:
            return QuantizedWork(self._pg, call.tensor, call.codec)
        return self._pg.allreduce(call.tensor)

    def shardings_differ(self) -> bool:
        """All replicas hold whole models here."""
        return False

    counts = True

    @property
    def role(self) -> Role:
        return Role.MEMBER

    def compares_states(self) -> bool:
        return False

    def add_feature(self, feature: object) -> None:
        """No feature is called here, because there are no votes."""

    remove_feature = add_feature

    def on_vote(self, fn: Callable[[], None]) -> None:
        """There are no votes here."""

    def on_abort(self, fn: Callable[[], None]) -> None:
        """No vote fails here."""

    def on_heal(self, fn: Callable[[], None]) -> None:
        """No replica heals here."""

    def fraction(self) -> float:
        return 1 / self._size

    def on_give_up(self, fn: Callable[[], None]) -> None:
        """No step is given up here."""

    def report_error(self, e: Exception, *, at_once: bool = True) -> None:
        self.errors.append(e)

    def errored(self) -> Exception | None:
        return next(iter(self.errors), GroupError("lost")) if self.collectives.failed else None

    def num_contributors(self) -> int:
        return self._size

    def need_step(self) -> None:
        """Do nothing, because the tests begin their steps."""

    def takers(self) -> tuple[str, ...]:
        return self.step_members()

    def step_members(self) -> tuple[str, ...]:
        return tuple(map(str, range(self._size)))

    def allreduce(self, tensor: torch.Tensor, codec: None = None, *, average: bool = True) -> Collective:
        self.passes.note_allreduce()
        return self.collectives.reduce(Collective(self.collectives, tensor, average=average))

    def reduce_bucket(
        self,
        buffer: torch.Tensor,
        restore: Callable[[], None] | None,
        last: bool,
        *,
        divided_by: int = 1,
        codec: Codec | None = None,
        parts: object = None,
    ) -> Collective:
        call = Collective(
            self.collectives,
            buffer,
            average=True,
            restore=restore,
            held=True,
            last=last,
            divided_by=divided_by,
            codec=codec,
        )
        return self.collectives.reduce(call)

    def break_off_backward(self) -> None:
        self.collectives.break_off()


@contextmanager
def replicas(size: int) -> Iterator[Callable[[Callable[[GlooManager], T]], list[T]]]:
    """Yield a function that runs its argument on all replicas in parallel, and returns the results."""
    with RendezvousStore() as store:
        managers: list[GlooManager | None] = [None] * size

        def on_all(fn: Callable[[GlooManager], T]) -> list[T]:
            results: list[T | None] = [None] * size
            failures: list[BaseException] = []

            def run(rank: int) -> None:
                try:
                    manager = managers[rank] or GlooManager(store, rank, size)
                    managers[rank] = manager
                    results[rank] = fn(manager)
                except BaseException as e:
                    failures.append(e)
                    for other in managers:
                        if other is not None:
                            other.collectives.fail()

            threads = [threading.Thread(target=run, args=(r,), daemon=True) for r in range(size)]
            for t in threads:
                t.start()
            deadline = time.monotonic() + DEADLINE_S
            for t in threads:
                t.join(max(0.0, deadline - time.monotonic()))
            if failures:
                raise failures[0]
            assert not any(t.is_alive() for t in threads), "a replica hangs"
            return results  # type: ignore[return-value]

        try:
            yield on_all
        finally:
            for m in managers:
                if m is not None:
                    m.close()
