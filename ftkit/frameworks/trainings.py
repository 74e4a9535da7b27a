"""Give each training of one strategy or callback a checkpoint directory of its own."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ftkit.config import is_set


def settings_of_training(settings: Mapping[str, Any], number: int) -> dict[str, Any]:
    """Return the manager's arguments for a call of `fit` or `train`. The first call has the number 1.

    In a shared directory, the second call would load the final checkpoint of the first. The manager chooses
    the same subdirectory by itself if `checkpoint_dir` is set in the environment.
    """
    directory = settings.get("checkpoint_dir")
    if number == 1 or not directory or is_set("checkpoint_dir"):
        return dict(settings)
    return {**settings, "checkpoint_dir": f"{str(directory).rstrip('/')}/training-{number}"}
