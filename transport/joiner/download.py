"""Download a published state into a safetensors file, or a published folder into a folder."""

from __future__ import annotations

import logging
import re
import ssl
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from urllib.parse import unquote, urlsplit

from transport.api import Progress
from transport.joiner.compare import compare_sources
from transport.joiner.context import FetchSettings
from transport.joiner.fetch import Fetch
from transport.joiner.link import Link
from transport.state.files import FileSink
from transport.state.folders import FolderSink
from transport.threadpool import ThreadPool

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class Download:
    """The result of a download: the file, its version and the sources that sent it."""

    path: Path
    version: str
    size: int
    """The size of the file, or of all files in the folder, in bytes."""
    seconds: float
    sources: dict[str, int]
    """The number of bytes received from each source."""


def split_url(url: str) -> tuple[str, str | None]:
    """Split a URL into the source's address and the version, which is None if the URL names no version.

    The accepted forms are `host:port`, `http://host:port` and any URL under `/v1/<version>/`.
    """
    if "@" in url.partition("/v1/")[0] or "?" in url:
        shown = re.sub(r"(?s)\?.*", "?***", re.sub(r"(?s)\A(\w+://)?.*@", r"\1***@", url))
        raise ValueError(f"the address of a source must not contain a password or a query: {shown!r}")
    parts = urlsplit(url if "://" in url else f"http://{url}")
    path = parts.path.split("/")
    try:
        known = parts.scheme in ("http", "https") and bool(parts.hostname) and (parts.port or 0) >= 0
    except ValueError:
        known = False
    if not known:
        raise ValueError(f"the address of a source must look like http://host:port, not {url!r}")
    address = f"{parts.scheme}://{parts.netloc}"
    if parts.path in ("", "/"):
        return address, None
    if len(path) in (3, 4) and path[:2] == ["", "v1"] and path[2]:
        return address, unquote(path[2])
    raise ValueError(
        f"the source URL {url!r} has the unknown path {parts.path!r}; try {address} without a path"
    )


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
    hides_token: bool = False,
) -> Download:
    """Download a version from all sources in parallel into a safetensors file or a folder.

    Without `version`, download the version that the sources serve. The file appears only when it is complete
    and verified; an existing file stays in place until then. Raise `VersionMismatch` if the sources serve
    different content. See `HTTPTransport` for `hides_token`.
    """
    begun = time.monotonic()
    make_link = partial(Link, token=token, tls=client_ssl, stall_s=stall_s, hides_token=hides_token)
    compare_sources(sources, version, make_link, begun + deadline_s)
    with ThreadPool() as pool, ExitStack() as stack:
        settings = FetchSettings(
            make_link=make_link,
            pool=pool,
            streams=streams,
            stall_s=stall_s,
            deadline_s=begun + deadline_s - time.monotonic() if len(sources) > 1 else deadline_s,
            progress=progress,
        )
        fetch = Fetch(sources, version, None, settings)
        try:
            manifest = fetch.open()
            if not manifest.is_folder and str(path).endswith("/"):
                raise IsADirectoryError(f"the source serves one file, so add a file name to {path}")
            sink = FolderSink(path) if manifest.is_folder else FileSink(path)
            stack.enter_context(sink)
            fetch.receive(sink.destination(manifest))
        finally:
            fetch.end()
        for source in fetch.sources:
            if source.dead is not None:
                logger.warning("source %s was dropped: %s", source.address, source.dead)
        sink.commit()
    return Download(
        path=Path(path),
        version=fetch.version,
        size=sum(block.nbytes for block in manifest.blocks)
        if manifest.is_folder
        else Path(path).stat().st_size,
        seconds=time.monotonic() - begun,
        sources={source.address: source.bytes_received for source in fetch.sources},
    )
