"""Contact etcd once while the script is still in its setup.

After a total loss, a new replica gives the lost members `RETURN_S` to reconnect, in case only etcd was
unreachable. That wait counts from this contact, so it overlaps with the script's setup.
"""

from __future__ import annotations

import math
import time
from contextlib import suppress

from ftkit.config import Settings, child_environment
from ftkit.errors import FtkitError
from ftkit.etcd.client import Etcd
from ftkit.etcd.keys import JobKeys
from ftkit.etcd.settings import etcd_settings
from transport.threads import start_daemon


class FirstContact:
    """One read from the etcd that the environment names. The script may later choose another one."""

    def __init__(self) -> None:
        self._answered_at: dict[tuple[str, ...], float] = {}

    def start(self) -> None:
        """Read in the background. A failure is ignored, because the keeper's own connection reports it."""
        variables = {k: v for k, v in child_environment().items() if "ETCD" in k or k == "FTKIT_JOB"}
        if "FTKIT_ETCD" in variables:
            start_daemon("ftkit-first-contact", self._read, variables)

    def _read(self, variables: dict[str, str]) -> None:
        with suppress(FtkitError):
            settings = Settings.resolve(variables)
            if not settings.embedded:
                with Etcd(etcd_settings(settings)) as etcd:
                    etcd.get(JobKeys(settings.job).finished)
                    self._answered_at[settings.etcd] = time.monotonic()

    def answered_at(self, settings: Settings) -> float:
        """Return the monotonic time at which the etcd of `settings` has answered, or infinity."""
        return self._answered_at.get(settings.etcd, math.inf)
