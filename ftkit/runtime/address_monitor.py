"""Notice when this host's address changes, for example after a new DHCP lease or the resume of a VM."""

from __future__ import annotations

import itertools
import logging
import threading
from collections.abc import Callable

from ftkit.config.addresses import Address, AddressRule, is_assigned
from ftkit.config.values import is_loopback
from ftkit.errors import ConfigError

logger = logging.getLogger(__name__)

PERIOD_S = 1.0
_SEARCH_EVERY = 5
"""The number of periods (`PERIOD_S`) between two address lookups while a rank waits to join the job.

The lookup is repeated because the best address can change when a network route changes.
"""


class AddressMonitor:
    """A thread that calls `move(new_address)` when this rank must use another network address.

    `rule` holds the user's settings for choosing the address. Looking up the address with these settings may
    need DNS. During training, the thread therefore normally checks only that the host still has the current
    address.
    """

    def __init__(
        self,
        rule: AddressRule,
        address: Address,
        *,
        waits: Callable[[], bool],
        move: Callable[[Address], None],
    ) -> None:
        """Start the thread. `waits()` must return True while this rank is waiting to join the job."""
        self._rule = rule
        self._address = address
        self._waits = waits
        self._move = move
        self._own = [host for host in address if is_assigned(host)]
        self._problem = ""
        self._stop = threading.Event()
        self._moving = threading.Lock()
        threading.Thread(target=self._run, name="ftkit-address", daemon=True).start()

    def close(self) -> None:
        """Stop the thread, without waiting for a DNS query. `move` is not called afterwards."""
        with self._moving:
            self._stop.set()

    def _run(self) -> None:
        for period in itertools.count(1):
            if self._stop.wait(PERIOD_S):
                return
            is_lost = not all(map(is_assigned, self._own))
            # Loopback is also the fallback for a host that had no route to etcd at startup.
            is_fallback = not self._rule.bind and is_loopback(self._address.advertise)
            is_due = period % _SEARCH_EVERY == 0
            if is_lost or (is_fallback and is_due) or (self._waits() and (is_fallback or is_due)):
                self._search()

    def _search(self) -> None:
        try:
            found = self._rule.find(self._address)
            with self._moving:
                if found != self._address and not self._stop.is_set():
                    self._move(found)
                    self._address, self._own = found, [host for host in found if is_assigned(host)]
            self._problem = ""
        except (ConfigError, OSError) as error:
            if str(error) != self._problem:
                self._problem = str(error)
                logger.warning(
                    "this host has no usable network address, so this replica waits for one: %s", error
                )
