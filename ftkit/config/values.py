"""Parse the values of settings: numbers, names, addresses and endpoints.

Each parser, called a reader, takes text from a variable or a flag, or a Python value from an argument. It
returns the parsed value, or raises a `ValueError` that describes the problem. The same reader can serve
several settings.
"""

from __future__ import annotations

import difflib
import ipaddress
import math
import os
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import timedelta
from urllib.parse import urlsplit

from ftkit.config.secrecy import without_password as without_password
from ftkit.core.checkpoints import AUTO
from transport.durations import seconds_of

Reader = Callable[[object], object]

DEFAULT_PORT = 2379
USUAL_PLACE = f"http://127.0.0.1:{DEFAULT_PORT}"
"""The default address of etcd."""
EMBEDDED = "embedded"
WILDCARDS = ("0.0.0.0", "::")
MAX_NAME = 100
LEVELS = ("DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL")
YES = ("1", "true", "yes", "y", "on")
NO = ("0", "false", "no", "n", "off")
OFF = ("off", "none", "never", "no", "false")

_PADDING = re.compile(r"\A[\s\ufeff\u200b]+|[\s\ufeff\u200b]+\Z")
_QUOTES = {'"': '"', "'": "'", "\u201c": "\u201d", "\u2018": "\u2019"}


def trim(text: str) -> str:
    """Remove whitespace, line ends and byte order marks from both ends of a text."""
    return _PADDING.sub("", text)


def unquote(text: str) -> str:
    """Trim a text and remove one pair of enclosing quotes. The text between the quotes is kept as it is."""
    text = trim(text)
    closing = _QUOTES.get(text[:1])
    return text[1:-1] if closing and text.find(closing, 1) == len(text) - 1 else text


def plain(text: str) -> str:
    """Repeatedly strip enclosing quotes and whitespace from a text, until none are left.

    Stripping the result again changes nothing, so a child process that inherits the value sees the same text.
    """
    while (inner := unquote(text)) != text:
        text = inner
    return text


def read_text(raw: object) -> str:
    """Read a non-empty string of printable characters."""
    if not isinstance(raw, str):
        raise ValueError(f"must be text, not {type(raw).__name__}")
    if not raw:
        raise ValueError("must not be empty")
    if not raw.isprintable():
        raise ValueError("must not contain control characters")
    return raw


def read_secret(raw: object) -> str:
    """Parse a secret, such as a token, that will be sent in an HTTP header.

    The secret must be printable ASCII. It must not begin or end with a space.
    """
    text = read_text(raw)
    if not text.isascii() or text != text.strip():
        raise ValueError("must be printable ASCII without leading or trailing spaces")
    return text


def read_name(raw: object) -> str:
    """Parse a name that will become part of an etcd key.

    The name must not contain a slash or whitespace. It may have at most `MAX_NAME` characters.
    """
    text = read_text(raw)
    if "/" in text or any(c.isspace() for c in text):
        raise ValueError("must contain neither a slash nor whitespace")
    if len(text) > MAX_NAME:
        raise ValueError(f"must have at most {MAX_NAME} characters, has {len(text)}")
    return text


def _read_path(raw: object) -> str:
    """Read a path, which may hold any space, and bytes that the locale cannot decode."""
    text = os.fspath(raw) if isinstance(raw, os.PathLike) else raw
    if isinstance(text, str) and text and not re.search(r"[\x00-\x1f\x7f]", text):
        return text
    return read_text(text)  # This raises the error.


def read_file(raw: object) -> str:
    """Parse a file path, and check that this process can open the file."""
    path = os.fspath(raw) if isinstance(raw, os.PathLike) else _read_path(raw)
    path = os.path.expanduser(path)  # Only a shell expands `~`; an env file does not.
    try:
        with open(path, "rb"):
            return str(path)
    except OSError as error:
        raise ValueError(f"cannot be read: {error.strerror}") from None


def read_location(raw: object) -> str:
    """Parse a URL or a directory path. A path is made absolute, and the directory need not exist."""
    text = _read_path(raw)
    # An existing directory may have any name. Only an odd name is looked up, because a mount may hang.
    variable = re.search(r"\$[{(]?[A-Za-z_]\w*[})]?", text.rpartition("@")[2])
    if variable and not os.path.isdir(text):
        raise ValueError(f"contains the variable {variable[0]}, which nothing has expanded")
    if "://" not in text and re.search(r"(^|/)[a-z][a-z0-9]+:/", text) and not os.path.isdir(text):
        raise ValueError("looks like a URL that has lost a slash in pathlib.Path; pass the URL as a string")
    return text if "://" in text else os.path.abspath(os.path.expanduser(text))


def read_host(raw: object) -> str:
    """Read a host name or an address without a port, and remove the brackets around an IPv6 address."""
    text = read_name(raw).removeprefix("[").removesuffix("]")
    if ":" in text and not is_address(text):
        raise ValueError("must be a host name or an address, without a port")
    return text


def read_places(raw: object) -> str:
    """Read a comma-separated list of addresses, network interfaces and subnets, or one host name."""
    items = [plain(item) for item in read_text(raw).split(",") if plain(item)]
    if not items:
        raise ValueError("must name an address, an interface or a subnet")
    return ",".join(_subnet(item) if "/" in item else read_host(item) for item in items)


def read_bool(raw: object) -> bool:
    """Read a boolean: 1, true, yes or on, or their opposites."""
    text = str(raw).lower()
    if text not in (*YES, *NO):
        raise ValueError("must be one of 1, 0, true, false, yes, no, on, off")
    return text in YES


def one_of(*names: str, refusal: str = "") -> Reader:
    """Return a parser that accepts only one of `names`, ignoring case."""

    def read(raw: object) -> str:
        text = read_text(raw).lower()
        for name in names:
            if name.lower() == text:
                return name
        raise ValueError(refusal or f"must be one of {', '.join(names)}")

    return read


def whole(least: int, most: int | None = None) -> Callable[[object], int]:
    """Return a parser for integers from `least` to `most`, inclusive."""

    def read(raw: object) -> int:
        number = _number(raw, "a whole number")
        if number != int(number):
            raise ValueError("must be a whole number")
        if number < least or (most is not None and number > most):
            raise ValueError(
                f"must be at least {least}" + (f" and at most {most}" if most is not None else "")
            )
        return int(number)

    return read


def read_duration(raw: object) -> float:
    """Read a duration in seconds from a number, a `timedelta`, or a text with units such as `1h30m`."""
    if isinstance(raw, timedelta):
        return raw.total_seconds()
    if isinstance(raw, str) and (with_units := seconds_of(raw)) is not None:
        return with_units
    return _number(raw, "a number of seconds, or a duration such as 500ms, 5s, 10m or 1h")


def whole_seconds(least: int) -> Reader:
    """Return a parser for a duration that must be a whole number of seconds.

    The parser rejects durations that are shorter than `least` seconds.
    """
    return lambda raw: whole(least)(read_duration(raw))


def seconds(above: float | None = None, *, or_off: bool = False) -> Reader:
    """Return a parser for a duration in seconds. The duration must exceed `above`, if that is given.

    With `or_off`, the parser also accepts words such as "off", and returns None for them.
    """

    def read(raw: object) -> float | None:
        if or_off and isinstance(raw, str) and raw.lower() in OFF:
            return None
        number = read_duration(raw)
        if number < 0 or (above is not None and number <= above):
            raise ValueError("must not be negative" if above is None else f"must be greater than {above:g}")
        return number

    return read


def read_interval(raw: object) -> object:
    """Parse a duration in seconds, or the word `auto`."""
    if isinstance(raw, str) and raw.lower() == AUTO:
        return AUTO
    try:
        return seconds()(raw)
    except ValueError as error:
        raise ValueError(f"{error}; `{AUTO}` is valid too") from None


def read_endpoints(raw: object) -> tuple[str, ...]:
    """Parse either the word `embedded` or a comma-separated list of etcd URLs (the scheme is optional)."""
    parts = raw.split(",") if isinstance(raw, str) else raw
    if not isinstance(parts, (list, tuple)) or not all(isinstance(part, str) for part in parts):
        raise ValueError("must be a comma-separated list of URLs")
    if any("@" in part for part in parts):  # This comes first, because a password may contain a comma.
        raise ValueError("must not contain a user or password; set etcd_user to user:password instead")
    texts = [plain(part) for part in parts if plain(part)]
    if not texts:
        raise ValueError("must name at least one URL")
    if EMBEDDED in texts:
        if len(texts) > 1:
            raise ValueError(f"must be either {EMBEDDED} or URLs, not both")
        return (EMBEDDED,)
    endpoints = tuple(dict.fromkeys(_endpoint(text) for text in texts))
    if len({text.partition("://")[0] for text in endpoints if "://" in text}) > 1:
        raise ValueError("must use http or https for all URLs, not both")
    return endpoints


def with_scheme(endpoints: Iterable[str], *, secure: bool) -> tuple[str, ...]:
    """Add `http://` or `https://` to the etcd endpoints that were given without a scheme."""
    given = {text.partition("://")[0] for text in endpoints if "://" in text}
    scheme = given.pop() if given else "https" if secure else "http"
    return tuple(t if "://" in t or t == EMBEDDED else f"{scheme}://{t}" for t in endpoints)


def add_password(user: str | None, password: str | None) -> str | None:
    """Combine a user name and a separately given password into `user:password`.

    `user` is returned unchanged if it already contains a password, or if either argument is missing.
    """
    return f"{user}:{password}" if user is not None and ":" not in user and password else user


def write(value: object) -> str:
    """Format the value of a setting as text for an environment variable."""
    if isinstance(value, bool):
        return "1" if value else "0"
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, float):
        return repr(int(value) if value.is_integer() else value)
    return ",".join(value) if isinstance(value, (list, tuple)) else str(value)


REMOVED = {
    "planned_epochs": "an epoch with a shrinking batch now always ends after len(loader) steps. Remove it, "
    "and set planned_batch=False if the batch is to shrink while a replica is absent",
}
"""For each setting of the last release that is gone, the reason and the upgrade step."""


def removed(spelling: str) -> str:
    """Return the message for the argument, flag or variable of a removed setting, or "" for other names."""
    name = re.sub("^(FTKIT_|--(no[-_])?)", "", spelling).lower().replace("-", "_")
    return f"{spelling} was removed in ftkit 0.10, because {REMOVED[name]}" if name in REMOVED else ""


def unknown(name: str, known: Iterable[str]) -> str:
    """Return the message for an unknown setting, with the closest known name as a suggestion."""
    if message := removed(name):
        return message
    close = difflib.get_close_matches(name, list(known), n=1)
    return f"{name}: there is no such setting" + (f"; did you mean {close[0]}?" if close else "")


def is_address(host: str) -> bool:
    """Return whether `host` is an IP address rather than a name."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def is_loopback(host: str) -> bool:
    """Return whether a host name or address is a loopback address. An empty name counts as loopback."""
    if host in ("", "localhost") or host.endswith(".localhost"):
        return True
    return is_address(host) and ipaddress.ip_address(host).is_loopback


def _number(raw: object, what: str) -> float:
    """Read a finite number. A boolean is not accepted."""
    if isinstance(raw, (int, float, str)) and not isinstance(raw, bool):
        with suppress(ValueError, OverflowError):
            if math.isfinite(number := float(raw)):
                return number
    raise ValueError(f"must be {what}")


def _endpoint(text: str) -> str:
    """Validate one endpoint, and return it as [scheme://]host:port."""
    scheme, separator, _ = text.partition("://")
    try:
        url = urlsplit(text if separator else f"//{text}")
        host, port = url.hostname, url.port
    except ValueError:
        raise ValueError(f"{without_password(text)!r} is not a URL with a valid host and port") from None
    more = url.path not in ("", "/") or url.query or url.fragment or any(c.isspace() for c in text)
    if not host or port == 0 or more or (separator and scheme.lower() not in ("http", "https")):
        raise ValueError(f"{without_password(text)!r} is not of the form http://host:port")
    name = f"[{host}]" if ":" in host else host
    return f"{scheme.lower() + separator if separator else ''}{name}:{port or DEFAULT_PORT}"


def _subnet(text: str) -> str:
    text = text.replace("[", "").replace("]", "")
    try:
        ipaddress.ip_network(text, strict=False)
    except ValueError:
        raise ValueError("must be a subnet such as 10.1.0.0/16 or fd00::/64 if it contains a slash") from None
    return text
