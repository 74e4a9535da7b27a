"""Derive the token of a job that stays on one host, and require `FTKIT_TOKEN` of every other job.

Replicas on several hosts share nothing but etcd, and whoever reads etcd must not learn the token.
"""

from __future__ import annotations

import fcntl
import functools
import hmac
import os
from urllib.parse import urlsplit

from ftkit.config.addresses import is_this_host
from ftkit.config.private import private_folder, user_secret
from ftkit.config.settings import Settings
from ftkit.errors import ConfigError

EMBEDDED_MARK = "embedded-"
"""The start of a generated password. Clients in other containers recognize an embedded etcd by it."""

HOW_TO_SET = (
    "Make one token with `openssl rand -hex 32`, and set FTKIT_TOKEN to it on every host of the job "
    "(SECURITY.md)"
)


def token_of(password: str) -> str | None:
    """Return the token of the jobs in an embedded etcd, or None if the password belongs to another etcd.

    The token follows from the password, so that etcd need not hold it. Before release 3.5.28, etcd lets
    anyone read and write its values through nested transactions (CVE-2026-33343).
    """
    return _derive(password) if password.startswith(EMBEDDED_MARK) else None


@functools.cache
def host_token() -> str:
    """Return the token that this user's processes on this host share, or raise ConfigError."""
    try:
        # The lock lasts as long as this process. systemd-tmpfiles deletes no old files in a locked folder,
        # so a replica that restarts after weeks derives the token that its peers have.
        fcntl.flock(os.open(private_folder(), os.O_RDONLY), fcntl.LOCK_SH)
        return _derive(user_secret())
    except OSError as error:
        raise ConfigError(f"this host cannot keep a secret for the job ({error}). {HOW_TO_SET}") from None


def require_token(settings: Settings) -> None:
    """Raise ConfigError if no token is set although etcd is on another host."""
    if settings.token or settings.alone or settings.embedded or token_of(settings.etcd_password or ""):
        return
    for url in settings.etcd:
        if not is_this_host(urlsplit(url).hostname or ""):
            raise missing_token(f"the etcd at {url} is not on this host")


def missing_token(why: str) -> ConfigError:
    """Return the refusal of a job that spans several hosts without a token."""
    return ConfigError(
        f"FTKIT_TOKEN is not set, and {why}. The token is the secret that guards the job's weights, so it "
        f"cannot be passed through etcd or the network. {HOW_TO_SET}"
    )


def _derive(secret: str) -> str:
    return hmac.digest(secret.encode(), b"job token", "sha256").hex()
