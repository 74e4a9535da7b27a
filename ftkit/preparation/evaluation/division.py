"""Deal the batches of an evaluation to the replicas, and give each replica the results of all of them.

The replicas exchange one result for each batch, and no totals. Each then runs through all results in the
loader's order, so its metrics are those of one process. A replica itself evaluates whatever it has not
received, so neither a failure nor a missing answer can change a metric.

The exchanges have this order. After each one, all replicas know the same, and so decide alike:

1. They compare their weights and their lists of batches.
2. They compare the first batch, which each loads with other random numbers.
3. The first replica evaluates that batch. If that has other effects than its result, nothing is divided.
4. Each evaluates its share. The survivors divide the share of a lost replica in the same way.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from typing import Any, TypeVar

import msgspec

from ftkit.core.script_states import State
from ftkit.manager import Manager, adapter_interface, holds_shards, loops_of, state_of, trains_locally
from ftkit.preparation.evaluation.effects import effects_on_state
from ftkit.preparation.evaluation.passes import EvaluationPass, hash_of, hash_of_batch, hash_of_weights
from ftkit.runtime.state.seeds import global_generators, seeded
from ftkit.runtime.state.values import deserialize, serialize
from transport.errors import UnsupportedState

S = TypeVar("S", bound=msgspec.Struct)


class _Message(msgspec.Struct, frozen=True, array_like=True):
    """What one rank says in an exchange."""

    worker: str
    """The name of the rank, or of its group if the group's ranks evaluate each batch together."""
    plane: int
    """Only ranks with the same number read the same batches."""
    claim: str
    """What must be equal within a plane. A rank that cannot divide, or cannot go on, sends an empty one."""
    results: bytes


def worker_of(manager: Manager, *, by_group: bool) -> tuple[str, int]:
    """Return this rank's worker and plane, which `_Message` describes."""
    rank = manager.settings.group_rank
    return (manager.replica_id, rank) if by_group else (f"{manager.replica_id}/{rank}", 0)


def can_exchange(manager: Manager, *, with_shards: bool = False) -> bool:
    """Return whether this rank is between two steps with its peers.

    The ranks of a sharded replica need equal numbers of passes. `with_shards` says that they will get those.
    """
    runtime = adapter_interface(manager)
    is_sharded = not with_shards and holds_shards(manager)
    is_repeated = loops_of(manager).script.state is State.REPEATED_HEAD
    is_outside = runtime.closed or not manager.quorum_id or runtime.is_left_out(on_all_ranks=True)
    return not (is_sharded or is_repeated or is_outside or runtime.in_step or trains_locally(manager))


def gather_structs(manager: Manager, own: S | None, kind: type[S]) -> list[S]:
    """Return the value of each rank that answers. The list is empty unless all of those are of this kind."""
    with adapter_interface(manager).channel() as channel:
        answers = channel.all_gather(msgspec.msgpack.encode(own)) or []
    try:
        return [msgspec.msgpack.decode(answer, type=kind) for answer in answers]
    except msgspec.DecodeError:  # A peer has passed None, or is in another collective.
        return []


class DividedPass(EvaluationPass):
    """One pass over an evaluation loader. All ranks of all replicas must make it at the same place.

    Args:
        manager: the manager of this replica.
        by_group: whether the ranks of a group each read a part of every batch, and evaluate it together.

    `EvaluationPass` describes the other arguments.
    """

    def __init__(
        self,
        manager: Manager,
        loader: Any,
        effects: Callable[[], object],
        *,
        limit: int | None = None,
        by_group: bool = False,
    ) -> None:
        worker, self._plane = worker_of(manager, by_group=by_group)
        super().__init__(worker, loader, effects, limit)
        self._manager = manager
        self._runtime = adapter_interface(manager)
        self._workers: list[str] = []
        self._share: list[int] = []

    def begin(self, *claims: object) -> bool:
        """Return whether the replicas have equal weights, data and `claims`. If not, use the loader as is."""
        if not self._agree(claims) or len(self._workers) == 1:
            return False
        self._share = self._deal([*range(len(self))])
        with seeded(self._worker, global_generators()):
            self._loading = self._load([0, *self._share])
            self._first = next(self._loading)
        if not self._exchange(hash_of_batch(self._first)):
            self._loading = iter(())
            return False
        self._draw_seed()
        return True

    def _agree(self, claims: object) -> bool:
        if not can_exchange(self._manager):
            return False
        has_peers = self._manager.num_participants() * self._runtime.copies > 1
        return self._exchange(self._claim(claims) if has_peers else "")

    def _claim(self, claims: object) -> str:
        if len(self) < 2:
            return ""
        weights = hash_of_weights(state_of(self._manager).models())
        return hash_of(self._manager.current_step(), weights, self._indices, claims)

    def _describe(self) -> object:
        """Include the state, which would differ between the replicas if a batch changed it."""
        return super()._describe(), effects_on_state(state_of(self._manager))

    def _probes(self) -> bool:
        """Return whether this rank evaluates the first batch before its peers do."""
        return self._workers[0] == self._worker

    def batches(self) -> Generator[tuple[int, Any], None, None]:
        """Yield this rank's batches with their positions. The caller enters their results in `results`."""
        probe = [0] if self._probes() else []
        sent = probe if self._workers[0] == self._worker else []
        is_pure = yield from self._evaluate(probe, iter([self._first]))
        if not (self._send(sent, is_pure and self._results_fit()) and 0 in self.results):
            self._loading = iter(())
            # If the batch runs a collective, either all replicas must take part in it, or none.
            yield from self._evaluate([] if probe else [0], iter([self._first]))
            return
        share, loading = self._share, self._loading
        while self._missing():
            is_pure = yield from self._evaluate(share, loading)
            share = self._deal(self._missing()) if self._send(share, is_pure) else self._alone(share)
            loading = self._load(share)

    def _missing(self) -> list[int]:
        return [position for position in range(len(self)) if position not in self.results]

    def _deal(self, positions: list[int]) -> list[int]:
        return self._share_of(self._worker, positions)

    def _share_of(self, worker: str, positions: list[int]) -> list[int]:
        """Return a worker's positions, without the first batch, which is evaluated beforehand."""
        return [at for at in positions[self._workers.index(worker) :: len(self._workers)] if at]

    def _alone(self, _unsent: list[int]) -> list[int]:
        self._workers = []
        return self._missing()

    def _evaluate(
        self, positions: list[int], loading: Iterator[Any]
    ) -> Generator[tuple[int, Any], None, bool]:
        """Yield some batches. Return whether evaluating them has had no other effect than their results."""
        if not positions:
            return True
        with self._runtime.channel() as channel, channel.withholding() as asked:
            before = self._describe()
            yield from zip(positions, loading, strict=False)
            return before == self._describe() and not asked

    def _send(self, positions: list[int], is_pure: bool) -> bool:
        """Exchange the new results. Return False if the replicas cannot go on together."""
        results = b""
        if is_pure and self._workers:
            with suppress(UnsupportedState):
                results = serialize({position: self.results[position] for position in positions})
        return bool(self._workers) and self._exchange("results" if results else "", results)

    def _exchange(self, claim: str, results: bytes = b"", *, plane: int | None = None) -> bool:
        """Return whether all ranks that answer make the same claim. If so, take their results."""
        if self._runtime.is_left_out(on_all_ranks=True):  # It rejoins at its next step, and not here.
            return False
        plane = self._plane if plane is None else plane
        messages = gather_structs(self._manager, _Message(self._worker, plane, claim, results), _Message)
        claims = {message.plane: message.claim for message in messages}
        if not messages or not all(one.claim and one.claim == claims[one.plane] for one in messages):
            return False
        self._workers = [message.worker for message in messages if message.plane == plane]
        for message in messages:
            if message.results and message.plane == plane and message.worker != self._worker:
                self.results |= deserialize(message.results)
        return True
