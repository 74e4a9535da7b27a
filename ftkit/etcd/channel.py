"""Send requests to etcd: choose the server, retry with backoff, authenticate, and translate gRPC errors.

This module wraps the client of the `etcd3` package and does not interpret the requests. Only this module,
`client.py` and `watch.py` use etcd3 or grpc.
"""

from __future__ import annotations

import logging
import re
import ssl
import threading
import time
from collections.abc import Callable
from typing import Any

import tenacity

from ftkit.config.values import USUAL_PLACE
from ftkit.errors import ConfigError, EtcdAuthError, EtcdError, EtcdNoSpace, EtcdUnavailable
from ftkit.etcd.compat import load_etcd3
from ftkit.etcd.settings import EtcdSettings

etcd3 = load_etcd3()
rpc = etcd3.etcdrpc

import grpc as grpc  # noqa: E402 - only after etcd3, whose import may have to be prepared

logger = logging.getLogger(__name__)

_OPTIONS: list[tuple[str, int]] = [
    ("grpc.min_reconnect_backoff_ms", 500),  # this is also the time limit of the handshake
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.keepalive_time_ms", 6000),  # etcd rejects pings that are less than 5 s apart
    ("grpc.keepalive_timeout_ms", 2000),
    ("grpc.http2.ping_timeout_ms", 2000),  # newer gRPC releases use this limit, 60 s by default
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.max_receive_message_length", -1),  # the listing of a large job exceeds the default of 4 MB
    ("grpc.max_send_message_length", -1),
    ("grpc.use_local_subchannel_pool", 1),  # a rebuilt channel must not inherit the broken connection
    ("grpc.enable_http_proxy", 0),  # a proxy meant for downloads must not catch connections to etcd
]

_ATTEMPT_S = 1.5
"""The number of seconds to wait for an etcd server's response before trying the next server.

The limit applies only if several servers are configured.
"""

_NONE_AT_ALL = (
    "set FTKIT_ETCD to your etcd, or let `ftkit launch` start one and print its address; "
    "with FTKIT_ALONE=1 a script runs without etcd"
)
"""The hint that is shown if the default etcd address has never answered.

The user has then probably not configured an etcd address.
"""

_STALE_TOKEN = ("invalid auth token", "revision of auth store is old", "user name is empty")
"""The errors with which etcd demands a new token.

Either the token has expired, or authentication was enabled after the client connected.
"""

_NO_AUTH = "none"
"""The value that is stored instead of a login token if etcd has authentication disabled.

An empty token would make the client try to log in again for every request.
"""


class LeaseLost(EtcdError):
    """A request used an etcd lease that has expired or was revoked.

    A lease is a timer that the client must keep renewing. When the lease ends, etcd deletes the keys that are
    attached to it.
    """


class Compacted(EtcdError):
    """etcd cannot return its data as of the requested revision.

    A revision is a numbered point in etcd's history. Either etcd has already discarded that part of its
    history (compaction), or the revision does not exist yet.
    """


class _StaleToken(EtcdAuthError):
    """The authentication token has expired, and a new token can be requested."""


class Unsent(EtcdUnavailable):
    """No server could be reached, so the request has certainly not been carried out."""


def translate(error: grpc.RpcError, where: str) -> EtcdError:
    """Convert a gRPC error to an ftkit error whose message says what to do."""
    code = error.code()
    text = (error.details() or "").removeprefix("etcdserver: ")
    if any(phrase in text for phrase in _STALE_TOKEN):
        if "user name is empty" in text:
            return _StaleToken(f"etcd at {where} requires authentication: set FTKIT_ETCD_USER=user:password")
        return _StaleToken(f"etcd at {where} refused the token ({text}); check user and password")
    if code is grpc.StatusCode.RESOURCE_EXHAUSTED and "space exceeded" in text:
        return EtcdNoSpace(
            f"etcd at {where}: the database is full (NOSPACE alarm); compact it "
            "(`etcdctl compact <revision>`), defragment it (`etcdctl defrag`), "
            "then clear the alarm (`etcdctl alarm disarm`)"
        )
    if code in (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED):
        return EtcdAuthError(
            f"etcd at {where} denies access ({text}); grant the user readwrite on /ftkit/<job>/"
        )
    if "authentication failed" in text:
        return EtcdAuthError(f"etcd at {where} refused user and password ({text})")
    if code is grpc.StatusCode.NOT_FOUND and "lease" in text:
        return LeaseLost(f"etcd at {where}: {text}")
    if code is grpc.StatusCode.OUT_OF_RANGE:
        return Compacted(f"etcd at {where}: {text}")
    if code is grpc.StatusCode.UNAVAILABLE and (
        "failed to connect" in text or "name resolution" in text.lower()
    ):
        if "CERTIFICATE_VERIFY_FAILED" in text or "Peer name" in text:
            return EtcdAuthError(
                f"the certificate of etcd at {where} is not trusted ({text}); check the CA file"
            )
        why = re.sub(r"^failed to connect to all addresses; last error: \w+: \S+: ", "", text)
        return Unsent(f"no etcd server at {where} can be reached ({why})")
    if code in (grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.FAILED_PRECONDITION):
        return EtcdError(f"etcd at {where} refused the request: {text}")
    return EtcdUnavailable(f"etcd at {where} did not answer ({code.name}: {text})")


class Channel:
    """A thread-safe gRPC channel to one etcd server, which switches to the next server after a failure."""

    def __init__(self, settings: EtcdSettings) -> None:
        self.settings = settings
        self.where = ", ".join(settings.endpoints)
        self.heard = 0.0
        """The monotonic time of the last response from any server, or 0 if there has been none."""
        self._lock = threading.Lock()
        self._client: Any = None
        self._token = ""
        self._turn = 0
        """The number of times that the connection was dropped in favor of the next server.

        This number, modulo the number of endpoints, selects the server to use.
        """
        self._timeouts = 0
        """The number of consecutive requests that timed out."""
        self._closed = False

    @property
    def endpoint(self) -> str:
        """The URL of the server that the next request goes to."""
        return self.settings.endpoints[self._turn % len(self.settings.endpoints)]

    def close(self) -> None:
        """Close the channel; calls in flight end with an error."""
        with self._lock:
            self._closed = True
            client, self._client = self._client, None
        if client is not None:
            client.close()

    # -- calls -------------------------------------------------------------------------------------

    def call(
        self,
        method: Callable[[Any], Any],
        request: Any,
        *,
        idempotent: bool = True,
        timeout_s: float | None = None,
    ) -> Any:
        """Send one request to etcd, and return the response.

        `method` is a function that takes the etcd3 client and returns the gRPC method to call. `idempotent`
        says whether the request is safe to execute twice. Such a request is retried if etcd is unavailable.
        Other requests are retried only if they never reached a server.
        """
        deadline = time.monotonic() + (self.settings.timeout_s if timeout_s is None else timeout_s)
        try:  # The first attempt skips tenacity, whose 0.3 ms matter when a death is reported within 10 ms.
            return self._send(method, request, deadline, idempotent)
        except EtcdUnavailable as error:
            if self._closed or not (idempotent or isinstance(error, Unsent)):
                raise
        return tenacity.Retrying(
            retry=tenacity.retry_if_exception_type(EtcdUnavailable if idempotent else Unsent),
            wait=tenacity.wait_random_exponential(multiplier=0.02, max=0.5),
            stop=lambda _: self._closed or time.monotonic() >= deadline,
            reraise=True,
        )(self._send, method, request, deadline, idempotent)

    def _send(self, method: Callable[[Any], Any], request: Any, deadline: float, idempotent: bool) -> Any:
        """Send one request to whichever server the channel is connected to."""

        def once() -> Any:
            client, metadata = self.client()
            left = max(0.05, deadline - time.monotonic())
            if idempotent and len(self.settings.endpoints) > 1:
                left = min(left, _ATTEMPT_S)
            return self._answer(client, lambda: method(client)(request, timeout=left, metadata=metadata))

        try:
            response = once()
        except _StaleToken:  # etcd has not executed the request, so even a transaction can be sent again.
            if not self.settings.user:
                raise
            response = once()
        self.answered()
        return response

    def _answer(self, client: Any, call: Callable[[], Any]) -> Any:
        try:
            return call()
        except grpc.RpcError as raw:
            raise self.failed(client, raw) from None
        except ValueError:  # gRPC raises this when another thread has closed the channel
            raise Unsent(f"the connection to etcd at {self.where} was replaced") from None

    def answered(self) -> None:
        """Note that a server has answered."""
        self.heard = time.monotonic()
        self._timeouts = 0

    def failed(self, client: Any, raw: grpc.RpcError) -> EtcdError:
        """Handle a failed gRPC call, and return the ftkit exception that the caller should raise.

        If the server does not respond, the connection is closed. The next request then goes to the next
        server.
        """
        error = translate(raw, self.where)
        if isinstance(error, Unsent) and self.where == USUAL_PLACE and not self.heard:
            error = Unsent(f"{error}; {_NONE_AT_ALL}")
        self._timeouts += raw.code() is grpc.StatusCode.DEADLINE_EXCEEDED
        patience = 3 if len(self.settings.endpoints) == 1 else 1  # a single server may just be slow
        # A server that has lost its leader also returns UNAVAILABLE. Reconnect even if there is only one
        # address: it may lead to several servers, and only a new channel reads renewed certificates.
        if self._timeouts >= patience or raw.code() is grpc.StatusCode.UNAVAILABLE:
            self.replace(client)
        elif isinstance(error, _StaleToken):
            self._token = ""
        # Do not call `answered` (I3): a server that is partitioned from its cluster also rejects tokens.
        return error

    # -- the channel -------------------------------------------------------------------------------

    def client(self) -> tuple[Any, tuple[tuple[str, str], ...]]:
        """Return the etcd3 client, and the gRPC headers to send with each request.

        The headers include the login token, if there is one. This method connects and logs in if necessary.
        """
        with self._lock:
            if self._closed:
                raise EtcdUnavailable(f"the connection to etcd at {self.where} is closed")
            if self._client is None:
                self._client = self._connect()
                self._token = ""
            client, token = self._client, self._token
        if self.settings.user and not token:
            token = self._authenticate(client)
        # With `hasleader`, a server that is partitioned from its cluster cancels our watches. They would
        # otherwise stay open and report nothing.
        metadata: tuple[tuple[str, str], ...] = (("hasleader", "true"),)
        return client, (metadata if token in ("", _NO_AUTH) else (*metadata, ("token", token)))

    def replace(self, client: Any) -> None:
        """Close the channel of `client`, so that the next call uses the next server.

        Do nothing if `client` has already been replaced.
        """
        with self._lock:
            if self._client is not client:
                return
            self._client = None
            self._turn += 1
            self._timeouts = 0
        logger.info("etcd: reconnecting to %s", self.where)
        client.close()

    def _connect(self) -> Any:
        """Build the etcd3 client for the current endpoint."""
        host, _, port = self.endpoint.partition("://")[2].rpartition(":")
        paths: dict[str, str] = {}
        if self.settings.tls:
            paths["ca_cert"] = self.settings.ca_cert or _system_ca()
            if self.settings.cert:
                paths["cert_cert"], paths["cert_key"] = self.settings.cert, self.settings.key
        try:
            return etcd3.Etcd3Client(host=host, port=int(port), grpc_options=_OPTIONS, **paths)
        except OSError as error:
            # If the certificate has worked before, it is probably being renewed.
            kind = EtcdUnavailable if self.heard else ConfigError
            raise kind(f"a certificate for etcd cannot be read: {error}") from None

    def _authenticate(self, client: Any) -> str:
        """Fetch a token for user and password."""
        request = rpc.AuthenticateRequest(name=self.settings.user, password=self.settings.password)
        ask, timeout_s = rpc.AuthStub(client.channel).Authenticate, self.settings.timeout_s
        try:
            token = str(self._answer(client, lambda: ask(request, timeout=timeout_s)).token)
        except EtcdError as error:
            if "authentication is not enabled" not in str(error):
                raise
            logger.warning("%s; user and password are not used", error)
            token = _NO_AUTH
        with self._lock:
            if self._client is client:
                self._token = token
        return token


def _system_ca() -> str:
    """Return the path of the system's certificate authorities."""
    paths = ssl.get_default_verify_paths()
    if not paths.cafile:
        raise ConfigError(
            "the etcd URL uses https, but the system has no file of CA certificates: set FTKIT_ETCD_CA_CERT"
        )
    return paths.cafile
