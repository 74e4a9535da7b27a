"""Compute the response to each HTTP request.

This module uses no sockets: it maps a request to a response, whose body is either a short message or a byte
range of the published tensors. All routes are under `/v1/<version>/`, where the version is percent-encoded:

    manifest[?hashes=0|1]    the description of the state; see `state/manifest.py`
    hashes?first=a&last=b    the checksums of chunks a up to b, 16 bytes each
    state.safetensors        the whole state as a file
    data                     the data section as it lies in memory, which is identical at all sources
    rows?at=...              slices of tensors (see `rows.py`); their checksum with `&digest=1`,
                             or one checksum per slice with `&digest=each`
    sent?group=g&to=r&tag=t  no data; sends the data section to a rank of a process group (see `pg.py`)
    pieces?of=c&first=a      the checksums of the chosen pieces from piece a on; see `state/pieces.py`
    probes?of=c&first=a      the same, but each checksum covers only a few bytes of its piece
    sums?of=c&first=a        like `pieces`, but computed on the tensors' device; see `state/sums.py`
    have?known=n             a bitmap of the available chunks, once there are more than n
    answer?to=q              the application's answer to the question q; see `HTTPTransport.ask`

A process that is still fetching the state serves only two routes: `have`, and `data` for its verified chunks.
With `?part=c`, the routes `data`, `hashes` and `sent` serve only the chosen pieces, concatenated. On any
route, `?wait=s` waits up to `s` seconds for a state to be published, and the header `x-challenge` requests
the header `x-proof`.
"""

from __future__ import annotations

import hashlib
import hmac
import json
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import compress
from typing import Final
from urllib.parse import parse_qs, quote, unquote, urlsplit

import xxhash

from transport.source import rows
from transport.source.publication import Content, Publication, Publications
from transport.source.visits import FETCH, HAVE
from transport.state.dense import dense_size, is_dense
from transport.state.encoded import file_header
from transport.state.pieces import parse_choice
from transport.wire import BadHead, parse_head

MAX_WAIT_S: Final = 30.0
MAX_HASHES: Final = 4096
CHECKSUM: Final = "x-checksum-xxh3-128"
"""The HTTP header that carries a checksum of the response body.

Tensor data has its own checksums, one per chunk. This header protects other responses, such as the manifest.
"""

CHALLENGE: Final = "x-challenge"
PROOF: Final = "x-proof"
"""The HTTP header in which a source answers a client's `CHALLENGE`, to show that it knows the token."""

REASONS: Final = {
    200: "OK", 206: "Partial Content", 304: "Not Modified", 400: "Bad Request", 401: "Unauthorized",
    404: "Not Found", 405: "Method Not Allowed", 412: "Precondition Failed",
    416: "Range Not Satisfiable", 431: "Request Header Fields Too Large", 503: "Service Unavailable",
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Request:
    """The parts of an HTTP request that the routes use."""

    method: str
    path: str
    query: dict[str, str]
    headers: dict[str, str]

    @property
    def keep_alive(self) -> bool:
        """Return True if the client may send another request on this connection."""
        return self.headers.get("connection", "").lower() != "close"


@dataclass(slots=True)
class Response:
    """An HTTP response.

    `body` is sent first. If `content` is set, the bytes `start` to `end` of `content` follow.
    """

    status: int
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""
    content: Content | None = None
    start: int = 0
    end: int = 0
    close: bool = False
    asked: Publication | None = None
    """The published state that the client asked about.

    The server uses it to track which clients are downloading that state.
    """
    converted: tuple[int, int] | None = None
    """The byte range of the tensor data to send, when the client downloads a safetensors file.

    It is set only if the file's bytes differ from the bytes in memory, as with tied weights. With None,
    `content` is sent without conversion.
    """
    afterwards: Callable[[Callable[[], bool]], None] = lambda is_gone: None
    """A function that the server calls after sending this response, even if sending has failed.

    The connection stays open during the call. The function receives a callback that returns whether the
    client has disconnected.
    """

    @property
    def content_length(self) -> int:
        """Return the number of bytes in the body."""
        start, end = self.converted or (self.start, self.end)
        return len(self.body) + end - start


def parse_request(raw: bytes) -> Request:
    """Parse a request line and its headers; raise `BadHead` if this server does not accept the request."""
    first, headers = parse_head(raw)
    parts = first.split(" ")
    if len(parts) != 3 or parts[2] not in ("HTTP/1.1", "HTTP/1.0") or not parts[1].startswith("/"):
        raise BadHead("malformed request line")
    if headers.get("content-length", "0") != "0" or "transfer-encoding" in headers:
        raise BadHead("a request must not have a body")
    if parts[2] == "HTTP/1.0":
        headers["connection"] = "close"
    try:
        url = urlsplit(parts[1])
        query = {k: v[-1] for k, v in parse_qs(url.query, max_num_fields=16).items()}
    except ValueError as error:
        raise BadHead("malformed path or query") from error
    return Request(parts[0], url.path, query, headers)


def token_for(token: str, address: str) -> str:
    """Return a substitute for `token` that only the source at `address` accepts."""
    return hmac.digest(f"source {token}".encode(), urlsplit(address).netloc.encode(), "sha256").hex()


def proof_of(token: str, address: str, challenge: str) -> str:
    """Return the answer of the source at `address` to a challenge. No substitute reveals that answer."""
    return token_for(f"{token}\n{challenge}", address)  # A token has no line break.


def authorized(request: Request, token: str) -> bool:
    """Return True if the request has the server's token. The comparison takes constant time."""
    scheme, _, given = request.headers.get("authorization", "").partition(" ")
    if not token:
        return False  # The server does not know its token yet.
    # Compare digests, so that timing does not reveal even the length of the token.
    ours = hashlib.sha256(token.encode()).digest()
    theirs = hashlib.sha256(given.strip().encode("latin-1", "replace")).digest()
    return hmac.compare_digest(ours, theirs) and scheme.lower() == "bearer"


def error(status: int, message: str, *, close: bool = False, **extra: str | None) -> Response:
    """Return an error response with a JSON body that describes the problem."""
    body = json.dumps({"error": message, **extra}).encode()
    return Response(status, {"Content-Type": "application/json"}, body, close=close)


def respond(request: Request, token: str, board: Publications) -> Response:
    """Return the response to a request. Raise `Withdrawn` if the state is withdrawn in the meantime."""
    if not authorized(request, token):
        return error(401, "the token is missing or wrong", close=True)
    if request.method not in ("GET", "HEAD"):
        response = error(405, "only GET and HEAD are allowed", close=True)
        response.headers["Allow"] = "GET, HEAD"
        return response
    parts = request.path.split("/")
    if len(parts) != 4 or parts[:2] != ["", "v1"] or parts[3] not in ("answer", *_ROUTES):
        return error(404, "no such path; try /v1/<version>/manifest")
    version = unquote(parts[2])
    what = parts[3]
    if what == "answer":
        return _checked(board.answer(request.query.get("to", "")))
    fetch = request.headers.get(FETCH, "")
    publication = board.wait(version, _wait_s(request), fetch=fetch, partial=what in ("have", "data"))
    if publication is None:
        return error(404, "nothing is published", latest=None)
    if publication.version != version:
        return error(412, "another version is published", latest=publication.version)
    route = partial(_part, what) if "part" in request.query else _ROUTES[what]
    response = route(request, publication)
    response.asked = publication
    return response


def _part(what: str, request: Request, publication: Publication) -> Response:
    # `Visits` counts the chunks of the whole state. It keeps all of them for a fetch that lists none.
    if what not in _PART_ROUTES or not request.headers.get(FETCH) or HAVE in request.headers:
        return error(
            400,
            f"a request with `part` must use the route data, hashes or sent, "
            f"must have the header {FETCH}, and must not have the header {HAVE}",
        )
    try:
        part = publication.part(request.query["part"])
    except ValueError as why:
        return error(400, str(why))
    return _PART_ROUTES[what](request, part)


def _wait_s(request: Request) -> float:
    try:
        wait_s = float(request.query.get("wait", "0"))
    except ValueError:
        return 0.0
    return min(wait_s, MAX_WAIT_S) if wait_s > 0 else 0.0


def _manifest(request: Request, publication: Publication) -> Response:
    asked = request.query.get("hashes", "1")
    with publication.memory.reading(lambda: None) as memory:
        raw = publication.manifest_json(memory, hashes={"0": False, "1": True}.get(asked))
    return _checked(raw, "application/json")


def _hashes(request: Request, publication: Content) -> Response:
    total = publication.manifest.num_chunks
    try:
        first, last = int(request.query.get("first", "0")), int(request.query.get("last", str(total)))
    except ValueError:
        return error(400, "the query parameters `first` and `last` must be integers")
    if not 0 <= first <= last <= total or last - first > MAX_HASHES:
        return error(
            400, f"`first` and `last` must select at most {MAX_HASHES} chunks in the range 0 to {total}"
        )
    with publication.memory.reading(lambda: None) as memory:
        raw = publication.hashes(first, last, memory)
    return _checked(raw)


def _pieces(request: Request, publication: Publication, *, kind: str) -> Response:
    pieces = publication.pieces
    etag = publication.manifest.etag
    if not _lists(request.headers.get("if-match", "*"), etag):
        return _differs(publication, etag)
    try:
        chosen = parse_choice(request.query.get("of", ""), len(pieces))
        first = max(0, int(request.query.get("first", "0")))
    except ValueError as why:
        return error(400, str(why)[:200])
    with publication.memory.reading(lambda: None) as memory:
        wanted = compress(pieces[first:], chosen[first:])
        if kind == "sums":
            return _checked(publication.piece_sums(wanted, memory))
        return _checked(publication.piece_hashes(wanted, memory, probes=kind == "probes"))


def _checked(raw: bytes, kind: str = "application/octet-stream") -> Response:
    """Return a response with the checksum of its body in a header."""
    return Response(200, {"Content-Type": kind, CHECKSUM: xxhash.xxh3_128_hexdigest(raw)}, raw)


def _data(request: Request, publication: Content) -> Response:
    return _ranged(request, publication, publication.manifest.etag)


def _sent(request: Request, publication: Content) -> Response:
    """Handle a client's request to get the state over a process group instead of HTTP.

    This starts the transfer. The response body is this process's rank in the group. The body is empty if the
    state cannot be sent that way.
    """
    manifest = publication.manifest
    query = request.query
    if not _lists(request.headers.get("if-match", "*"), manifest.etag):
        return _differs(publication, manifest.etag)
    try:
        to, tag = int(query.get("to", "")), int(query.get("tag", ""))
    except ValueError:
        return error(400, "the query parameters `to` and `tag` must be integers")
    send = publication.sender
    sending = None if send is None else send(publication, query.get("group", ""), to, tag)
    if sending is None:
        return _checked(b"")
    response = _checked(str(sending.rank).encode())
    response.afterwards = sending.run
    response.close = True
    return response


def _rows(request: Request, publication: Publication) -> Response:
    manifest = publication.manifest
    if not _lists(request.headers.get("if-match", "*"), manifest.etag):
        return _differs(publication, manifest.etag)
    try:
        items = rows.parse(request.query.get("at", ""), manifest.size)
    except ValueError as why:
        return error(400, str(why))
    if not all(publication.has(item.offset, item.end) for item in items):
        return error(404, "some of the requested bytes are no longer served", latest=None)
    with publication.memory.reading(lambda: None) as memory:
        if request.query.get("digest") == "each":
            return _checked(b"".join(xxhash.xxh3_128_digest(rows.gather([i], memory.views)) for i in items))
        raw = rows.gather(items, memory.views)
    if request.query.get("digest") == "1":
        return _checked(xxhash.xxh3_128_digest(raw))
    return Response(200, {"Content-Type": "application/octet-stream"}, raw)


def _file(request: Request, publication: Publication) -> Response:
    # The file header contains the state's scalar values, which differ between versions with the same layout.
    etag = f"{publication.manifest.etag}.{quote(publication.version, safe='')}"
    return _ranged(request, publication, etag, file_header(publication.manifest))


def _have(request: Request, publication: Publication) -> Response:
    try:
        known = int(request.query.get("known", "-1"))
    except ValueError:
        return error(400, "the query parameter `known` must be an integer")
    response = _checked(publication.have(known, _wait_s(request)))
    response.headers["ETag"] = f'"{publication.manifest.etag}"'
    return response


_PART_ROUTES: Final[dict[str, Callable[[Request, Content], Response]]] = {
    "hashes": _hashes,
    "data": _data,
    "sent": _sent,
}
_ROUTES: Final[dict[str, Callable[[Request, Publication], Response]]] = {
    **_PART_ROUTES,
    "manifest": _manifest,
    **{kind: partial(_pieces, kind=kind) for kind in ("pieces", "probes", "sums")},
    "rows": _rows,
    "state.safetensors": _file,
    "have": _have,
}


def _differs(publication: Content, etag: str) -> Response:
    response = error(412, "the content differs from the one expected", latest=publication.version)
    response.headers["ETag"] = f'"{etag}"'
    return response


def _ranged(request: Request, publication: Content, etag: str, header: bytes = b"") -> Response:
    """Respond with the bytes of `header` followed by the state's data.

    If the request names a byte range, send only that range of the concatenated bytes. Conditional request
    headers such as `If-Match` are handled as RFC 9110 specifies.
    """
    manifest = publication.manifest
    converts = bool(header) and not is_dense(manifest)
    size = len(header) + (dense_size(manifest) if converts else manifest.size)
    headers = {"ETag": f'"{etag}"', "Accept-Ranges": "bytes", "Content-Type": "application/octet-stream"}
    given = request.headers
    if "if-match" in given and not _lists(given["if-match"], etag):
        return _differs(publication, etag)
    if "if-none-match" in given and _lists(given["if-none-match"].replace("W/", ""), etag):
        return Response(304, headers)
    start = 0
    end = size
    status = 200
    spec = given.get("range")
    if (
        spec is not None
        and request.method == "GET"
        and given.get("if-range", headers["ETag"]) == headers["ETag"]
    ):
        wanted = parse_range(spec, size)
        if wanted is not None and not wanted:
            response = error(416, f"the requested range is outside the content, which has {size} bytes")
            response.headers["Content-Range"] = f"bytes */{size}"
            return response
        if wanted is not None:
            start, end = wanted
            status = 206
            headers["Content-Range"] = f"bytes {start}-{end - 1}/{size}"
    before = len(header)
    at = max(0, start - before)
    stop = max(0, end - before)
    if converts:
        return Response(
            status, headers, header[start:end], publication, 0, manifest.size, converted=(at, stop)
        )
    return Response(status, headers, header[start:end], publication, at, stop)


def _lists(condition: str, etag: str) -> bool:
    return condition.strip() == "*" or f'"{etag}"' in (tag.strip() for tag in condition.split(","))


def parse_range(spec: str, size: int) -> tuple[int, int] | tuple[()] | None:
    """Parse an HTTP `Range` header that names one byte range, and return the range as `(start, end)`.

    The result is `()` if the range lies outside the content, and None if the header should be ignored.
    """
    unit, _, span = spec.partition("=")
    first, dash, last = span.strip().partition("-")
    if unit.strip().lower() != "bytes" or not dash or "," in span or len(span) > 40:
        return None
    first, last = first.strip(), last.strip()
    if any(text and not (text.isascii() and text.isdecimal()) for text in (first, last)):
        return None
    if not first:
        if not last:
            return None
        count = min(int(last), size)
        return (size - count, size) if count else ()
    start = int(first)
    end = size if not last else int(last) + 1
    if end <= start and last:
        return None
    return (start, min(end, size)) if start < size else ()
