"""Keep all-reduces of different sizes away from the backend, once a replica has joined the running job.

A joiner's local variables, such as the index of `enumerate`, differ from its peers', so its script may take
another branch. `core/sequence.py` decides when the members compare their all-reduces.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from functools import lru_cache
from zlib import crc32

from ftkit.core.model import Quorum, Record
from ftkit.core.sequence import Predictor
from ftkit.errors import USE_THE_STEP, GroupError
from ftkit.runtime.feature import Feature, Poll
from ftkit.runtime.quorum.quorums import Quorums
from ftkit.runtime.step.collectives import Collective

logger = logging.getLogger(__name__)


class Clash(GroupError):
    """The members were about to start different all-reduces."""


@lru_cache(maxsize=4096)
def _signature(*properties: object) -> int:
    """Return a hash that is equal in all processes."""
    return crc32(repr(properties).encode())


class SizeCheck(Feature):
    """Holds back the all-reduces that the members have not agreed on."""

    in_local_training = False

    def __init__(self, quorums: Quorums) -> None:
        self._quorums = quorums
        self._predictor = Predictor()

    def greeting(self) -> Sequence[int]:
        """Return a hash of this rank's predictions."""
        return self._predictor.greeting()

    def met(self, quorum: Quorum, records: Mapping[str, Record], reduced: Sequence[int]) -> None:
        """Keep the predictions if all members have them."""
        self._predictor.met(reduced)

    def heal_ballot(self) -> Poll:
        """Return the predictions that a joiner lacks."""
        return Poll(self._predictor.heal_ballot, self._adopt)

    def _adopt(self, reduced: Sequence[int]) -> None:
        """Adopt the predictions of the members."""
        if reduced:
            self._predictor.adopt(reduced)

    def on_commit(self) -> None:
        """Record the place from which a new quorum would continue."""
        self._predictor.commit()

    def admits(self, call: Collective) -> bool:
        """Return whether `call` and all earlier all-reduces may start. Raise GroupError if they never may.

        A bucket waits for the last bucket of its pass, so that a backward pass does not block (H1).
        """
        # The parts have different sizes if the groups shard differently.
        size = tuple(number for number, _ in call.parts) if call.parts else call.tensor.numel()
        signature = _signature(size, call.tensor.dtype, call.codec, call.held, call.last)
        self._predictor.add(call.index, signature)
        if not self._quorums.rank.has_joiner or self._quorums.connections.votes.size == 1:
            self._predictor.confirm()  # It only learns, for a later join.
        elif self._predictor.unconfirmed and (call.last or not call.held):
            self._compare(call)
        return not self._predictor.unconfirmed

    def _compare(self, call: Collective) -> None:
        rank = self._quorums.rank
        votes = self._quorums.connections.votes
        own = self._predictor.unconfirmed
        size = call.tensor.numel()
        votes.reduced = call.owner.num_started
        try:
            highest, lowest, largest, smallest = votes.highest([own, -own, size, -size])
            if highest != -lowest:
                raise Clash(
                    f"the replicas average different tensors in step {rank.version.step + 1}, as if they "
                    f"stepped different optimizers (the last has {-smallest} to {largest} elements)"
                )
        except GroupError as error:
            if isinstance(error, Clash):
                logger.warning("%s, so the step is repeated. %s", error, USE_THE_STEP)
            # After a surprise, the peers may have started the predicted all-reduce instead of answering.
            if isinstance(error, Clash) or self._predictor.is_surprise:
                rank.dispute.clashed(own, rank.version.step)
            raise
        if self._predictor.is_surprise:  # All members have taken an unusual branch together.
            rank.dispute.forget_clashes()
        self._predictor.confirm()
