"""Make the `state_dict` of torchdata's `StatefulDataLoader` hold the job's position.

The loader's own position belongs to one rank, and includes batches that were only read ahead.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

from ftkit.data.positions import PENDING_STATE, parts_of
from ftkit.data.sources.sharding import has_indices
from ftkit.errors import ConfigError
from ftkit.runtime.state.objects import Stateful

_KEY = "ftkit position"
_FOREIGN = (
    "this state of a StatefulDataLoader holds the position of one rank, from which ftkit cannot derive the "
    "job's position. Resume without it once; the states that the prepared loader saves can be loaded"
)


def redirect_state(loader: Any, batches: Stateful, is_healing: Callable[[], bool]) -> None:
    """Let each `StatefulDataLoader` in `loader` save and load the position of `batches`.

    `is_healing` returns whether ftkit is loading the whole state, which contains that position already.
    """

    def save() -> dict[str, str]:
        # torch's distributed checkpoints need the same keys in every state.
        return {_KEY: json.dumps(batches.state_dict())}

    def load(state: dict[str, str]) -> None:
        if state and not is_healing():
            if _KEY not in state:
                raise ConfigError(_FOREIGN)
            batches.load_state_dict(json.loads(state[_KEY]))

    for part in parts_of(loader):
        if hasattr(part, PENDING_STATE):
            vars(part).update(state_dict=save, load_state_dict=load)
            pending = getattr(part, PENDING_STATE)
            if pending and (_KEY in pending or has_indices(part)):  # A stream may begin at its own position.
                setattr(part, PENDING_STATE, None)
                load(pending)
