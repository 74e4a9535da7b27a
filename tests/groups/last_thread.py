"""A script that exits while ftkit's threads are inside torch, freeing groups that are no longer needed."""

from __future__ import annotations

import sys
import time
from contextlib import suppress
from datetime import timedelta

from torch.distributed import HashStore

from ftkit.groups.gloo import ProcessGroupGloo
from ftkit.groups.rendezvous import Attempt
from ftkit.groups.session import Session

BUSY_S = 2.5

in_torch: list[Session] = []


class BusyGloo(ProcessGroupGloo):
    """A gloo group whose destructors are as slow as on a busy host."""

    def _build(self, attempt: Attempt) -> Session:
        session = super()._build(attempt)
        free = session.free

        def take_long() -> None:
            in_torch.append(session)
            with suppress(RuntimeError):
                HashStore().wait(["what nobody sets"], timedelta(seconds=BUSY_S))
            free()
            in_torch.remove(session)

        session.free = take_long
        return session


class SlowEnd:
    """An object that delays interpreter shutdown until such a thread has returned from torch."""

    def __init__(self) -> None:
        # Keep references, because the modules are gone at shutdown.
        self.busy, self.sleep = in_torch, time.sleep

    def __del__(self) -> None:
        for _ in range(1000):
            if self.busy:
                self.sleep(0.01)


def main() -> None:
    group = BusyGloo()
    for quorum_id in range(2):  # The second configure frees the first session.
        group.configure("127.0.0.1:1", str(quorum_id), 0, 1, timeout_s=30)
    group.close()
    sys.modules["slow end"] = SlowEnd()
    print("done")
    sys.exit(3)


if __name__ == "__main__":
    main()
