"""Check etcd from this machine: connectivity, version, cluster health, write access and lease length."""

from __future__ import annotations

import contextlib
import socket
import ssl
import statistics
import tempfile
import time
import uuid
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from email.utils import parsedate_to_datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from ftkit.cli.checks import Diagnosis, fail, ok, release, warn
from ftkit.cli.connect import open_etcd
from ftkit.config import Settings
from ftkit.dashboard.text import clip, count
from ftkit.errors import ConfigError, EtcdAuthError, EtcdError, EtcdNoSpace, EtcdUnavailable, FtkitError
from ftkit.etcd import metrics
from ftkit.etcd.settings import etcd_settings
from ftkit.etcd.tls import https_context

if TYPE_CHECKING:
    from ftkit.etcd.client import Etcd, EtcdStatus

PROBE_S = 3.0
SLOW_S = 0.1
"""The latency, in seconds, above which etcd counts as slow.

Each membership change takes several round trips to etcd.
"""
MOST_OFFSET_S = 2.5
_LEARNER = "this server is a learner (a non-voting etcd member), so ftkit uses the other endpoints"


def etcd_findings(settings: Settings, *, named: bool = True) -> Iterator[Diagnosis]:
    """Check each etcd endpoint and then the cluster as a whole, and yield the findings.

    `named` is True if the user specified the endpoints, and False if they are the default.
    """
    if settings.embedded or not (named or _is_open(settings.etcd[0])):
        yield _embedded(
            "" if settings.embedded else f"no etcd is specified, and none runs at {settings.etcd[0]}; "
        )
        return
    with ThreadPoolExecutor() as pool:
        found = dict(zip(settings.etcd, pool.map(partial(reachable, settings), settings.etcd), strict=True))
    yield from found.values()
    good = [endpoint for endpoint, f in found.items() if f.status != "fail" and f.text != _LEARNER]
    if not good:
        if any(finding.text == _LEARNER for finding in found.values()):
            yield fail(
                "etcd cluster",
                "no endpoint serves clients",
                "set --etcd to the URLs of the cluster's voting members",
            )
        return
    # If one server is down, check the cluster through the remaining servers.
    settings = settings.replace(etcd=tuple(good))
    with open_etcd(settings, timeout_s=PROBE_S) as etcd:
        yield from judge_servers([s for s in etcd.status() if not s.error], own=_is_own(etcd))
        yield from _writes(etcd, settings)
        yield from _name_in_use(etcd, settings)
    yield from _clock(settings, good[0])


def _is_open(endpoint: str) -> bool:
    url = urlsplit(endpoint)
    try:
        socket.create_connection((url.hostname or "", url.port or 0), timeout=PROBE_S).close()
    except OSError:
        return False
    return True


def _embedded(found: str) -> Diagnosis:
    """Test that `ftkit launch` could start an embedded etcd, by starting one and stopping it again."""
    from ftkit.etcd.embedded import HOW_TO_GET_A_NEWER_ONE, HOW_TO_GET_ONE, EtcdServer, find_etcd

    try:
        binary = find_etcd()
        with tempfile.TemporaryDirectory() as folder, EtcdServer(data_dir=Path(folder) / "data") as server:
            settings = Settings.resolve({}, etcd=server.url)
            with open_etcd(settings, timeout_s=PROBE_S) as etcd:
                version = etcd.status()[0].version
    except FtkitError as error:
        advice = HOW_TO_GET_A_NEWER_ONE if str(error).endswith(HOW_TO_GET_A_NEWER_ONE) else HOW_TO_GET_ONE
        return fail("etcd", str(error).removesuffix(f"; {advice}"), advice)
    which = f"{binary}, {judge_version(version, own=True).text}"
    return ok("etcd", f"{found}`ftkit launch` can start one for each run: {which}")


def reachable(settings: Settings, endpoint: str) -> Diagnosis:
    """Measure the latency of one endpoint, or diagnose why it does not answer."""
    name = f"etcd {endpoint}"
    times = []
    with open_etcd(settings.replace(etcd=(endpoint,)), timeout_s=PROBE_S) as etcd:
        try:
            for _ in range(6):
                began = time.monotonic()
                etcd.get(f"/ftkit/{settings.job}/epoch")
                times.append(time.monotonic() - began)
        except EtcdAuthError as error:
            return _refused(name, settings, endpoint, str(error))
        except EtcdUnavailable as error:
            if "is a learner" in str(error):
                return warn(name, _LEARNER, "run `etcdctl member promote` when it has caught up")
            return diagnose(name, settings, endpoint, str(error))
        except EtcdError as error:
            return fail(name, str(error), "look at the log of this etcd server")
        except ConfigError as error:
            return fail(name, str(error), "check --etcd-ca-cert, --etcd-cert and --etcd-key")
    median_s = statistics.median(times[1:])  # The first request includes the connection setup.
    text = f"answers in {median_s * 1000:.1f} ms"
    if median_s > SLOW_S:
        advice = "membership changes will be slow: move etcd closer or to a faster disk"
        return warn(name, text, f"{advice}; above 500 ms, also raise --lease-ttl")
    return ok(name, text)


def _refused(name: str, settings: Settings, endpoint: str, message: str) -> Diagnosis:
    """Explain why etcd has denied access: a certificate problem, or missing or wrong credentials."""
    if "certificate" in message:
        return diagnose(name, settings, endpoint, message)
    if settings.etcd_user is None:
        return fail(
            name, message, "this etcd requires a user: set --etcd-user or ETCDCTL_USER to user:password"
        )
    role = f"readwrite on /ftkit/{settings.job}/"
    return fail(name, message, f"check the password of {settings.etcd_username} and its role ({role})")


def diagnose(name: str, settings: Settings, endpoint: str, message: str) -> Diagnosis:
    """Diagnose why an endpoint does not answer: DNS, network, port, TLS or etcd itself."""
    url = urlsplit(endpoint)
    host, port = url.hostname or "", url.port or 0
    try:
        connection = socket.create_connection((host, port), timeout=PROBE_S)
    except socket.gaierror as error:
        text = f"the name {host} cannot be resolved ({error.strerror})"
        return fail(name, text, "check the name and the DNS")
    except TimeoutError:
        text = f"the connection attempt timed out after {PROBE_S:g} s"
        return fail(name, text, "check the address and the firewall")
    except OSError as error:
        advice = (
            f"check that etcd is running, and that its --listen-client-urls has this host and port {port}"
        )
        return fail(name, f"cannot connect: {error.strerror or error}", advice)
    with connection:
        if url.scheme == "https":
            trouble = _tls_trouble(connection, host, settings)
            if trouble is not None:
                return fail(name, *trouble)
        elif _speaks_tls(host, port):
            advice = "write https:// instead of http:// (and give --etcd-ca-cert)"
            return fail(name, "this server speaks TLS, but the URL says http", advice)
    if "leader" in message:
        return fail(name, "this server has no leader", "start a majority of the cluster's servers")
    text = f"the server accepts connections but does not answer ({message})"
    return fail(name, text, "check that the server is an etcd, and read its log")


def _speaks_tls(host: str, port: int) -> bool:
    try:
        ssl.get_server_certificate((host, port), timeout=PROBE_S)
    except ssl.SSLError as error:
        # An alert also proves TLS: the server rejected only this minimal handshake.
        return "ALERT" in str(error)
    except OSError:
        return False
    return True


def _tls_trouble(connection: socket.socket, host: str, settings: Settings) -> tuple[str, str] | None:
    """Try a TLS handshake on an open connection. Return the problem and advice, or None if it succeeds."""
    plain = ("this server does not speak TLS, but the URL says https", "write http:// instead of https://")
    greeted = False
    try:
        with https_context(etcd_settings(settings)).wrap_socket(connection, server_hostname=host) as secured:
            greeted = True
            # With TLS 1.3, a missing client certificate is reported only on the first read.
            secured.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0")
            secured.recv(1)
            return None
    except ssl.SSLCertVerificationError as error:
        advice = (
            "set --etcd-ca-cert (ETCDCTL_CACERT) to the CA that signed the server's certificate, and use a "
            "host name that the certificate lists"
        )
        return f"its certificate is not accepted: {error.verify_message}", advice
    except ssl.SSLError as error:
        if any(word in str(error) for word in ("WRONG_VERSION", "RECORD_LAYER", "UNEXPECTED_EOF", "HTTP")):
            return plain
        if "ALERT" in str(error):
            advice = "set --etcd-cert and --etcd-key to a certificate signed by the CA that etcd trusts"
            return f"the server requires a valid client certificate ({error.reason})", advice
        return f"TLS fails: {error.reason or error}", "check the certificates"
    except OSError as error:
        if isinstance(error, ConnectionResetError) and not greeted:
            return plain  # The server reset the connection during the handshake, which discarded its reply.
        return (
            f"the connection was lost during the TLS handshake: {error}",
            "check that this port is etcd's client port",
        )


def _is_own(etcd: Etcd) -> bool:
    """Return True if this is an embedded etcd that ftkit started for a single machine."""
    from ftkit.etcd.embedded import EMBEDDED_NAME

    try:
        return etcd.server_names() == (EMBEDDED_NAME,)
    except EtcdError:
        return False


def judge_servers(servers: Sequence[EtcdStatus], *, own: bool = False) -> Iterator[Diagnosis]:
    """Check the servers' status reports: versions, leader, alarms and database size.

    `own` is True if ftkit started this etcd.
    """
    from ftkit.etcd.space import DEFAULT_QUOTA, REMEDY, Space, alarm_advice  # This import loads grpc.

    if not servers:
        yield warn("etcd version", "no server reports its version", "a proxy may be blocking status requests")
        return
    for version in sorted({s.version for s in servers}):
        yield judge_version(version, own=own) if version else _needs_root("version")
    if len({s.cluster_id for s in servers} - {0}) > 1:
        names = ", ".join(s.endpoint for s in servers)
        yield fail(
            "etcd cluster",
            f"the endpoints belong to different clusters: {names}",
            "list the endpoints of only one cluster",
        )
    elif not all(s.leader for s in servers):
        yield fail("etcd cluster", "the cluster has no leader", "start a majority of its servers")
    else:
        yield ok("etcd cluster", f"{count(len(servers), 'server')} checked, the cluster has a leader")
    alarms = tuple(sorted({a for s in servers for a in s.alarms}))
    spaces = (Space(s.db_size, s.quota or DEFAULT_QUOTA, alarms) for s in servers)
    space = max(spaces, key=lambda s: s.fraction)
    if alarms:
        yield fail("etcd space", f"{space.alarm}; {space}", alarm_advice(alarms))
    elif not any(s.version for s in servers):
        yield _needs_root("space")
    elif space.is_low:
        yield warn("etcd space", str(space), REMEDY)
    elif not any(s.knows_alarms for s in servers):
        yield warn("etcd space", f"{space}, but its alarms could not be read", "run `etcdctl alarm list`")
    else:
        yield ok("etcd space", f"{space}, no alarms")


def _needs_root(what: str) -> Diagnosis:
    text = "not checked: etcd shows its status only to its root user, and this port does not serve /metrics"
    return warn(f"etcd {what}", text, "run `ftkit doctor` once as etcd's root user")


def judge_version(version: str, *, own: bool = False) -> Diagnosis:
    """Check an etcd server's version.

    Some etcd releases can corrupt data after a crash. They are still accepted if ftkit started the server
    itself (`own`), because that server keeps its data for only one run.
    """
    name = "etcd version"
    numbers = release(version)
    if (3, 5, 0) <= numbers <= (3, 5, 2):
        text = (
            f"{version}: 3.5.0 to 3.5.2 were withdrawn, since a crash can leave servers with inconsistent "
            "data"
        )
        if own:
            return ok(name, f"{text}; this is fine on one machine; for several machines use 3.5.3 or newer")
        return warn(name, text, "good enough to try things out; use 3.5.3 or newer in production")
    if numbers < (3, 3):
        return fail(name, f"{version} lacks features that ftkit needs", "use etcd 3.5.3 or newer")
    if numbers < (3, 4):
        return warn(name, f"{version} is no longer maintained", "use etcd 3.5.3 or newer")
    return ok(name, version)


def _writes(etcd: Etcd, settings: Settings) -> Iterator[Diagnosis]:
    """Check that the job's keys can be written, and that etcd grants leases as short as `lease_ttl`."""
    lease = 0
    try:
        shortest = etcd.shortest_lease()
        lease = etcd.grant(60)
        etcd.put(f"{settings.prefix}written/{uuid.uuid4().hex}", b"{}", lease)
    except EtcdError as error:
        grant = f"etcdctl role grant-permission <role> --prefix=true readwrite {settings.prefix}"
        known = {EtcdNoSpace: "free up space as described above", EtcdAuthError: grant}
        yield fail("etcd write", str(error), known.get(type(error), "look at etcd's log"))
        return
    finally:
        if lease:
            with contextlib.suppress(EtcdError):
                etcd.revoke(lease)
    yield ok("etcd write", f"keys under {settings.prefix} can be written")
    text = f"etcd's shortest lease is {shortest:g} s, and lease_ttl is {settings.lease_ttl} s"
    if shortest > settings.lease_ttl:
        advice = (
            f"a lost machine is noticed after {shortest:g} s; a lower etcd election timeout shortens this"
        )
        yield warn("etcd lease", text, advice)
    else:
        yield ok("etcd lease", text)


def _name_in_use(etcd: Etcd, settings: Settings) -> Iterator[Diagnosis]:
    """Check that the job's keys are readable and its live replicas train, and name a replica id in use."""
    from ftkit.dashboard.job import read
    from ftkit.dashboard.status import report

    try:
        job = read(etcd, settings.job)
    except EtcdError as error:
        yield fail("job", f"the keys of job {settings.job} cannot be read: {error}", "see the checks above")
        return
    if job.broken:
        advice = f"delete these keys under {settings.prefix}, or use another --job"
        yield warn("job", f"keys that cannot be read: {'; '.join(job.broken)}", advice)
        return
    here = job.members.get(settings.replica_id)
    taken = "" if here is None else f"; {settings.replica_id} is in use on {here.host}:{here.pid}"
    text = f"job {settings.job} has {count(len(job.members), 'live replica')}{taken}"
    status = report(job, settings.policy(), now=time.monotonic(), wall=time.time())
    if status.state in ("stalled", "waiting"):
        yield warn("job", f"{text}, but does not train: {clip(status.reason)}", "run `ftkit status`")
    else:
        yield ok("job", text)


def _clock(settings: Settings, endpoint: str) -> Iterator[Diagnosis]:
    """Compare the local clock with the etcd server's HTTP Date header, which has one-second resolution."""
    before = time.time()
    _, date = metrics.fetch(etcd_settings(settings, timeout_s=PROBE_S), endpoint, "/version")
    after = time.time()
    try:
        theirs = parsedate_to_datetime(date).timestamp()
    except (ValueError, TypeError):
        return  # This check is optional, because a proxy may serve only gRPC.
    # The date is truncated to whole seconds, so the server's time is up to one second later.
    offset = max(before - (theirs + 1), theirs - after, 0.0)
    if offset > MOST_OFFSET_S:
        text = f"this clock and etcd's differ by about {offset:.0f} s"
        yield warn(
            "clock",
            text,
            "run NTP; training is not affected, but `ftkit status` and `ftkit watch` show wrong times",
        )
    else:
        yield ok("clock", "the local clock agrees with etcd's to the second")
