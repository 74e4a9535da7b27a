"""Name the installed release of ftkit, which all processes of a replica group must share."""

from __future__ import annotations

from functools import cache


@cache
def release() -> str:
    """Return the version of the installed ftkit, or "unknown" for a copy that is not installed."""
    import importlib.metadata  # This import is slow, so it is deferred.

    return next((found.version for found in importlib.metadata.distributions(name="ftkit")), "unknown")


def describe_mix(one: str, its_release: str, other: str, other_release: str) -> str:
    """Return the error for two parts of a group that have different releases."""
    return (
        f"{one} has ftkit {its_release or '(unknown)'}, but {other} has ftkit {other_release}; "
        "install the same release on all nodes of the replica"
    )
