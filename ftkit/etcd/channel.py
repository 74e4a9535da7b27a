"""Send requests to etcd: choose the server, retry with backoff, authenticate, and translate gRPC errors.

This module wraps the client of the `etcd3` package and does not interpret the requests. No module outside
this package uses etcd3 or grpc.
"""

from __future__ import annotations

import logging
import re
import threading
import time
from collections.abc import Callable
from typing import Any

import tenacity

from ftkit.config.token import host_token, token_of
from ftkit.config.values import USUAL_PLACE
from ftkit.errors import ConfigError, EtcdAuthError, EtcdError, EtcdNoSpace, EtcdUnavailable
from ftkit.etcd.compat import load_etcd3
from ftkit.etcd.dial import CONNECT_S, Dialer
from ftkit.etcd.login import credentials
from ftkit.etcd.names import KnownAddresses
from ftkit.etcd.settings import EtcdSettings
from ftkit.etcd.tls import read_pem, system_ca

etcd3 = load_etcd3()
rpc = etcd3.etcdrpc

import grpc as grpc  # noqa: E402 - only after etcd3, whose import may have to be prepared

logger = logging.getLogger(__name__)

_OPTIONS: list[tuple[str, int]] = [
    ("grpc.min_reconnect_backoff_ms", int(CONNECT_S * 1000)),  # despite its name, the limit of the handshake
    ("grpc.initial_reconnect_backoff_ms", 100),  # old gRPC releases log an error about a smaller value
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

The limit applies only if several servers are configured. On a slow network it grows to twice the time that
connecting took, because a large response needs several round trips.
"""

_HAS_LEADER = (("hasleader", "true"),)
"""The gRPC header that asks an etcd server to refuse requests and cancel watches while it has no leader.

Without this header, a server that is partitioned from its cluster would keep watches open but report nothing.
"""

LEARNER = "not supported for learner"
"""The error text from an etcd server that is still being added to its cluster.

The status code is UNAVAILABLE up to etcd 3.5, and FAILED_PRECONDITION from 3.6 on.
"""

_NONE_AT_ALL = (
    "set FTKIT_ETCD to your etcd, or let `ftkit launch` start one and print its address; "
    "with FTKIT_ALONE=1 a script runs without etcd"
)
"""The hint that is shown if the default etcd address has never answered.

The user has then probably not configured an etcd address.
"""

_STALE_TOKEN = ("invalid auth token", "revision of auth store is old", "user name is empty")
"""The error texts with which etcd tells a client to log in again and get a new token.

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


class NotEtcd(EtcdUnavailable):
    """A gRPC server answers at etcd's address, but it does not know etcd's requests."""


class Unsent(EtcdUnavailable):
    """No server could be reached, so the request has certainly not been carried out."""


def translate(error: grpc.RpcError, where: str) -> EtcdError:
    """Convert a gRPC error to an ftkit error whose message says what to do."""
    code = error.code()
    text = (error.details() or "").removeprefix("etcdserver: ")
    if LEARNER in text:
        return Unsent(
            f"etcd at {where} is a learner (a server that is still being added to its cluster), and serves "
            f"no clients until it is promoted ({text})"
        )
    if any(phrase in text for phrase in _STALE_TOKEN):
        if "user name is empty" in text:
            return _StaleToken(f"etcd at {where} requires authentication: set FTKIT_ETCD_USER=user:password")
        return _StaleToken(
            f"etcd at {where} refused the login token ({text}); check the user name and password in "
            "FTKIT_ETCD_USER"
        )
    if code is grpc.StatusCode.RESOURCE_EXHAUSTED and "space exceeded" in text:
        return EtcdNoSpace(
            f"etcd at {where}: the database is full (NOSPACE alarm); compact it "
            "(`etcdctl compact <revision>`), defragment it (`etcdctl defrag`), "
            "then clear the alarm (`etcdctl alarm disarm`)"
        )
    if code in (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED) or (
        text == "auth: permission denied"  # how some maintenance requests are denied, with the code UNKNOWN
    ):
        return EtcdAuthError(
            f"etcd at {where} denies access ({text}); grant the user readwrite on /ftkit/<job>/"
        )
    if "authentication failed" in text:
        return EtcdAuthError(
            f"etcd at {where} refused user and password ({text}); check FTKIT_ETCD_USER=user:password"
        )
    if code is grpc.StatusCode.NOT_FOUND and "lease" in text:
        return LeaseLost(f"etcd at {where}: {text}")
    if code is grpc.StatusCode.OUT_OF_RANGE:
        return Compacted(f"etcd at {where}: {text}")
    if code is grpc.StatusCode.UNAVAILABLE and (
        "failed to connect" in text or "name resolution" in text.lower()
    ):
        if "CERTIFICATE_VERIFY_FAILED" in text or "Peer name" in text:
            return EtcdAuthError(
                f"the certificate of etcd at {where} is not trusted ({text}); check the CA file in "
                "FTKIT_ETCD_CA_CERT, and that the certificate is valid for this host name"
            )
        why = re.sub(r"^failed to connect to all addresses; last error: \w+: \S+: ", "", text)
        return Unsent(f"no etcd server at {where} can be reached ({why})")
    if code is grpc.StatusCode.UNIMPLEMENTED and (not text or text.endswith("status: 404")):
        return NotEtcd(
            f"the gRPC server at {where} is no etcd, but probably torchft's lighthouse; ftkit cannot use "
            "that, so start `ftkit lighthouse` in its place"
        )
    if code in (grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.FAILED_PRECONDITION):
        return EtcdError(f"etcd at {where} refused the request: {text}")
    return EtcdUnavailable(f"etcd at {where} did not answer ({code.name}: {text})")


def _is_unusable(error: grpc.RpcError) -> bool:
    """Return whether an error shows that the server cannot serve any request at the moment."""
    return error.code() is grpc.StatusCode.UNAVAILABLE or LEARNER in (error.details() or "")


def _has_timed_out(error: grpc.RpcError) -> bool:
    """Return whether an attempt to connect got no response.

    gRPC's handshake and the first request have the same time limit, so either of them can expire first.
    """
    return error.code() is grpc.StatusCode.DEADLINE_EXCEEDED or "timed out" in (error.details() or "")


class _Client(etcd3.Etcd3Client):  # type: ignore[name-defined,misc]
    """The client of etcd3, except that it reads certificate files with `read_pem`."""

    def _get_secure_creds(self, ca_cert: str, key: str | None = None, cert: str | None = None) -> Any:
        return grpc.ssl_channel_credentials(*(path and read_pem(path) for path in (ca_cert, key, cert)))


def _split(endpoint: str) -> tuple[str, int]:
    host, _, port = endpoint.partition("://")[2].rpartition(":")
    return host, int(port)


class EtcdChannel:
    """A thread-safe gRPC channel to one etcd server, which switches to the next server after a failure."""

    def __init__(self, settings: EtcdSettings) -> None:
        self.settings = settings
        self.where = ", ".join(settings.endpoints)
        self.heard = 0.0
        """The monotonic time of the last response from any server, or 0 if there has been none."""
        self._lock = threading.Lock()
        self._client: Any = None
        self._token = ""
        self._user = settings.user
        self._has_logged_in = False
        """Whether a login has succeeded. A job outlives an etcd that loses its users with its data."""
        self._password = settings.password
        self._embedded_token: str | None = None
        self._turn = 0
        """The index of the endpoint that is in use, or that the next connection tries first."""
        self._timeouts = 0
        """The number of consecutive requests that timed out."""
        self._connect_s = 0.0
        """The seconds that connecting to the server took. Connecting needs a few network round trips."""
        self._closed = False
        self._addresses = KnownAddresses(_split(endpoint)[0] for endpoint in settings.endpoints)
        self._dialer = Dialer(
            self._connect,
            self._greet,
            lambda error: _is_unusable(error) or error.code() is grpc.StatusCode.DEADLINE_EXCEEDED,
        )
        self._dialing = threading.Lock()
        self._dial_error: EtcdError | None = None
        """The error of the last failed attempt to connect.

        Every thread that was waiting for that connection raises this error.
        """

    def derived_token(self) -> str:
        """Return the token of the jobs that set none. An embedded etcd's remains while it restarts."""
        self._embedded_token = token_of(self._password) or self._embedded_token
        return self._embedded_token or host_token()

    @property
    def endpoint(self) -> str:
        """The URL of the server that the next request goes to."""
        return self.settings.endpoints[self._turn]

    def close(self) -> None:
        """Close the channel; calls in flight end with an error."""
        with self._lock:
            self._closed = True
            client = self._client
            self._client = None
        self._dialer.close()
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
        urgent: bool = False,
    ) -> Any:
        """Send one request to etcd, and return the response.

        `method` is a function that takes the etcd3 client and returns the gRPC method to call. `idempotent`
        says whether the request is safe to execute twice. Such a request is retried if etcd is unavailable.
        Other requests are retried only if they never reached a server.

        Retries stop after `timeout_s` seconds. Connecting has its own limit, `CONNECT_S`. If an `urgent`
        request times out, the channel reconnects immediately, even if only one server is configured.
        """
        timeout_s = self.settings.timeout_s if timeout_s is None else timeout_s
        deadline = time.monotonic() + timeout_s

        def once() -> Any:
            client, metadata = self.client()
            # A late attempt gets a full time limit. Otherwise a healthy server would be left for being slow.
            limit_s = self._attempt_s(timeout_s)
            if not (idempotent and len(self.settings.endpoints) > 1):
                limit_s = max(limit_s, deadline - time.monotonic())
            return self._answer(
                client, lambda: method(client)(request, timeout=limit_s, metadata=metadata), urgent=urgent
            )

        return tenacity.Retrying(
            retry=tenacity.retry_if_exception_type(EtcdUnavailable if idempotent else Unsent),
            # The second attempt follows at once, because it usually goes to another server.
            wait=tenacity.wait_chain(
                tenacity.wait_none(), tenacity.wait_random_exponential(multiplier=0.01, max=0.5)
            ),
            stop=lambda _: self._closed or time.monotonic() >= deadline,
            reraise=True,
        )(self._send, once)

    def _attempt_s(self, timeout_s: float) -> float:
        """Return the timeout for one attempt at a request. It is long enough for one network round trip."""
        round_trip_s = min(_ATTEMPT_S, self._connect_s / 2)
        return max(round_trip_s, min(timeout_s, max(_ATTEMPT_S, 2 * self._connect_s)))

    def _send(self, once: Callable[[], Any]) -> Any:
        """Make one attempt at a request, and repeat it if the login token has to be renewed."""
        try:
            response = once()
        except _StaleToken:  # etcd has not executed the request, so even a transaction can be sent again.
            if not self._user:
                raise
            response = once()
        self.answered()
        return response

    def _answer(self, client: Any, call: Callable[[], Any], *, urgent: bool = False) -> Any:
        try:
            return call()
        except grpc.RpcError as raw:
            raise self.failed(client, raw, urgent=urgent) from None
        except ValueError:  # gRPC raises this when another thread has closed the channel
            raise Unsent(f"the connection to etcd at {self.where} was replaced") from None

    def answered(self) -> None:
        """Record the time at which an etcd server has answered, and reset the count of timeouts."""
        self.heard = time.monotonic()
        self._timeouts = 0
        self._addresses.refresh()

    def failed(self, client: Any, raw: grpc.RpcError, *, urgent: bool = False) -> EtcdError:
        """Handle a failed gRPC call, and return the ftkit exception that the caller should raise.

        If the server does not respond, the connection is closed. The next request then goes to the next
        server.
        """
        error = translate(raw, self.where)
        self._timeouts += client is self._client and raw.code() is grpc.StatusCode.DEADLINE_EXCEEDED
        # A single server may just be slow.
        patience = 3 if len(self.settings.endpoints) == 1 and not urgent else 1
        # A server that has lost its leader also returns UNAVAILABLE. Reconnect even if there is only one
        # address: it may lead to several servers, and only a new channel reads renewed certificates.
        if self._timeouts >= patience or _is_unusable(raw):
            self.replace(client)
        elif isinstance(error, _StaleToken):
            self._token = ""
            self._user, self._password = credentials(self.settings)  # Each embedded etcd has its own.
        # Do not call `answered` (I3): a server that is partitioned from its cluster also rejects tokens.
        return error

    # -- the channel -------------------------------------------------------------------------------

    def client(self) -> tuple[Any, tuple[tuple[str, str], ...]]:
        """Return the etcd3 client, and the gRPC headers to send with each request.

        The headers include the login token, if there is one. This method connects and logs in if necessary.
        """
        while True:
            with self._lock:
                if self._closed:
                    raise EtcdUnavailable(f"the connection to etcd at {self.where} is closed")
                client = self._client
                token = self._token
                known_error = self._dial_error
            if client is not None:
                break
            with self._dialing:
                if self._client is None and self._dial_error is known_error:
                    self._dial()
                error = self._dial_error
                if self._client is None and error is not None and error is not known_error:
                    raise type(error)(str(error))
        if self._user and not token:
            token = self._authenticate(client)
        return client, (_HAS_LEADER if token in ("", _NO_AUTH) else (*_HAS_LEADER, ("token", token)))

    def replace(self, client: Any) -> None:
        """Close the channel of `client`, so that the next call uses the next server.

        Do nothing if `client` has already been replaced.
        """
        with self._lock:
            if self._client is not client:
                return
            self._client = None
            self._addresses.note_failure(_split(self.endpoint)[0])
            self._turn = (self._turn + 1) % len(self.settings.endpoints)
            self._timeouts = 0
        logger.info("etcd: reconnecting to %s", self.where)
        client.close()

    def _dial(self) -> None:
        """Connect to the first server that answers, or set `_dial_error`."""
        endpoints = self.settings.endpoints
        self._user, self._password = credentials(self.settings)
        winner, errors = self._dialer.dial(endpoints[self._turn :] + endpoints[: self._turn])
        with self._lock:
            if not self._closed:
                if winner is None:
                    self._dial_error = self._why_unreachable(errors)
                    return
                self._client, self._turn = winner.client, endpoints.index(winner.endpoint)
                self._connect_s = time.monotonic() - winner.greeted
                # If the login was refused, `_authenticate` repeats it and reports why.
                has_token = self._user and winner.greeting.exception() is None
                self._token = str(winner.greeting.result().token) if has_token else ""
                return
        if winner is not None:
            winner.client.close()

    def _why_unreachable(self, raw: list[grpc.RpcError]) -> EtcdError:
        """Choose the error to report when no etcd server could be reached.

        An authentication error is preferred, because the user has to fix it.
        """
        silent = Unsent(f"no etcd server at {self.where} can be reached (the connection attempt timed out)")
        errors = [silent if _has_timed_out(error) else translate(error, self.where) for error in raw]
        hint = f"; {_NONE_AT_ALL}" if self.where == USUAL_PLACE and not self.heard else ""
        return next((e for e in errors if isinstance(e, EtcdAuthError)), Unsent(f"{errors[0]}{hint}"))

    def _greet(self, client: Any) -> Any:
        """Send a first request to test a new connection, and return its gRPC future.

        The request is a login if a user is configured, and gRPC's standard health check otherwise.
        """
        if self._user:
            ask = rpc.AuthStub(client.channel).Authenticate
            request = self._login()
        else:
            ask = client.channel.unary_unary("/grpc.health.v1.Health/Check")
            request = b""
        return ask.future(request, timeout=max(CONNECT_S, self.settings.timeout_s), metadata=_HAS_LEADER)

    def _login(self) -> Any:
        return rpc.AuthenticateRequest(name=self._user, password=self._password)

    def _connect(self, endpoint: str) -> Any:
        """Build the etcd3 client for an endpoint."""
        host, port = _split(endpoint)
        options: list[tuple[str, int | str]] = [*_OPTIONS]
        if (address := self._addresses.instead_of(host)) is not None:
            # The server's certificate must still match the name.
            options += [("grpc.ssl_target_name_override", host), ("grpc.default_authority", f"{host}:{port}")]
            host = address
        paths: dict[str, str] = {}
        if self.settings.tls:
            paths["ca_cert"] = self.settings.ca_cert or system_ca()
            if self.settings.cert:
                paths["cert_cert"] = self.settings.cert
                paths["cert_key"] = self.settings.key
        try:
            return _Client(host=host, port=port, grpc_options=options, **paths)
        except OSError as error:
            # If the certificate has worked before, it is probably being renewed.
            kind = EtcdUnavailable if self.heard else ConfigError
            raise kind(f"a certificate for etcd cannot be read: {error}") from None

    def _authenticate(self, client: Any) -> str:
        """Log in to etcd with the configured user name and password, and return the login token."""
        ask = rpc.AuthStub(client.channel).Authenticate
        timeout_s = self.settings.timeout_s
        try:
            token = str(self._answer(client, lambda: ask(self._login(), timeout=timeout_s)).token)
        except EtcdError as error:
            if "authentication is not enabled" not in str(error):
                raise
            if self.settings.user and not self._has_logged_in:
                raise EtcdAuthError(
                    f"etcd at {self.where} has no authentication, so it ignores the configured user name and "
                    "password, and anyone can change the job. Run `etcdctl auth enable`, or unset "
                    "FTKIT_ETCD_USER and ETCDCTL_USER"
                ) from None
            if self.settings.user:  # Otherwise a killed launch has left its login behind.
                logger.warning("%s; ftkit continues without the configured user name and password", error)
            token = _NO_AUTH
        self._has_logged_in = True
        with self._lock:
            if self._client is client:
                self._token = token
        return token
