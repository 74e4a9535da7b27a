"""A member that prints each quorum that it sees as a line of JSON. It leaves when its input ends."""

import json
import os
import sys
import threading
import time

import ftkit
from ftkit.errors import FtkitError, NameInUse


def say(**fields: object) -> None:
    os.write(1, json.dumps({"time": time.monotonic(), **fields}).encode() + b"\n")


def follow(membership: ftkit.Membership) -> None:
    quorum = None
    try:
        while True:
            quorum = membership.wait(after=quorum)
            say(id=quorum.id, members=quorum.members)
    except FtkitError as error:
        say(error=type(error).__name__)


if __name__ == "__main__":
    try:
        membership = ftkit.Membership(sys.argv[1], os.getpid(), lease_ttl=2)
    except NameInUse:
        sys.exit(say(error="NameInUse"))
    threading.Thread(target=follow, args=[membership], daemon=True).start()
    for _ in sys.stdin:  # Each line asks for the current quorum.
        current = membership.current()
        say(current=current and current.id)
