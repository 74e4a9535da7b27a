"""End a script while threads of ftkit's are in torch, taking apart what it does not need any more."""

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
    """A gloo whose destructors take as long as when others have the processors."""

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
    """Keeps the interpreter from ending before such a thread has come back from torch."""

    def __init__(self) -> None:
        self.busy, self.sleep = in_torch, time.sleep  # the modules will be gone

    def __del__(self) -> None:
        for _ in range(1000):
            if self.busy:
                self.sleep(0.01)


def main() -> None:
    group = BusyGloo()
    for quorum_id in range(2):  # the second one frees what is left of the first
        group.configure("127.0.0.1:1", str(quorum_id), 0, 1, timeout_s=30)
    group.close()
    sys.modules["slow end"] = SlowEnd()
    print("done")
    sys.exit(3)


if __name__ == "__main__":
    main()
