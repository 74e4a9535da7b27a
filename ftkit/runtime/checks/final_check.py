"""Compare the replicas' states when training has ended, because no periodic comparison will follow.

The check repairs nothing. The script may have changed the model on purpose after its last step, for example
by loading the best weights on one replica. Such a replica is not compared, and writes no final checkpoint.
A replica that differs although its script has changed nothing ends with an error.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable
from functools import partial

import msgspec

from ftkit.core.drift import HeldState, choose, digest_of
from ftkit.errors import GroupError
from ftkit.runtime.feature import Feature
from ftkit.runtime.features.trained_weights import TrainedWeights
from ftkit.runtime.quorum.connections import first_line
from ftkit.runtime.quorum.quorums import Quorums
from ftkit.runtime.state.registry import StateRegistry

logger = logging.getLogger(__name__)

PATIENCE_S = 5.0
"""How long a replica that has finished training waits for its peers to finish too, in seconds."""
_DIVERGED = (
    "training has ended, but %s diverged from %s at version %s; tensors that differ: %s. Unless the script "
    "has changed the model after its last step, use the result of %s"
)
_EDITED = "the final state of %s was not compared, because the script has changed it after the last step"


class FinalCheck(Feature):
    """Reports the replicas whose final state differs from the majority's."""

    in_local_training = False  # It has a comparison of its own.

    def __init__(
        self, quorums: Quorums, state: StateRegistry, weights: TrainedWeights, refuse: Callable[[str], None]
    ) -> None:
        self._quorums = quorums
        self._state = state
        self._weights = weights
        self._refuse = refuse

    def before_exit(self, *, ended: bool) -> None:
        """Compare the states if training is complete."""
        quorums = self._quorums
        if not ended or quorums.quorum is None or len(quorums.members()) < 2:
            return
        try:
            self._compare()
        except GroupError as error:
            text = "the final states were not compared, because the replicas did not finish together: %s"
            logger.info(text, first_line(error))

    def _compare(self) -> None:
        quorums = self._quorums
        connections = self._quorums.connections
        highest = partial(connections.votes.highest, timeout_s=PATIENCE_S)
        step = quorums.rank.version.step
        if highest([step, -step]) != [step, -step]:
            raise GroupError("they are at different steps")
        held = self._gather()
        if len({one.digest for one in held}) > 1 and connections.shard_table is None:
            self._state.examine(connections.votes.highest, is_up_to_date=True)
            held = self._gather(finite=self._state.is_finite())  # They may have exempted more parameters.
        states = dict(zip(quorums.members(), held, strict=True))
        editors = self._editors()
        right = choose([state for member, state in states.items() if member not in editors])
        kept = [member for member, state in states.items() if state.digest == right]
        self._state.divergence.members = others = [member for member in states if member not in kept]
        if edited := [member for member in others if member in editors]:
            logger.info(_EDITED, ", ".join(edited))
        if drifted := [member for member in others if member not in editors]:
            tensors = self._state.divergence.report() or "unknown"
            version = quorums.rank.version
            text = _DIVERGED % (", ".join(drifted), ", ".join(kept), version, tensors, kept[0])
            logger.error("%s", text)
            if quorums.settings.replica_id in drifted and not self._weights.num_changed():
                self._refuse(f"{text}. If the replicas are meant to differ, set digest_every=0")
            quorums.record("drifted", members=drifted, kept=kept)

    def _editors(self) -> set[str]:
        """Return the members whose scripts have changed more weights since the last step than another has.

        All members may have changed some, because a script may clamp a weight after each step.
        """
        quorums = self._quorums
        own = msgspec.json.encode((quorums.settings.replica_id, self._weights.num_changed()))
        changed: Counter[str] = Counter()
        for part in quorums.connections.votes.all_gather(own):
            member, count = msgspec.json.decode(part, type=tuple[str, int])
            changed[member] += count
        fewest = min(changed.values())
        return {member for member, count in changed.items() if count > fewest}

    def _gather(self, *, finite: bool = True) -> list[HeldState]:
        """Return the hash of each member's parameters and optimizer state, in rank order."""
        quorums = self._quorums
        own = (
            quorums.settings.replica_id,
            quorums.rank.drift.held(quorums.comparer.digest_tensors(), finite=finite),
        )
        parts = quorums.connections.votes.all_gather(msgspec.json.encode(own))
        found: dict[str, HeldState] = {}
        for name, held in (msgspec.json.decode(part, type=tuple[str, HeldState]) for part in parts):
            if found.setdefault(name, held) != held:  # The ranks of that group hold copies that differ.
                found[name] = held._replace(digest=digest_of([found[name].digest, held.digest]))
        return [found[member] for member in quorums.members()]
