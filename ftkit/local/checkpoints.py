"""Save and restore the script's own state in checkpoints of LocalSGD and DiLoCo.

An example of the script's own state is the inner optimizer. Such state differs between the replicas. A
checkpoint stores the state of only one replica, and all replicas resume with that state. Similarly, a replica
that joins a running job receives this state from one peer.

Checkpoints are read and written by the background thread that synchronizes the replicas (the round thread).
However, the script's callbacks must run on the training thread (invariant L6). This module passes the state
between the two threads.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from ftkit.errors import CheckpointError
from ftkit.local.handover import Handover
from ftkit.local.script_state import LoopPoint, ScriptState
from ftkit.runtime.checkpoints.edits import report_overrides
from ftkit.runtime.drivers.peers import Peers
from ftkit.runtime.state.registry import can_be_sent
from ftkit.runtime.state.tree import deep_copy, map_tensors
from transport.state.subclasses import clone

logger = logging.getLogger(__name__)

StepCounter = tuple[Callable[[int], None], Callable[[], int]]
"""The functions that set and return the number of inner steps."""

WAIT_S = 10.0
"""How many seconds a checkpoint waits for the training thread to finish its current optimizer step.

A longer `timeout` replaces this limit if the script has registered a state, which a checkpoint must hold.
"""


class InnerState:
    """Gives checkpoints access to the state that differs between replicas, such as the inner optimizer.

    This class implements `ftkit.runtime.checkpoints.contents.LocalTraining`.
    """

    def __init__(
        self,
        peers: Peers,
        script: ScriptState,
        handover: Handover[Any],
        unlock: Callable[[], None],
        counter: StepCounter,
        schedulers: Sequence[Any],
    ) -> None:
        self._peers = peers
        self._script = script
        self.lacks = False
        """Whether this rank has received the global parameters from a peer, but not the script's state."""
        self._handover = handover
        self.unlock = unlock
        self._set_step, self._get_step = counter
        self._schedulers = schedulers
        """The schedulers whose state a data-parallel script needs if it continues from a checkpoint."""
        self._answer: SimpleQueue[dict[str, object]] | None = None
        """The queue through which the training thread sends a copy of the state to the background thread.

        The value is None if no copy has been requested.
        """
        self._copied: tuple[object, dict[str, object]] | None = None
        """A pair of the model's version and a copy of the script's state, or None.

        `copy_if_due` takes the copy right after the replicas have synchronized. `copy_inner` uses the copy
        only if the model still has that version.
        """
        self._loaded: Any = None
        if peers.checkpoints is not None:
            peers.checkpoints.contents.local = self

    def copy_if_due(self) -> None:
        """Copy the script's state now, if a checkpoint is about to be written.

        This method is called right after the replicas have synchronized, before training continues. Only the
        first replica takes a copy, because a checkpoint stores the script's state of one replica.
        """
        peers = self._peers
        self._copied = None
        if (
            peers.checkpoints is not None
            and peers.checkpoints.schedule.due
            and peers.members()[0] == peers.name
        ):
            with suppress(CheckpointError):  # The checkpoint itself tries again, and reports a failure.
                self._copied = (peers.version, self.copy_inner())

    def copy_inner(self) -> dict[str, object]:
        """Return a copy of the script's state, taken between two inner steps.

        Raises:
            CheckpointError: the script has registered a state, which is not available now.
        """
        if self.lacks:
            raise CheckpointError("this replica has not received the script's state yet")
        copied = self._copied
        self._copied = None
        if copied is not None and copied[0] == self._peers.version:
            return copied[1]
        if self._peers.has_ended:  # The round thread has stopped, so this is the training thread.
            return self._copy()
        answer = self._answer = SimpleQueue()
        self._handover.tell(self._handover.asked, self.serve)
        has_state = self._peers.inner is not None
        limit_s = max(WAIT_S, self._peers.timeout_s * has_state)
        try:
            found = answer.get(timeout=limit_s)
        except Empty:
            found = {}
        if not self._peers.in_group([not found])[0]:
            return found
        why = f"the current inner step has not finished within {limit_s:g} s"
        if has_state:
            raise CheckpointError(f"could not copy the script's state, because {why} (timeout)")
        logger.warning("the checkpoint omits `local_step`, because %s", why)
        return {}

    def serve(self) -> None:
        """Copy the script's state for the background thread, if that thread has asked for a copy.

        This method runs on the training thread.
        """
        answer = self._answer
        self._answer = None
        if answer is not None:
            answer.put(self._copy())

    def _copy(self) -> dict[str, object]:
        found: dict[str, object] = {"local_step": self._get_step() + self._script.is_dry}
        found |= self._script.place() | {"first_rates": self._script.first_rates}
        if can_be_sent(states := [scheduler.state_dict() for scheduler in self._schedulers]):
            found["schedulers"] = deep_copy(states)
        if self._peers.inner is not None:
            found["state"] = map_tensors(self._script.save(), lambda tensor: clone(tensor, "cpu"))
        return found

    def load_inner(self, state: object) -> None:
        """Remember the script's state that was read from a checkpoint.

        The state is not loaded yet. `hand_over_loaded` loads it after this replica has joined the other
        replicas.
        """
        self._loaded = state

    def note_heal(self) -> None:
        """Record that a peer's global parameters have replaced this rank's, so its script's state is old."""
        self.lacks = self._peers.inner is not None
        self._loaded = None

    def hand_over_loaded(self) -> None:
        """Ask the training thread to load the state that `load_inner` has remembered, if there is any."""
        loaded = self._loaded
        self._loaded = None

        def load() -> None:
            point = loaded.get("point") if self._has_counters() and "state" in loaded else None
            if loaded:  # The dry run counts the saved step again.
                self._set_step(loaded["local_step"] - (point == LoopPoint.AFTER_UPDATE))
            state = self._fitted(loaded.get("state"), loaded.get("first_rates", []))
            found = {"state": state, "point": point or LoopPoint.OUTSIDE.value}
            self._script.receive({**loaded, **found, "origin": "the checkpoint"})

        if loaded is not None:
            self._handover.tell(self._handover.asked, load)

    def _has_counters(self) -> bool:
        """Return whether the state may hold a value that the script advances, and thus needs a dry run."""
        objects = self._peers.objects.values()
        holders = nn.Module, Optimizer, DataLoader
        others = [one for one in objects if not isinstance(one, holders) and one not in self._schedulers]
        return bool(others) if objects else self._peers.inner is not None

    def _fitted(self, saved: object, first_rates: list[str]) -> object:
        """Return the state to load, given the one in a checkpoint. The script may have been edited since."""
        if self._peers.inner is None:
            return {}
        live = self._peers.inner[1]()
        if saved is None:
            logger.warning("the checkpoint was saved without the script's `state`, which starts anew")
            return live
        report_overrides(saved, live, has_same_rates=first_rates == self._script.first_rates)
        self._script.first_rates = first_rates  # The next resume of an edited script must warn too.
        if self._peers.objects and isinstance(live, dict) and isinstance(saved, dict):
            if edited := sorted(saved.keys() ^ live.keys()):
                logger.warning("only the script or the checkpoint has these in `state`: %s", edited)
            return {name: saved.get(name, own) for name, own in live.items()}
        return saved
