"""Find the hosts that do not respond at all, after a group has failed to form.

A refused connection counts as a response: the host is up, even if the process is gone. No data is sent.
"""

from __future__ import annotations

import errno
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor

from ftkit.errors import ConfigError
from ftkit.groups.store import split_address
from transport import net

MOST = 128
"""The maximum number of hosts to probe, so that the members of a large job do not flood the network."""

_SILENT = {errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN, errno.ENETDOWN}


def unreachable(addresses: Mapping[str, str], timeout_s: float) -> tuple[str, ...]:
    """Return the sorted names whose address (host:port) does not respond within `timeout_s`.

    An address whose host name cannot be resolved is not reported. Only the first `MOST` names are probed.
    """
    deadline = time.monotonic() + timeout_s

    def is_silent(name: str) -> bool:
        try:
            net.dial(*split_address(addresses[name]), deadline=deadline).close()
        except ConfigError:
            return False
        except OSError as error:
            return isinstance(error, TimeoutError) or error.errno in _SILENT
        return False

    names = sorted(addresses)[:MOST]
    with ThreadPoolExecutor(MOST) as pool:
        return tuple(name for name, silent in zip(names, pool.map(is_silent, names), strict=True) if silent)
