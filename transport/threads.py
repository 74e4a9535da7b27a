"""Start background threads. ftkit's own modules use this too."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import ParamSpec

P = ParamSpec("P")


def start_daemon(
    name: str, work: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs
) -> threading.Thread:
    """Call `work` on a new thread that does not keep the process alive, and return that thread."""
    thread = threading.Thread(target=work, args=args, kwargs=kwargs, name=name, daemon=True)
    thread.start()
    return thread
