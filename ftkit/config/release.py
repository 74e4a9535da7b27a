"""Name the installed release of ftkit, which all processes of a replica group must share."""

from __future__ import annotations

from functools import cache

UNTOLD = "0.6.0 or older"
"""The releases that do not tell their version to the other nodes of their group."""


@cache
def release() -> str:
    """Return the version of the installed ftkit, or "unknown" for a copy that is not installed."""
    import importlib.metadata  # This import is slow, so it is deferred.

    return next((found.version for found in importlib.metadata.distributions(name="ftkit")), "unknown")


def describe_mix(one: str, its_release: str, other: str, other_release: str) -> str:
    """Return the error for two parts of a group that have different releases. "" means an untold release."""
    return (
        f"{one} has ftkit {its_release or UNTOLD}, but {other} has ftkit {other_release or UNTOLD}; "
        "install the same release on all nodes of the group"
    )
