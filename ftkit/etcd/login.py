"""Give an embedded etcd a password that only its owner's processes can find.

The server's `user:password` lies in the owner's private folder, in a file that is named after the port.
"""

from __future__ import annotations

import json
import secrets
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from ftkit.config.private import private_folder
from ftkit.config.token import EMBEDDED_MARK
from ftkit.errors import ConfigError, EtcdUnavailable
from ftkit.etcd.settings import EtcdSettings


def login_file(port: int | None) -> Path:
    """Return the file that holds the login of the embedded etcd on a port.

    Containers may share `/tmp` although each has its own ports, so the name includes the network namespace.
    """
    return private_folder() / f"etcd-{port}-{Path('/proc/self/ns/net').stat().st_ino}"


def credentials(settings: EtcdSettings) -> tuple[str, str]:
    """Return the configured user and password, or else those of this user's embedded etcd, if any."""
    url = urlsplit(settings.endpoints[0])
    if not settings.user and len(settings.endpoints) == 1 and url.hostname in ("127.0.0.1", "localhost"):
        with suppress(OSError, ConfigError):
            user, _, password = login_file(url.port).read_text(encoding="ascii").partition(":")
            return user, password
    return settings.user, settings.password


def require_login(port: int) -> str:
    """Turn on the authentication of a new server, and return the login of its only user."""
    password = EMBEDDED_MARK + secrets.token_hex(24)
    _post(port, "user/add", name="root", password=password)
    _post(port, "role/add", name="root")
    _post(port, "user/grant", user="root", role="root")
    _post(port, "enable")
    token = _post(port, "authenticate", name="root", password=password)["token"]
    if _post(port, "user/list", token)["users"] != ["root"]:
        raise EtcdUnavailable(f"another process has added a user to the new etcd on port {port}")
    return f"root:{password}"


def _post(port: int, request: str, token: str = "", **fields: str) -> Any:
    """Use etcd's JSON gateway, because gRPC would start threads in a process that is about to fork."""
    from http.client import HTTPConnection, HTTPException  # This would delay every keeper.

    headers = {"Authorization": token} if token else {}
    try:
        with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
            connection.request("POST", f"/v3/auth/{request}", json.dumps(fields), headers)
            response = connection.getresponse()
            if response.status != 200:
                raise HTTPException(response.read(300))
            return json.load(response)
    except (OSError, HTTPException) as error:
        raise EtcdUnavailable(f"could not set a password for the etcd on port {port}: {error}") from None
