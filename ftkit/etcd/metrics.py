"""Read the HTTP pages of an etcd server, such as `/metrics`.

etcd serves these pages on the same port as gRPC, and they need no login. They provide information that is not
always available through gRPC. Before version 3.6, etcd reports its storage quota only in `/metrics`. Versions
3.6.0 to 3.6.11 answer a gRPC status request only for the root user.
"""

from __future__ import annotations

import contextlib
import logging
import re
from functools import partial
from urllib.parse import urlsplit

from ftkit.etcd.settings import EtcdSettings
from ftkit.etcd.tls import https_context

logger = logging.getLogger(__name__)

SIZE = "etcd_mvcc_db_total_size_in_bytes"
QUOTA = "etcd_server_quota_backend_bytes"
_MOST_BYTES = 8 << 20


def fetch(settings: EtcdSettings, endpoint: str, path: str) -> tuple[str, str]:
    """Return the body and the `Date` header of one of an etcd server's HTTP pages, or "" for both."""
    from http.client import HTTPConnection, HTTPException, HTTPSConnection  # This would delay every keeper.

    try:
        kind = partial(HTTPSConnection, context=https_context(settings)) if settings.tls else HTTPConnection
        with contextlib.closing(kind(urlsplit(endpoint).netloc, timeout=settings.timeout_s)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.read(_MOST_BYTES).decode(errors="replace"), response.headers.get("Date", "")
    except (OSError, HTTPException) as error:
        logger.debug("cannot read %s%s: %s", endpoint, path, error)
        return "", ""


def page(settings: EtcdSettings, endpoint: str, path: str) -> str:
    """Return the body of an HTTP page of one server, or "" if the server does not serve it."""
    return fetch(settings, endpoint, path)[0]


def number(metrics: str, name: str) -> int:
    """Return the value of the metric `name`, or 0 if the metric is missing.

    `metrics` is the text of the `/metrics` page. Only metrics without labels are found.
    """
    found = re.search(rf"^{name} (\d+(?:\.\d+)?(?:e\+\d\d)?)$", metrics, re.MULTILINE)
    return int(float(found[1])) if found else 0


def label(metrics: str, name: str) -> str:
    """Return the value of the first label of the metric `name`, or "" if the metric is missing.

    `metrics` is the text of the `/metrics` page.
    """
    found = re.search(rf'^{name}\{{\w+="([^"]*)"', metrics, re.MULTILINE)
    return found[1] if found else ""
