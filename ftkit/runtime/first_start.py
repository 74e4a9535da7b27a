"""Remember a replica's first start under its launcher, so that an automatic restart is judged by it.

A restart may find an edited script, or have another timestamp among its arguments. It passes wherever the
first start would. A refused command stays refused, although torchrun restarts it.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from ftkit.config import Settings, child_environment, launch_pipe
from ftkit.config.run import torchrun_folder
from ftkit.core.experiment import Experiment, short_hash


def with_first_start(own: Experiment, settings: Settings) -> Experiment:
    """Add the first start to the identity of a restart. The launcher's temporary folder holds it.

    A restart trains on with the job's hyperparameters, so it also keeps those of the first start.
    """
    pipe = launch_pipe()[0]
    folder = str(Path(pipe).parent) if pipe else torchrun_folder(child_environment())
    if not folder or settings.accept_changes:
        return own
    place = settings.job, settings.replica_id, settings.checkpoint_dir, own.training, own.trial
    file = Path(folder, f"first-start-{short_hash(place)}.json")
    with suppress(OSError, msgspec.DecodeError):
        first = msgspec.json.decode(file.read_bytes(), type=Experiment)
        return replace(own, first=first, options=first.options)
    with suppress(OSError):  # A restart is then compared like a new command.
        file.write_bytes(msgspec.json.encode(replace(own, former=None)))
    return own
