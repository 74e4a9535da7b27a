"""Carry a path in a message or a file, although the locale cannot decode its name.

Python represents the bytes of such a name as lone surrogates, which JSON and UTF-8 cannot hold.
"""

from __future__ import annotations

import re


def escape_path(text: str) -> str:
    """Return a text with a backslash escape for each undecodable byte. Any other text is unchanged."""
    return text.encode(errors="backslashreplace").decode()


def unescape_path(text: str) -> str:
    """Return the path from which `escape_path` has made `text`."""
    return re.sub(r"\\u(dc[89a-f][0-9a-f])", lambda found: chr(int(found[1], 16)), text)
