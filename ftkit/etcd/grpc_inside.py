"""Use the one private interface of gRPC that ftkit needs."""

from __future__ import annotations

import contextlib

from ftkit.etcd.channel import grpc


def stop_polling() -> None:
    """Keep gRPC's waits from waking ten times a second to run signal handlers, in a process that has none.

    The constant is private. If gRPC renames it, the waits poll as before.
    """
    with contextlib.suppress(AttributeError):
        grpc._common.MAXIMUM_WAIT_TIMEOUT = 60.0
