"""Keep the options of `ftkit lighthouse` in its etcd, where the replicas of a torchft program find them.

A trainer does not talk to etcd, so it runs this module as a program: `python -m ftkit.etcd.lighthouse URL
SECONDS` prints the options as the query of a URL, or exits with an error message.
"""

from __future__ import annotations

import sys
from contextlib import suppress

from ftkit.errors import EtcdAuthError, EtcdError, FtkitError
from ftkit.etcd.channel import NotEtcd
from ftkit.etcd.client import Etcd, Put
from ftkit.etcd.retries import retrying
from ftkit.etcd.settings import EtcdSettings

KEY = "/ftkit-lighthouse"
"""The key of the options. It lies outside all jobs."""


def publish(url: str, options: str) -> None:
    """Store the options."""
    with Etcd(EtcdSettings(endpoints=(url,))) as etcd:
        etcd.txn([], [Put(KEY, options.encode())])


def look_up(url: str, limit_s: float) -> str:
    """Return the options, or "" for any other etcd. Wait up to `limit_s` for a server that starts late."""
    patiently = retrying("read the lighthouse's options", _may_start_late, pause_s=0.2, limit_s=limit_s)
    # `ftkit lighthouse` requires no login.
    with Etcd(EtcdSettings(endpoints=(url,))) as etcd, suppress(EtcdAuthError):
        if (found := patiently(etcd.get, KEY)) is not None:
            return found.value.decode()
    return ""


def _may_start_late(error: BaseException) -> bool:
    return isinstance(error, EtcdError) and not isinstance(error, EtcdAuthError | NotEtcd)


if __name__ == "__main__":
    try:
        sys.stdout.write(look_up(sys.argv[1], float(sys.argv[2])))
    except FtkitError as error:
        sys.exit(str(error))
