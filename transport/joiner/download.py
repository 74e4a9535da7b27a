"""Download a published state into a safetensors file."""

from __future__ import annotations

import ssl
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from urllib.parse import unquote, urlsplit

from transport.api import Progress
from transport.joiner.context import Settings
from transport.joiner.fetch import Fetch
from transport.joiner.link import Link
from transport.state.files import FileSink
from transport.threadpool import ThreadPool


@dataclass(frozen=True, slots=True, kw_only=True)
class Download:
    """The result of a download: the file, its version and the sources that sent it."""

    path: Path
    version: str
    size: int
    """The size of the file in bytes."""
    seconds: float
    sources: dict[str, int]
    """The number of bytes received from each source."""


def split_url(url: str) -> tuple[str, str | None]:
    """Split a URL into the source's address and the version, which is None if the URL names no version.

    The accepted forms are `host:port`, `http://host:port` and any URL under `/v1/<version>/`.
    """
    parts = urlsplit(url if "://" in url else f"http://{url}")
    path = parts.path.split("/")
    try:
        known = parts.scheme in ("http", "https") and bool(parts.hostname) and (parts.port or 0) >= 0
    except ValueError:
        known = False
    if not known or parts.query or parts.username is not None:
        raise ValueError(f"the address of a source must look like http://host:port, not {url!r}")
    address = f"{parts.scheme}://{parts.netloc}"
    if parts.path in ("", "/"):
        return address, None
    if len(path) in (3, 4) and path[:2] == ["", "v1"] and path[2]:
        return address, unquote(path[2])
    raise ValueError(f"{url!r}: a source does not serve the path {parts.path!r}; try {address}")


def download(
    sources: Sequence[str],
    path: str | Path,
    *,
    token: str,
    version: str = "",
    deadline_s: float,
    streams: int = 4,
    stall_s: float = 3.0,
    client_ssl: ssl.SSLContext | None = None,
    progress: Callable[[Progress], None] | None = None,
) -> Download:
    """Download a version from all sources in parallel into a safetensors file.

    Without `version`, download the version that the sources serve. The file appears only when it is complete
    and verified; an existing file stays in place until then.
    """
    begun = time.monotonic()
    with ThreadPool() as pool, FileSink(path) as sink:
        settings = Settings(
            make_link=partial(Link, token=token, tls=client_ssl, stall_s=stall_s),
            pool=pool,
            streams=streams,
            stall_s=stall_s,
            report_chunks=progress is not None,
        )
        fetch = Fetch(
            sources,
            version,
            None,
            settings,
            deadline_s=deadline_s,
            progress=progress,
            make_destination=sink.destination,
        )
        fetch.run()
        sink.commit()
    return Download(
        path=Path(path),
        version=fetch.version,
        size=Path(path).stat().st_size,
        seconds=time.monotonic() - begun,
        sources={source.address: source.bytes_received for source in fetch.sources},
    )
