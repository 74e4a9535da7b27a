"""Make a member leave that keeps disagreeing with the others. `core/dispute.py` chooses that member."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence

from ftkit.core.model import Quorum, Record
from ftkit.core.rank import Rank
from ftkit.runtime.feature import Feature

logger = logging.getLogger(__name__)


class Arbiter(Feature):
    """Exchanges the members' opinions when they meet."""

    in_local_training = False  # The script has no part in a round.

    def __init__(self, rank: Rank) -> None:
        self._rank = rank

    def greeting(self) -> Sequence[int]:
        """Return this rank's opinion."""
        return self._rank.plead()

    def met(self, quorum: Quorum, records: Mapping[str, Record], reduced: Sequence[int]) -> None:
        """End the quorum if a member must leave."""
        if why := self._rank.settle_dispute(reduced):
            logger.warning("%s", why)
