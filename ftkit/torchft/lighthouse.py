"""Start an etcd where a program starts torchft's lighthouse."""

from __future__ import annotations

import logging
import secrets
import weakref
from contextlib import ExitStack
from urllib.parse import urlencode

from ftkit.config import child_environment
from ftkit.config.values import is_loopback
from ftkit.etcd.embedded import Embedded

logger = logging.getLogger(__name__)


class LighthouseServer:
    """A new job on the etcd that `FTKIT_ETCD` names, or else on this host's embedded etcd.

    Args:
        bind: torchft's address to listen on. The embedded etcd listens only on this host, on a free port.
        min_replicas: the number of replicas that a quorum needs at least.
        join_timeout_ms: not needed; ftkit's setting `join_timeout` applies.
        quorum_tick_ms: not needed; a quorum forms as soon as it can.
        heartbeat_timeout_ms: not needed; ftkit's setting `lease_ttl` applies.
    """

    def __init__(
        self,
        bind: str,
        min_replicas: int,
        join_timeout_ms: int | None = None,
        quorum_tick_ms: int | None = None,
        heartbeat_timeout_ms: int | None = None,
    ) -> None:
        if (join_timeout_ms, quorum_tick_ms, heartbeat_timeout_ms) != (None, None, None):
            logger.warning("the lighthouse's times have no effect; set FTKIT_JOIN_TIMEOUT or FTKIT_LEASE_TTL")
        opened = ExitStack()
        etcd = child_environment().get("FTKIT_ETCD", "embedded")
        self._close = weakref.finalize(self, opened.close)
        if etcd == "embedded":
            (etcd,) = opened.enter_context(Embedded()).endpoints
            host, _, port = bind.rpartition(":")
            if port != "0" or not is_loopback(host.strip("[]")):
                text = "the lighthouse is an etcd at %s, not at %s; to serve other hosts, set FTKIT_ETCD"
                logger.warning(text, etcd, bind)
        options = {"job": f"torchft-{secrets.token_hex(4)}", "min_replicas": min_replicas}
        self._address = f"{etcd}?{urlencode(options)}"

    def address(self) -> str:
        """Return the value for `lighthouse_addr` or `TORCHFT_LIGHTHOUSE`."""
        return self._address

    def shutdown(self) -> None:
        """Stop the embedded etcd, unless another process of this user still needs it."""
        self._close()
