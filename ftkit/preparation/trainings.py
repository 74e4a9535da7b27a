"""Choose a separate checkpoint directory for each call of `fit` or `train` in a script.

A script may train several times with the same ftkit strategy or callback. If the calls shared a directory,
the second call would load the final checkpoint of the first call.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ftkit.config import is_set


def settings_of_training(settings: Mapping[str, Any], number: int) -> dict[str, Any]:
    """Return the keyword arguments for the `Manager` of one call of `fit` or `train`.

    `number` counts the calls, starting at 1. The first call uses `checkpoint_dir` itself. Later calls use its
    subdirectory `training-<number>`, so that they do not load the checkpoint of an earlier call.
    `resume_from` applies only to the first call.

    If `checkpoint_dir` is set by an environment variable, the arguments are returned unchanged. In that case
    the `Manager` chooses the same subdirectory by itself.
    """
    if number > 1:
        settings = {name: value for name, value in settings.items() if name != "resume_from"}
    directory = settings.get("checkpoint_dir")
    if number == 1 or not directory or is_set("checkpoint_dir"):
        return dict(settings)
    return {**settings, "checkpoint_dir": f"{str(directory).rstrip('/')}/training-{number}"}
