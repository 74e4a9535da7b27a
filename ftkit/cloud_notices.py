"""Watch a cloud provider's instance metadata for the notice that this machine will be taken away.

The requests only read. In particular, they approve no event of Azure, because that would end the notice.
"""

from __future__ import annotations

import json
import math
import random
import re
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from datetime import datetime
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException

ADDRESS = "169.254.169.254"
"""All three providers serve the metadata at this address. It must not be reached through a proxy."""
USUAL_S = {"aws": 120.0, "gcp": 30.0, "azure": 30.0}
"""The length of each provider's notice for a spot machine."""
POLL_S = 1.0
_AZURE_ENDS = ("Preempt", "Terminate", "Reboot", "Redeploy")
"""The events that end all processes. A `Freeze` only pauses the machine for some seconds."""
MAINTENANCE_S = 3600.0
"""How long before it stops a machine with GPUs Google Cloud announces that. Other machines get a minute."""
_MAINTENANCE_LEAD_S = 300.0
"""How much of that hour counts as a notice. Nothing is restarted during a notice."""


def read_notices(text: object) -> str:
    """Check a value of `--notices`. Only Google Cloud does not tell the length of its notice."""
    if not re.fullmatch(r"aws|azure|gcp(:[1-9]\d*)?", str(text)):
        raise ValueError("expected aws, azure, gcp or gcp:SECONDS")
    return str(text)


class Notices:
    """Polls a provider, if there is one, on a thread of its own. This is a context manager."""

    def __init__(self, provider: str | None, say: Callable[[str], None]) -> None:
        self.provider, _, seconds = (provider or "").partition(":")
        self.usual_s = float(seconds or USUAL_S.get(self.provider, 0.0))
        self._say = say
        self._over = threading.Event()
        self._deadlines: list[float] = []
        """When the machine goes, on the monotonic clock, until `take` has returned that."""
        self._token = self._name = self._date = ""
        self._timeout_s = 130.0 if provider == "azure" else 2.0  # Its first answer may take two minutes.
        self._renews_at = 0.0
        self._num_waits = 1
        """How many intervals precede the next poll. Launchers that share a machine must not retry in step."""
        self._calm_at = -math.inf
        """When the last poll began that found no preemption."""
        self._unscheduled_at = math.inf
        """When the last poll began that found no maintenance. Without such a poll, its time is unknown."""
        self._has_maintenance = self._is_warning_new = False
        self._past_events: list[object] | None = None

    def __enter__(self) -> Notices:
        if self.provider:
            poll = {"aws": self._aws, "gcp": self._gcp, "azure": self._azure}[self.provider]
            threading.Thread(target=self._watch, args=[poll], name="ftkit-notices", daemon=True).start()
        return self

    def __exit__(self, *error: object) -> None:
        self._over.set()

    def take(self) -> float | None:
        """Return the seconds that this machine has left, once, when a notice has arrived."""
        return max(0.0, self._deadlines.pop() - time.monotonic()) if self._deadlines else None

    def take_warning(self) -> bool:
        """Return True once after a maintenance was announced."""
        if is_new := self._is_warning_new:
            self._is_warning_new = False
        return is_new

    def _watch(self, poll: Callable[[], float | None]) -> None:
        """Poll until a notice arrives. An outage is reported once, and is no notice."""
        works = True
        while not self._over.is_set():
            try:
                if (deadline := poll()) is not None:
                    self._deadlines.append(deadline)
                    return
                works = True
                self._timeout_s = 2.0
            except (OSError, HTTPException, ValueError, LookupError, TypeError, AttributeError) as error:
                if works:
                    why = str(error) if isinstance(error, OSError) else "the answer is malformed"
                    self._say(f"cannot read the preemption notices of {self.provider} ({why}); retrying")
                works = False
                if self._num_waits == 1:  # Asking for them again would add to the load.
                    self._token = self._name = ""
            self._over.wait(POLL_S * self._num_waits)
            self._num_waits = 1

    def _ask(self, path: str, headers: dict[str, str], method: str = "GET") -> str:
        with closing(HTTPConnection(ADDRESS, timeout=self._timeout_s)) as connection:
            connection.request(method, path, headers=headers)
            response = connection.getresponse()
            if response.status == HTTPStatus.TOO_MANY_REQUESTS:  # Azure answers five per second and machine.
                self._num_waits = random.SystemRandom().randint(2, 4)
            if response.status != 200:
                kind = FileNotFoundError if response.status == 404 else ConnectionError
                raise kind(f"{path} has answered with status {response.status}")
            self._date = response.headers.get("Date", "")
            return response.read(1 << 20).decode().strip()

    def _deadline(self, parse: Callable[[str], datetime], text: object) -> float:
        """Convert an announced time, by the service's clock if it shows one. An unreadable time means now."""
        try:
            now = parsedate_to_datetime(self._date).timestamp() + 1 if self._date else time.time()
            return time.monotonic() + parse(str(text)).timestamp() - now
        except ValueError:
            return time.monotonic()

    def _aws(self) -> float | None:
        if not self._token or time.monotonic() > self._renews_at:
            lifetime = {"X-aws-ec2-metadata-token-ttl-seconds": "21600"}
            self._token = self._ask("/latest/api/token", lifetime, "PUT")
            self._renews_at = time.monotonic() + 3600
        with suppress(FileNotFoundError):  # The page exists only during a notice.
            path = "/latest/meta-data/spot/instance-action"
            notice = json.loads(self._ask(path, {"X-aws-ec2-metadata-token": self._token}))
            at = "" if notice["action"] == "hibernate" else notice.get("time")  # Hibernation begins at once.
            return self._deadline(lambda text: datetime.fromisoformat(text.replace("Z", "+00:00")), at)
        return None

    def _gcp(self) -> float | None:
        """Neither answer has a time, so each notice may have begun right after the last poll."""
        began = time.monotonic()
        headers = {"Metadata-Flavor": "Google"}
        path = "/computeMetadata/v1/instance"
        if {"TRUE": True, "FALSE": False}[self._ask(f"{path}/preempted", headers)]:
            return self._calm_at + self.usual_s
        self._calm_at = began
        stops = False
        with suppress(FileNotFoundError):
            stops = self._ask(f"{path}/maintenance-event", headers) == "TERMINATE_ON_HOST_MAINTENANCE"
        if not stops:  # A live migration only pauses the machine.
            self._unscheduled_at = began
        elif not self._has_maintenance:
            self._is_warning_new = True
        self._has_maintenance = stops
        deadline = self._unscheduled_at + MAINTENANCE_S
        return deadline if stops and deadline < began + _MAINTENANCE_LEAD_S else None

    def _azure(self) -> float | None:
        headers = {"Metadata": "true"}
        path = "/metadata/instance/compute/name"
        self._name = self._name or self._ask(f"{path}?api-version=2021-02-01&format=text", headers)
        events = json.loads(self._ask("/metadata/scheduledevents?api-version=2020-07-01", headers))["Events"]
        # A reboot stays listed for minutes after the machine is back, and must not end each new start.
        if self._past_events is None:
            started = (one for one in events if one.get("EventStatus") == "Started")
            self._past_events = [one for one in started if one["EventType"] in ("Reboot", "Redeploy")]
        events = [one for one in events if one not in self._past_events]
        # The list has the events of a whole scale set. An event that has started has no time.
        own = (one for one in events if one["EventType"] in _AZURE_ENDS and self._name in one["Resources"])
        first = min(
            (self._deadline(parsedate_to_datetime, one.get("NotBefore")) for one in own), default=None
        )
        # A distant event may be cancelled, or overtaken by a preemption.
        return first if first is not None and first < time.monotonic() + 120 else None
