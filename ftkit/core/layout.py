"""Compare the layouts of two models. A layout lists each tensor's name, shape and dtype as a line of text."""

from __future__ import annotations

import itertools
import re

from ftkit.core.model import ANY_SHAPE

_SHAPE = re.compile(r"\[[^][]*\]")


def first_difference(ours: tuple[str, ...], theirs: tuple[str, ...], where: str = "the job") -> str | None:
    """Describe the first tensor in which two models differ, for an error message.

    Each model is given as one line of text per tensor. A tensor of a lazy module has no shape yet, so it
    matches any shape.
    """
    if not (ours and theirs) or ours == theirs:
        return (
            "the fingerprint (a hash of the parameter names, shapes and dtypes, and of how gradients are "
            "sent) does not match that of the job"
        )
    for mine, jobs in itertools.zip_longest(ours, theirs, fillvalue="no such tensor"):
        is_lazy = ANY_SHAPE in mine or ANY_SHAPE in jobs
        if mine != jobs and not (is_lazy and _SHAPE.sub("", mine) == _SHAPE.sub("", jobs)):
            return f"{mine} here, {jobs} in {where}"
    return None
