"""Remove secrets from a text that ftkit has not written itself, such as the message of an exception."""

from __future__ import annotations

import sys
from collections.abc import Iterable

from ftkit.config.secrecy import attach_secrets, mask, names_secret
from ftkit.config.settings import child_environment

_LONGEST = 1000
_SHORTEST_SECRET = 4
_DIRECTORIES = ("PWD", "OLDPWD")


def scrub(text: str, secrets: Iterable[str | None] = ()) -> str:
    """Return `text` with asterisks in place of its secrets, cut to a bounded length.

    The secrets are `secrets`, the values of this process's variables and flags whose names suggest one, and
    whatever has the shape of a credential. A secret of another form and origin cannot be recognized.
    """
    arguments = [word.partition("=")[::2] for word in attach_secrets(sys.argv)]
    named = [*child_environment().items(), *arguments]
    known = [value.strip() for name, value in named if names_secret(name) and name not in _DIRECTORIES]
    for secret in sorted(filter(None, (*secrets, *known)), key=len, reverse=True):
        text = text.replace(secret, "***") if len(secret) >= _SHORTEST_SECRET else text
    text = mask(text[: 4 * _LONGEST])  # Some of the patterns take quadratic time.
    # JSON cannot hold the surrogates with which Python represents the bytes of an undecodable file name.
    return text[:_LONGEST].encode(errors="backslashreplace").decode()
