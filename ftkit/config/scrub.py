"""Remove secrets from a text that ftkit has not written itself, such as the message of an exception."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable
from itertools import pairwise

from ftkit.config.settings import child_environment

_LONGEST = 1000
_SHORTEST_SECRET = 4
_NAME = r"(?:passw(?:or)?d|passphrase|[-_]pass|[-_]pwd|token|secret|credentials?|signature|(?:api|[-_])key)"
_SHAPES = (
    r"(?<=://)[^\s'\"]*(?=@)",
    r"(?<=[\w/]\?)\w[\w-]*=[^\s'\"]*",  # the query of a URL
    r"(?i)(?<=\bbearer )\S+|(?<=\bbasic )[\w+/]{8,}=*",
    r"\b(?:hf_|sk-|gh[pousr]_|xox[a-z]-|AKIA|ASIA|AIza|eyJ)[\w.-]{12,}",
    r"\b[0-9a-fA-F]{32,}\b",
    r"(?<![\w+])(?=[\w+]*\d)(?=[\w+]*[a-z])(?=[\w+]*[A-Z])[A-Za-z0-9+]{24,}=*",
    r"(?s)-----BEGIN .*",
)
_ASSIGNED = rf"(?i)({_NAME}['\"]?\s*[=:]\s*)(?:'[^']*'|\"[^\"]*\"|[^\s,;]+)"


def names_secret(name: str) -> bool:
    """Return whether the name of a variable or a flag suggests that its value is a secret."""
    return re.search(rf"(?i){_NAME}(?![a-z])", name) is not None


def scrub(text: str, secrets: Iterable[str | None] = ()) -> str:
    """Return `text` with asterisks in place of its secrets, cut to a bounded length.

    The secrets are `secrets`, the values of this process's variables and flags whose names suggest one, and
    whatever has the shape of a credential. A secret of another form and origin cannot be recognized.
    """
    flags = [*pairwise(sys.argv), *(word.partition("=")[::2] for word in sys.argv)]
    named = [*child_environment().items(), *(flag for flag in flags if flag[0].startswith("-"))]
    known = [value.strip() for name, value in named if names_secret(name)]
    for secret in sorted(filter(None, (*secrets, *known)), key=len, reverse=True):
        text = text.replace(secret, "***") if len(secret) >= _SHORTEST_SECRET else text
    text = text[: 4 * _LONGEST]  # Some of the patterns take quadratic time.
    for shape in _SHAPES:
        text = re.sub(shape, "***", text)
    # JSON cannot hold the surrogates with which Python represents the bytes of an undecodable file name.
    return re.sub(_ASSIGNED, r"\1***", text)[:_LONGEST].encode(errors="backslashreplace").decode()
