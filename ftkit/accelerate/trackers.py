"""Open an `Accelerator`'s experiment trackers on whichever replica is the main process."""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from ftkit.accelerate.processes import Processes
from ftkit.manager import adapter_interface, refusals_of

logger = logging.getLogger(__name__)

_UNKNOWN = "the script logs nothing, because no process has called init_trackers before the loop"
_CANNOT_SEND = (
    "init_kwargs holds more than plain values and paths, so a replica that takes over from the main process "
    "could not open the trackers. Call init_trackers on all processes"
)


class Trackers:
    """The trackers of one process.

    Many scripts call `init_trackers` only on the main process. That process therefore sends the project's
    name and `init_kwargs` to its peers, which open the trackers when they take over. It does not send
    `config`, which it has stored already and which may hold secrets.

    Args:
        accelerator: the `Accelerator`.
        processes: its processes.
        create: Accelerate's own `init_trackers`, which appends to `opened`.
    """

    def __init__(self, accelerator: Any, processes: Processes, create: Callable[..., None]) -> None:
        self._accelerator = accelerator
        self._processes = processes
        self._create = create
        self._runtime = adapter_interface(accelerator.manager)
        self.opened: list[Any] = []
        self._wanted: dict[str, Any] = {}
        """The arguments of `init_trackers`, from this process or from a peer."""
        self._is_open = self._has_warned = False
        self._runtime.on_quorum(self._share)
        self._runtime.on_quorum(self._hand_over)

    def want(self, **arguments: Any) -> None:
        """Remember the arguments of `init_trackers`, and open the trackers if this is the main process."""
        self._wanted = arguments
        self._is_open = False
        self.current()

    def current(self) -> list[Any]:
        """Return the trackers on the main process, and an empty list on the others."""
        if self._runtime.closed:
            return self.opened
        if not (self._accelerator.log_with and self._accelerator.is_main_process):
            return []
        if self._wanted and not self._is_open:
            self._is_open = True
            with self._processes.alone():  # Before the join, the main process need not have the index 0.
                self._create(**self._wanted)
        elif not (self._wanted or self.opened or self._has_warned) and self._runtime.joined:
            self._has_warned = True
            logger.warning(_UNKNOWN)
        return self.opened

    def _share(self) -> None:
        own = "{}"
        with suppress(TypeError):
            own = json.dumps({**self._wanted, "config": None}, default=os.fspath) if self._wanted else ""
        with self._runtime.channel() as channel:
            found = {*(channel.all_gather(own.encode()) or ())}
        if found == {b"{}", b""} and not self._runtime.current_step():
            refusals_of(self._accelerator.manager).add(_CANNOT_SEND)
        self._wanted = self._wanted or json.loads(
            max(found, key=lambda one: (len(one), one), default=b"") or "{}"
        )

    def _hand_over(self) -> None:
        """Close the trackers of a former main process if its successor continues the same wandb run."""
        has_id = "id" in (self._wanted.get("init_kwargs") or {}).get("wandb", ())
        if has_id and not self._accelerator.is_main_process:
            self._is_open = False
            with self._processes.alone():
                for tracker in self.opened:
                    if tracker not in self._accelerator.log_with:  # The script's own cannot be created again.
                        tracker.finish()
            self.opened.clear()
