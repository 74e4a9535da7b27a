"""Apply the hyperparameters of a rolling update, on all members at once, when the last one has them."""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping, Sequence
from typing import Any

from ftkit.core.experiment import agree_to_retune
from ftkit.core.model import Quorum, Record
from ftkit.runtime.feature import Feature
from ftkit.runtime.state.tuning import Tuning

logger = logging.getLogger(__name__)

_ENTRY = "tuning"


class Retuning(Feature):
    """Carries the setup that is in force through heals and checkpoints, and replaces it between two steps."""

    in_local_training = False  # Each replica follows its own schedule there.

    def __init__(self, tuning: Tuning) -> None:
        self._tuning = tuning
        self._is_agreed = False

    def met(self, quorum: Quorum, records: Mapping[str, Record], reduced: Sequence[int]) -> None:
        """Decide from the members' records, which all of them see alike."""
        self._is_agreed = agree_to_retune([records[one.replica_id].command for one in quorum.members])

    def before_step(self) -> None:
        """Apply the script's setup, unless it is in force."""
        tuning = self._tuning
        if self._is_agreed and tuning.can_apply and tuning.in_force[0] != tuning.digest:
            logger.info("all replicas have the updated hyperparameters, which apply from this step on")
            tuning.is_due = True
        tuning.settle()

    def save_entries(self) -> Mapping[str, object]:
        """Return the setup that is in force."""
        return {_ENTRY: json.dumps([*self._tuning.in_force, self._tuning.is_due])}

    def load_entries(self, entries: Mapping[str, Any]) -> None:
        """Take the setup that the received state follows."""
        if _ENTRY in entries:
            digest, options, self._tuning.is_due = json.loads(entries[_ENTRY])
            self._tuning.in_force = digest, options
