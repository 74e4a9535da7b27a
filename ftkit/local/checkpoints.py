"""Move the script's own state between the training thread and a checkpoint, under LocalSGD or DiLoCo.

The round thread reads and writes checkpoints, but the script's callbacks must run on the training thread
(L6). That state, such as the inner optimizer's, differs between the replicas. A checkpoint stores the state
of one replica, and all replicas resume with it, as a joining replica does.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Any

import torch

from ftkit.local.handover import Handover
from ftkit.runtime.peers import Peers, hand_over
from ftkit.runtime.state import map_tensors

logger = logging.getLogger(__name__)

WAIT_S = 10.0
"""How long a checkpoint waits for the training thread to end its inner step."""


class InnerState:
    """The script's own state, for `ftkit.runtime.checkpoints.contents.LocalTraining`."""

    def __init__(self, peers: Peers, handover: Handover[Any], unlock: Callable[[], None]) -> None:
        self._peers = peers
        self._handover = handover
        self.unlock = unlock
        self.counter: tuple[Callable[[int], None], Callable[[], int]] = (lambda _: None, lambda: 0)
        """The functions that set and return the number of inner steps."""
        self._answer: SimpleQueue[dict[str, object]] | None = None
        """Where the round thread waits for a copy of the state."""
        self._copied: tuple[object, dict[str, object]] | None = None
        """A copy that was taken at the end of a round, with the version of that round."""
        self._loaded: Any = None
        if peers.checkpoints is not None:
            peers.checkpoints.contents.local = self

    def copy_if_due(self) -> None:
        """Copy the state before training continues after a round, if a checkpoint of that round is due."""
        peers, self._copied = self._peers, None
        if (
            peers.checkpoints is not None
            and peers.checkpoints.schedule.due
            and peers.members()[0] == peers.name
        ):
            self._copied = (peers.version, self.copy_inner())

    def copy_inner(self) -> dict[str, object]:
        """Return a copy of the script's state, taken between two inner steps."""
        copied, self._copied = self._copied, None
        if copied is not None and copied[0] == self._peers.version:
            return copied[1]
        if self._peers.has_ended:  # The round thread has stopped, so this is the training thread.
            return self._copy()
        answer = self._answer = SimpleQueue()
        self._handover.tell(self._handover.asked, self.serve)
        try:
            found = answer.get(timeout=WAIT_S)
        except Empty:
            logger.warning(
                "the checkpoint omits the script's own state, because an inner step takes too long"
            )
            found = {}
        return {} if self._peers.in_group([not found])[0] else found

    def serve(self) -> None:
        """Copy the state if the round thread waits for it. This runs on the training thread."""
        answer, self._answer = self._answer, None
        if answer is not None:
            answer.put(self._copy())

    def _copy(self) -> dict[str, object]:
        found: dict[str, object] = {"local_step": self.counter[1]()}
        if self._peers.inner is not None:
            found["state"] = map_tensors(self._peers.inner[1](), _copy_tensor)
        return found

    def load_inner(self, state: object) -> None:
        """Keep the state from a checkpoint until this replica has joined a quorum."""
        self._loaded = state

    def hand_over_loaded(self) -> None:
        """Let the training thread load the state from a checkpoint, if there is one."""
        loaded, self._loaded = self._loaded, None

        def load() -> None:
            self.counter[0](loaded["local_step"])
            if self._peers.inner is not None:
                hand_over(self._peers.inner[0], loaded)

        if loaded:
            self._handover.tell(self._handover.asked, load)


def _copy_tensor(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().to("cpu", copy=True) if type(tensor) is torch.Tensor else tensor.detach().clone()
