"""Serve this process's published state over HTTP, and fetch states from peers.

This module connects `source/` and `joiner/`, and defines their defaults.

The options of `fetch` have these limits:

* With `joiners=`, the joiners do not pass chunks to each other if they receive into GPU memory, or if the
  state has fewer than two chunks per joiner.
* With `reuse=True`, a joiner still fetches the whole state if that is smaller than 256 KiB, or if less than
  2 % of it could be skipped.
* A source accepts 256 connections, and answers further ones with status 503. `fetch` then retries until its
  deadline.
"""

from __future__ import annotations

import secrets
import ssl
import threading
import zlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import cast
from urllib.parse import quote

import torch

from transport.api import Progress
from transport.closing import Closing
from transport.errors import SourceError, TransportAborted, TransportError
from transport.joiner.ask import TROUBLE, ask, checked_body
from transport.joiner.context import FetchSettings
from transport.joiner.fetch import Fetch
from transport.joiner.link import Link
from transport.joiner.offer import OfferFetch
from transport.joiner.sharded import ShardedFetch
from transport.near import NearLink
from transport.source.connection import Limits, Service
from transport.source.memory import Memory, copy_of
from transport.source.offer import OFFER, Offered, publication_of
from transport.source.publication import Publication, Publications, Sender
from transport.source.routes import proof_of, token_for
from transport.source.server import SourceServer
from transport.state.encoded import Encoded, encode
from transport.state.files import open_file
from transport.state.folders import open_folder
from transport.state.manifest import DEFAULT_CHUNK, MAX_CHUNK, MIN_CHUNK, check_sendable
from transport.state.staging import wait_for_device
from transport.threadpool import ThreadPool

_WILDCARDS = ("", "0.0.0.0", "::")
_MAX_ANSWER = 1 << 30
_READY_THREADS = 4
"""The number of threads to start in advance when `offer` or `fetch_offer` is called.

These calls usually precede a fetch during which training is paused. That fetch should not have to wait for
threads to start.
"""


class HTTPTransport(Closing):
    """Serve and fetch states over HTTP/1.1; see `Transport` for the methods.

    Args:
        token: the shared secret, which is sent with every request. For a secret that is known only later,
            pass a callable; all requests are refused while it returns an empty string.
        hides_token: whether to keep the token off the network. A fetch then sends each source a substitute
            that works only at that source's address, and accepts data only from a source that proves that it
            knows the token. The sources need this option too, and you must pass their exact `address` to
            `fetch`. Such a source still accepts the token itself from other clients.
        bind, port: the address to listen on; port 0 picks a free port.
        advertise: the host name or `host:port` at which peers reach this process, if it differs from `bind`.
        streams: the number of connections of one fetch, spread over its sources. Each source gets at least
            one connection, and a source on this host gets at most one per core.
        chunk_bytes: the number of bytes per checksum.
        stall_s: the seconds without data after which a source's byte range is reassigned to other sources.
        min_rate: the rate in bytes per second below which a warning names a source as slow; 0 disables it.
        linger_s: how many seconds unfinished fetches may continue after `withdraw`. They read from a copy of
            the data that they still need. With 0, no copy is made.
        same_host: whether processes of the same user on this host read each other's memory directly instead
            of using the network stack. This is not used with TLS.
        drain_s: without `linger_s`, the seconds that `withdraw` waits for running responses before it closes
            their connections.
        server_ssl, client_ssl: TLS contexts; with `server_ssl` the address begins with `https`.
    """

    def __init__(
        self,
        *,
        token: str | Callable[[], str],
        bind: str = "127.0.0.1",
        port: int = 0,
        advertise: str | None = None,
        streams: int = 4,
        chunk_bytes: int = DEFAULT_CHUNK,
        stall_s: float = 3.0,
        min_rate: float = 0.0,
        linger_s: float = 30.0,
        drain_s: float = 0.5,
        same_host: bool = True,
        server_ssl: ssl.SSLContext | None = None,
        client_ssl: ssl.SSLContext | None = None,
        limits: Limits | None = None,
        hides_token: bool = False,
    ) -> None:
        if isinstance(token, str):
            _check_token(token)
        if not MIN_CHUNK <= chunk_bytes <= MAX_CHUNK:
            raise ValueError(f"chunk_bytes must be between {MIN_CHUNK} and {MAX_CHUNK}, not {chunk_bytes}")
        if streams < 1 or stall_s <= 0 or drain_s < 0 or linger_s < 0:
            raise ValueError("streams and stall_s must be positive, and drain_s and linger_s must be >= 0")
        if advertise is None and bind in _WILDCARDS:
            raise ValueError(
                f"peers cannot connect to the wildcard address {bind!r}; set `advertise` to the host name "
                "at which they can reach this process"
            )
        self._token: Callable[[], str] = (lambda: token) if isinstance(token, str) else token
        self._chunk_bytes = chunk_bytes
        self._drain_s = drain_s
        self._linger_s = linger_s
        self._streams = streams
        self._stall_s = stall_s
        self._client_ssl = client_ssl
        self._min_rate = min_rate
        self.hides_token = hides_token
        self._same_host = same_host
        self.answerers: list[Callable[[str], bytes]] = []
        """The functions that answer a peer's `ask`. They run on a server thread, and must return promptly."""
        self._board = Publications(lambda question: self.answer(question))  # A script may replace `answer`.
        self.offer({})
        self._spare: torch.Tensor | None = None
        """A buffer that is left over from the last `publish(..., snapshot=True)`.

        The next snapshot is copied into it, which avoids a new allocation.
        """
        self.sender: Sender | None = None
        """An optional function that sends the published state over a process group instead of HTTP.

        It is called when another process asks for that kind of transfer. `DistributedTransport` sets it.
        """
        self._lock = threading.Lock()
        self._fetches: set[Fetch | ShardedFetch] = set()
        self._unwanted = ""
        """The version that was most recently passed to `abort`.

        A fetch of that version fails even if the fetch starts after the abort.
        """
        self._closed = False
        self._pool = ThreadPool()
        service = Service(
            board=self._board,
            token=self._token,
            substitute=lambda: (
                token_for(self._token(), self.address) if self.hides_token and self._token() else ""
            ),
            prove=lambda challenge: proof_of(self._token(), self.address, challenge),
            limits=limits or Limits(),
            tls=server_ssl,
            same_host=same_host and server_ssl is None,
        )
        self._listen = partial(SourceServer, service, self._pool)
        self._scheme = "http" if server_ssl is None else "https"
        self._server = self._listen(bind=bind, port=port)
        self._host = advertise or bind

    @property
    def address(self) -> str:
        """The URL at which peers reach this transport as a source."""
        return f"{self._scheme}://{_netloc(self._host, self._server.port)}"

    def move(self, bind: str, advertise: str | None = None) -> None:
        """Listen on another address of this host, and close the connections to the old address.

        The transport picks a free port, so read `address` again afterwards.
        """
        self._check_open()
        before = self._server
        self._server = self._listen(bind=bind, port=0)
        self._host = advertise or bind
        before.close()

    @property
    def chunk_bytes(self) -> int:
        """The number of bytes per checksum in the states that this transport serves."""
        return self._chunk_bytes

    def offer(self, tensors: Mapping[str, Offered]) -> None:
        """Let peers copy these tensors with `fetch_offer` while this process keeps using them.

        Each call replaces the tensors of the previous call. `publish` and `withdraw` do not affect them.
        """
        self._board.offer = publication_of(tensors, self._chunk_bytes)
        if tensors:
            self._pool.reserve(_READY_THREADS)

    def publish(self, version: str, state: object, *, snapshot: bool = False, in_use: bool = False) -> None:
        """Make `state` available to peers under the name `version` until `withdraw` is called.

        By default the tensors are not copied, so do not modify them before `withdraw`. With `snapshot=True`,
        peers read a copy instead, and the tensors may be modified immediately. Later snapshots reuse the
        buffer of that copy.

        Pass `in_use=True` if this process keeps computing on a GPU without changing the tensors. They are
        then read on a CUDA stream of their own, so that the peers do not wait for that work.
        """
        self._check_open()
        self.withdraw()
        encoded = encode(state, version=version, chunk_bytes=self._chunk_bytes)
        check_sendable(encoded.manifest)
        self._put(encoded, snapshot=snapshot, in_use=in_use)

    def forward(self, version: str, state: object, *, snapshot: bool = False) -> None:
        """Publish the result of a fetch under a new name, and keep serving that fetch's other `joiners`."""
        self._check_open()
        encoded = encode(state, version=version, chunk_bytes=self._chunk_bytes)
        self._put(encoded, snapshot=snapshot)

    def publish_file(self, version: str, path: str | Path) -> None:
        """Memory-map a safetensors file, and make its tensors available to peers until `withdraw`.

        The file must not change while it is published. The HTTP path `/v1/<version>/state.safetensors`
        returns the file byte for byte.
        """
        self._check_open()
        self.withdraw()
        self._put(open_file(path, version=version, chunk_bytes=self._chunk_bytes))

    def publish_folder(self, version: str, path: str | Path) -> None:
        """Make the files in a folder and its subfolders available to peers until `withdraw`.

        The files must not change while they are published.
        """
        self._check_open()
        self.withdraw()
        self._put(open_folder(path, version=version, chunk_bytes=self._chunk_bytes))

    def _put(self, encoded: Encoded, *, snapshot: bool = False, in_use: bool = False) -> None:
        for device in encoded.devices:
            wait_for_device(device)  # queued kernels may still write to the state
        views = encoded.views_in_use if in_use and not encoded.on_cpu else encoded.views
        memory = Memory(views, on_cpu=encoded.on_cpu, tensors=encoded.tensors)
        if snapshot:
            spare = self._spare
            self._spare = None
            memory = copy_of(encoded.size, [(0, encoded.views(0, encoded.size))], spare)
        self._board.put(Publication(encoded.manifest, memory, sender=self.sender))

    def withdraw(self, *, keep: bool = True) -> None:
        """Stop publishing the state, and wait until no peer is reading its tensors.

        A peer may be in the middle of a download. This method then copies the data that the peer still needs,
        and the download continues from the copy. With `keep=False`, the peer is disconnected instead. Calling
        this method again has no effect.
        """
        self._withdraw(whole=True, keep=keep)

    def _withdraw(self, *, whole: bool, keep: bool = True) -> None:
        """Stop serving data to other processes.

        The chunks that this process has downloaded and is passing on to others are always withdrawn. If
        `whole` is true, the state that was passed to `publish` is withdrawn too.
        """
        for publication in self._board.retire(whole=whole):
            may_linger = keep and self._linger_s > 0 and not self._closed and publication.whole
            if publication.withdraw(self._drain_s, keep=may_linger):
                self._board.linger(publication, self._linger_s)
            else:
                self._board.remove(publication)
                if publication.memory.copy is not None and not self._closed:
                    self._spare = publication.memory.copy

    def fetch(
        self,
        sources: Sequence[str],
        version: str,
        into: object,
        *,
        deadline_s: float,
        progress: Callable[[Progress], None] | None = None,
        joiners: Sequence[str] = (),
        reuse: bool = False,
        in_use: bool = False,
    ) -> object:
        """Download a state from `sources` directly into the tensors of `into`, and return the whole state.

        If a source has not published anything yet, the call waits for it. A source that has published a
        different version is not used.

        Several processes that download the same version at once can get chunks of it from each other. To
        enable that, pass all of their addresses as `joiners`. The others may then read from the tensors of
        `into`, even after this call returns, until you call `withdraw`.

        With `in_use=True`, GPU tensors are written on a CUDA stream of their own while other threads compute.
        Wait for your own writes to `into` first. All copies have completed when the call returns.
        """
        settings = replace(self._settings(deadline_s, progress, reuse), in_use=in_use)
        fetch = Fetch(
            sources, version, into, settings, joiners=joiners, own=self.address, serve=self._board.put
        )
        if joiners:
            self._withdraw(whole=False)  # stop serving the chunks of the previous fetch
        try:
            return self._run(fetch)
        except BaseException:
            if joiners:
                self._withdraw(whole=False)
            raise

    def fetch_shards(
        self,
        shards: Sequence[Sequence[str]],
        version: str,
        into: object,
        *,
        deadline_s: float,
        progress: Callable[[Progress], None] | None = None,
        reuse: bool = False,
    ) -> object:
        """Receive this rank's shard of a sharded state into `into`, resharding it if necessary.

        `shards` has one entry for each rank of the sending replica. Each entry lists the addresses of the
        processes that hold that rank's shard.

        The DTensors (FSDP2) in `into` must already exist. They may be sharded differently than at the
        sources, or may be unsharded. Only the bytes that this rank needs are fetched. Contiguous slices are
        received directly in place. With `reuse`, such slices are not fetched if `into` already holds them.
        """
        settings = self._settings(deadline_s, progress, reuse)
        prefer = zlib.crc32(self.address.encode())  # spreads the ranks over the sources
        return self._run(ShardedFetch(shards, version, into, settings, prefer=prefer))

    def fetch_offer(
        self,
        source: str,
        into: Mapping[str, torch.Tensor],
        *,
        deadline_s: float,
        progress: Callable[[Progress], None] | None = None,
        before_write: Callable[[], None] = lambda: None,
        unless: str = "",
        verify: bool = True,
        pieces: Mapping[str, range] | None = None,
        paced: bool = True,
    ) -> tuple[str, list[str]]:
        """Download the tensors that a source has passed to `offer`, while the source keeps using them.

        Each tensor is written to the flat uint8 tensor of the same name and size in `into`. Only the chunks
        that differ are sent. `before_write` is called before `into` is first modified.

        The source may change its tensors at any time, so the copy may be outdated. The copy still saves time,
        because a later `fetch` with `reuse` downloads only what has changed.

        Return the id of the source's offer, and the names of the tensors that now match. To skip an offer
        that was already copied, pass its id as `unless`.

        With `verify=False`, a tensor that changes during the download is accepted as it was read. With
        `paced`, the download leaves room on the network for other traffic.

        `pieces` maps a tensor's name to the numbers of the chunks to download, each of `chunk_bytes` bytes.
        Those chunks are downloaded without any comparison. On a GPU, they are written on a stream of their
        own, so wait for your own writes to `into` first.
        """
        self._pool.reserve(_READY_THREADS)
        settings = replace(self._settings(deadline_s, progress, False), stream=None, to_device=False)
        settings = replace(settings, verifies=verify, paced=paced, min_rate=0.0 if pieces else self._min_rate)
        fetch = OfferFetch(source, into, settings, before_write=before_write, unless=unless, pieces=pieces)
        return cast("tuple[str, list[str]]", self._run(fetch))

    def answer(self, question: str) -> bytes:
        """Return the first answer of the `answerers` that is not empty."""
        return next(filter(None, (answer(question) for answer in self.answerers)), b"")

    def ask(self, source: str, question: str) -> bytes:
        """Return the result of the function `answer` of the transport at the address `source`.

        Raise `SourceError` if the source cannot be reached, or is silent for `stall_s` seconds.
        """
        try:
            with closing(self._make_link("", source, self._check_open)) as link:
                return checked_body(link, ask(link, OFFER, f"answer?to={quote(question)}"), _MAX_ANSWER)
        except TROUBLE as error:
            raise SourceError(f"{source} did not answer: {error!r}", {source: repr(error)}) from error

    def _settings(
        self, deadline_s: float, progress: Callable[[Progress], None] | None, reuse: bool
    ) -> FetchSettings:
        _check_token(self._token())
        return FetchSettings(
            make_link=partial(self._make_link, secrets.token_hex(8)),
            pool=self._pool,
            streams=self._streams,
            stall_s=self._stall_s,
            min_rate=self._min_rate,
            deadline_s=deadline_s,
            progress=progress,
            reuse=reuse,
        )

    def _run(self, fetch: Fetch | ShardedFetch) -> object:
        """Run a fetch and return its result. While it runs, `abort` can stop it."""
        with self._lock:
            self._check_open()
            if fetch.version == self._unwanted:
                raise _aborted(fetch.version)
            self._fetches.add(fetch)
        try:
            return fetch.run()
        finally:
            with self._lock:
                self._fetches.discard(fetch)

    def abort(self, version: str = "") -> None:
        """Make a fetch that runs in another thread fail immediately with `TransportAborted`.

        With `version`, abort only a fetch of that version, even if it starts after this call.
        """
        with self._lock:
            self._unwanted = self._unwanted if version == OFFER else version
            fetches = [fetch for fetch in self._fetches if version in ("", fetch.version)]
        for fetch in fetches:
            fetch.abort(_aborted(fetch.version))

    def close(self) -> None:
        """Stop serving, abort running fetches, and release all sockets and threads. Idempotent."""
        with self._lock:
            if self._closed:
                return
            self._closed = True
        self.abort()
        self.withdraw()
        self._board.close()
        self._server.close()
        self._pool.close()

    def _make_link(self, fetch: str, address: str, check: Callable[[], None]) -> Link:
        kind = NearLink if self._same_host else Link
        return kind(
            address,
            self._token(),
            tls=self._client_ssl,
            stall_s=self._stall_s,
            check=check,
            fetch=fetch,
            hides_token=self.hides_token,
        )

    def _check_open(self) -> None:
        if self._closed:
            raise TransportError("this transport is closed")


def _aborted(version: str) -> TransportAborted:
    return TransportAborted(f"the fetch of version {version!r} was aborted")


def _check_token(token: str) -> None:
    if not token or not token.isascii() or not token.isprintable() or token != token.strip():
        raise ValueError("the token must be non-empty printable ASCII without leading or trailing spaces")


def _netloc(host: str, port: int) -> str:
    host = host.rpartition("://")[2].rstrip("/")
    if host.startswith("[") or host.count(":") == 1:
        return host if host.rpartition("]")[2].count(":") else f"{host}:{port}"
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
