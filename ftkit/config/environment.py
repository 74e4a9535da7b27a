"""Remove stray quotes and whitespace from environment variables, and find mistaken `FTKIT_` variables.

A shell removes the quotes in `FTKIT_JOB="llm-7"`, but `docker run --env-file` and `kubectl --from-env-file`
keep them. An env file that was written on Windows also adds carriage returns and a byte order mark.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Collection, Mapping

from ftkit.config.values import removed, trim, unquote

logger = logging.getLogger(__name__)

PREFIX = "FTKIT_"
COMMENT = re.compile(r"\s#")
_OF_KUBERNETES = re.compile(r"_SERVICE_(HOST|PORT)|_PORT_\d+_(TCP|UDP)|^FTKIT_ETCD_PORT$")
"""Kubernetes gives each pod such variables for a service with a name like `ftkit-etcd`."""


def cleaned(environ: Mapping[str, str]) -> dict[str, str]:
    """Return a tidied copy of the environment variables.

    Whitespace is removed around each name and value. Quotes around a value are removed too.
    """
    padded = {trim(name): unquote(text) for name, text in environ.items() if trim(name) != name}
    return padded | {name: unquote(text) for name, text in environ.items() if trim(name) == name}


def mistakes(
    environ: Mapping[str, str],
    settings: Mapping[str, bool],
    own: Collection[str],
    overridden: Collection[str],
) -> list[str]:
    """Name each variable that was meant for a setting, but would be ignored or misread. Warn of other ones.

    `settings` says for each setting's variable whether it is secret, and `own` has ftkit's other variables.
    Arguments have replaced the variables in `overridden`, so their values do no harm.

    No message contains a value, since an unknown variable may hold a password.
    """
    found = []
    for padded, text in environ.items():
        name = trim(padded)
        if name in settings:
            has_comment = COMMENT.search(trim(text)) and unquote(text) == trim(text)
            if has_comment and not settings[name] and name not in overridden:
                found.append(
                    f"{name} seems to end in a comment, which an env file leaves in the value; move the "
                    "comment to a line of its own, or enclose a value with ' #' in quotes"
                )
        elif name.startswith(PREFIX) and (message := removed(name)):
            found += [message] if unquote(text) else []  # Compose passes an unset variable as an empty one.
        elif exported := re.match(rf"export\s+({PREFIX}\w+)", name):
            found.append(f"`export` is a part of the name of {exported[1]}; remove it from the env file")
        elif name.upper().startswith(PREFIX) and name not in own and not _OF_KUBERNETES.search(name):
            word = name.split()[0]  # A line without `=` in an env file puts the value into the name.
            meant = _misspelt(word.upper(), settings)
            if meant and not (environ.get(meant) or meant in overridden):
                found.append(f"there is no setting {word}; did you mean {meant}? Correct or unset it")
            else:
                within = [one for one in settings if f"_{one.removeprefix(PREFIX)}_" in f"{word.upper()}_"]
                advice = f"did you mean {max(within, key=len)}?" if within else "the variable is ignored"
                logger.warning("there is no setting %s; %s", word, advice)
    return found


def _misspelt(variable: str, settings: Collection[str]) -> str:
    """Return the known variable that differs from `variable` by at most one slip, or "" if there is none.

    A script may have its own variables with ftkit's prefix, so another word or a number is no slip.
    """
    typed = re.sub("[_-]", "", variable)
    close = (one for one in settings if _is_one_slip(typed, one.replace("_", "")))
    return "" if variable[-1].isdigit() else next(close, "")


def _is_one_slip(typed: str, name: str) -> bool:
    """Return whether at most one letter was added, left out, replaced, or swapped with its neighbor."""
    while typed and typed[0] == name[:1]:
        typed = typed[1:]
        name = name[1:]
    is_swap = typed[1::-1] + typed[2:] == name
    return is_swap or typed[1:] == name or name[1:] in (typed, typed[1:])
