"""Remove stray quotes and whitespace from environment variables, and find unknown `FTKIT_` variables.

A shell removes the quotes in `FTKIT_JOB="llm-7"`, but `docker run --env-file` and `kubectl --from-env-file`
keep them. An env file that was written on Windows also adds carriage returns and a byte order mark. The
module performs no I/O: the caller passes the environment.
"""

from __future__ import annotations

import difflib
from collections.abc import Collection, Mapping

from ftkit.config.values import trim, unquote

PREFIX = "FTKIT_"


def cleaned(environ: Mapping[str, str]) -> dict[str, str]:
    """Return a tidied copy of the environment variables.

    Whitespace is removed around each name and value. Quotes around a value are removed too.
    """
    padded = {trim(name): unquote(text) for name, text in environ.items() if trim(name) != name}
    return padded | {name: unquote(text) for name, text in environ.items() if trim(name) == name}


def unknown_variables(
    environ: Mapping[str, str], settings: Collection[str], own: Collection[str]
) -> list[str]:
    """Return a warning message for each `FTKIT_` environment variable that ftkit does not know.

    The known names are `settings` (the variables of settings) and `own` (ftkit's other variables). The
    messages never contain a value, since an unknown variable may hold a password.
    """
    messages = []
    for name in environ:
        if name.upper().startswith(PREFIX) and name not in settings and name not in own:
            word = name.split()[0]  # A line without `=` in an env file puts the value into the name.
            meant = _closest(word.upper(), settings)
            advice = f"did you mean {meant}?" if meant else "the variable is ignored"
            messages.append(f"there is no setting {word}; {advice}")
    return messages


def _closest(variable: str, settings: Collection[str]) -> str:
    """Return the known variable that the user probably meant by `variable`, or "" if there is none.

    A known variable matches if its name is spelled similarly, or if `variable` is that name plus extra words.
    """
    name = variable.removeprefix(PREFIX)
    names = [setting.removeprefix(PREFIX) for setting in settings]
    close = difflib.get_close_matches(name, names, n=1, cutoff=0.8)
    close = close or sorted((known for known in names if f"_{known}_" in f"_{name}_"), key=len, reverse=True)
    return PREFIX + close[0] if close else ""
