"""Repeat a call at fixed intervals while etcd, or a port, is not available."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable

import tenacity

logger = logging.getLogger(__name__)


def retrying(
    what: str, is_transient: Callable[[BaseException], bool], *, pause_s: float, limit_s: float = math.inf
) -> tenacity.Retrying:
    """Return a callable that repeats a function after each transient error. `what` is for the log.

    After `limit_s` seconds, it raises the last error.
    """
    return tenacity.Retrying(
        retry=tenacity.retry_if_exception(is_transient),
        after=lambda state: logger.debug(
            "could not %s: %s", what, state.outcome and state.outcome.exception()
        ),
        wait=tenacity.wait_fixed(pause_s),
        stop=tenacity.stop_after_delay(limit_s),
        reraise=True,
    )
