"""Provide a thread-safe etcd client for keys, ranges, transactions and leases.

Keys are strings and values are bytes. `channel.py` sends the requests and chooses the server. Neither module
knows about jobs or members.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import dataclasses
import queue
import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from ftkit.errors import EtcdAuthError, EtcdError, EtcdUnavailable
from ftkit.etcd import metrics
from ftkit.etcd.channel import EtcdChannel, LeaseLost, rpc
from ftkit.etcd.settings import EtcdSettings as EtcdSettings
from transport.closing import Closing


class KV(NamedTuple):
    """One entry that was read from etcd.

    etcd numbers all writes with a counter, which is called the revision. `create_revision` is the write that
    created the key, and `mod_revision` is the latest write to the key. `lease` is the id of the lease whose
    expiry deletes the key, or 0.
    """

    key: str
    value: bytes
    mod_revision: int
    create_revision: int
    lease: int


Listing = tuple[list[KV], int]
"""The result of reading a range of keys.

The first item is the entries, sorted by key. The second is etcd's revision (its write counter) at the time of
the read.
"""


class Unchanged(NamedTuple):
    """A condition for a transaction: nobody has written `key` since the caller read it.

    `revision` is the `mod_revision` that the caller saw. Revision 0 means that the key must not exist.
    """

    key: str
    revision: int


class Put(NamedTuple):
    """An operation that writes a key. With `lease`, the key is deleted when that lease ends."""

    key: str
    value: bytes
    lease: int = 0


class Delete(NamedTuple):
    """An operation that deletes a key if it exists. With `end`, it deletes all keys in `[key, end)`."""

    key: str
    end: str = ""


Op = Put | Delete


class TxnResult(NamedTuple):
    """Whether the conditions of a transaction held, and etcd's revision after the transaction."""

    succeeded: bool
    revision: int
    found: Mapping[str, KV]
    """If the transaction failed, the current values of the keys in its conditions."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class EtcdStatus:
    """The status that one etcd server reports; only `error` is set if the server did not respond."""

    endpoint: str
    version: str = ""
    db_size: int = 0
    quota: int = 0
    """The database size at which the server refuses writes, or 0 if the server does not report it."""
    leader: int = 0
    """The member id of etcd's leader. It is 0 if there is no leader, and -1 if the leader is unknown."""
    member_id: int = 0
    cluster_id: int = 0
    revision: int = 0
    alarms: tuple[str, ...] = ()
    knows_alarms: bool = True
    """Whether the server has answered the request for its alarms."""
    error: str = ""

    @property
    def is_leader(self) -> bool:
        """Whether this server is the leader of the cluster."""
        return self.leader != 0 and self.leader == self.member_id


def prefix_end(prefix: str) -> str:
    """Return the exclusive end of the range of keys that begin with `prefix`.

    `prefix` must be ASCII, and must not end in the DEL character.
    """
    return prefix[:-1] + chr(ord(prefix[-1]) + 1)


class Etcd(Closing):
    """A connection to etcd; a context manager. Constructing it does not connect."""

    def __init__(self, settings: EtcdSettings) -> None:
        self.settings = settings
        self.channel = EtcdChannel(settings)

    def close(self) -> None:
        """Close the connection; pending calls in all threads raise EtcdUnavailable."""
        self.channel.close()

    # -- reading -----------------------------------------------------------------------------------

    def get(self, key: str) -> KV | None:
        """Return the entry that is stored under `key`, or None if the key does not exist."""
        response = self._range(rpc.RangeRequest(key=key.encode()))
        return read_kv(response.kvs[0]) if response.kvs else None

    def list(self, prefix: str) -> Listing:
        """Return the sorted keys that begin with `prefix`, and the revision at which they were read."""
        return self.range(prefix, prefix_end(prefix))

    def range(self, start: str, end: str) -> Listing:
        """Return the sorted keys in `[start, end)`, and the revision at which they were read."""
        response = self._range(rpc.RangeRequest(key=start.encode(), range_end=end.encode()))
        return [read_kv(kv) for kv in response.kvs], int(response.header.revision)

    def first_key(self, start: str, end: str) -> str | None:
        """Return the first key in `[start, end)`, or None when there is none."""
        request = rpc.RangeRequest(key=start.encode(), range_end=end.encode(), limit=1, keys_only=True)
        kvs = self._range(request).kvs
        return read_kv(kvs[0]).key if kvs else None

    def last_change(self, start: str, end: str, revision: int = 0) -> tuple[KV | None, int, int]:
        """Return a summary of the keys in `[start, end)`, without fetching all of them.

        The summary is the most recently written entry, the number of keys, and etcd's revision. Pass
        `revision` to read the keys as they were at that earlier point. Raises Compacted if etcd does not have
        that revision.
        """
        request = rpc.RangeRequest(
            key=start.encode(),
            range_end=end.encode(),
            revision=revision,
            limit=1,
            sort_target=rpc.RangeRequest.MOD,
            sort_order=rpc.RangeRequest.DESCEND,
        )
        response = self._range(request)
        last = read_kv(response.kvs[0]) if response.kvs else None
        return last, int(response.count), int(response.header.revision)

    def _range(self, request: Any) -> Any:
        return self.channel.call(lambda client: client.kvstub.Range, request)

    # -- writing -----------------------------------------------------------------------------------

    def txn(self, conditions: Sequence[Unchanged], then: Sequence[Op]) -> TxnResult:
        """Run a compare-and-swap transaction.

        If all `conditions` hold, the operations in `then` are applied atomically. Otherwise the result
        contains the current values of the keys in `conditions`.

        The transaction may have been applied even if EtcdUnavailable is raised. Read the keys again before
        you retry.
        """
        modified = rpc.Compare.MOD
        request = rpc.TxnRequest(
            compare=[
                rpc.Compare(key=c.key.encode(), target=modified, mod_revision=c.revision) for c in conditions
            ],
            success=[_op(o) for o in then],
            failure=[rpc.RequestOp(request_range=rpc.RangeRequest(key=c.key.encode())) for c in conditions],
        )
        response = self.channel.call(lambda client: client.kvstub.Txn, request, idempotent=not then)
        found = () if response.succeeded else (kv for r in response.responses for kv in r.response_range.kvs)
        return TxnResult(
            response.succeeded, response.header.revision, {kv.key: kv for kv in map(read_kv, found)}
        )

    def put(self, key: str, value: bytes, lease: int = 0) -> int:
        """Write a key, and return etcd's revision (its write counter) after the write."""
        request = rpc.PutRequest(key=key.encode(), value=value, lease=lease)
        response = self.channel.call(lambda client: client.kvstub.Put, request)
        return int(response.header.revision)

    def delete(self, key: str) -> bool:
        """Delete a key and return whether it existed."""
        return self._delete(Delete(key)) > 0

    def delete_prefix(self, prefix: str) -> int:
        """Delete all keys that begin with `prefix` and return how many there were."""
        return self._delete(Delete(prefix, prefix_end(prefix)))

    def _delete(self, what: Delete) -> int:
        return int(self.channel.call(lambda client: client.kvstub.DeleteRange, _deletion(what)).deleted)

    # -- leases ------------------------------------------------------------------------------------

    def grant(self, ttl_s: int) -> int:
        """Create a lease and return its id."""
        request = rpc.LeaseGrantRequest(TTL=ttl_s)
        return int(self.channel.call(lambda client: client.leasestub.LeaseGrant, request).ID)

    def shortest_lease(self) -> int:
        """Return the shortest TTL that etcd grants, in seconds. It depends on etcd's election timeout."""
        request = rpc.LeaseGrantRequest(TTL=1)
        return int(self.channel.call(lambda client: client.leasestub.LeaseGrant, request).TTL)

    def keep_alive(self, lease: int, *, timeout_s: float | None = None) -> float:
        """Renew a lease and return its remaining seconds, or 0 if it has expired."""
        request = rpc.LeaseKeepAliveRequest(ID=lease)
        response = self.channel.call(_keep_alive_once, request, timeout_s=timeout_s, urgent=True)
        return float(max(0, response.TTL))

    def time_to_live(self, lease: int) -> float:
        """Return the remaining seconds of a lease without renewing it, or 0 if it has expired."""
        request = rpc.LeaseTimeToLiveRequest(ID=lease)
        response = self.channel.call(lambda c: c.leasestub.LeaseTimeToLive, request)
        return float(max(0, response.TTL))

    def granted_ttl(self, lease: int) -> int:
        """Return the seconds for which each renewal extends a lease, or 0 if it has expired."""
        request = rpc.LeaseTimeToLiveRequest(ID=lease)
        return int(self.channel.call(lambda c: c.leasestub.LeaseTimeToLive, request).grantedTTL)

    def revoke(self, lease: int, *, timeout_s: float | None = None) -> None:
        """Revoke a lease if it still exists, which deletes its keys."""
        request = rpc.LeaseRevokeRequest(ID=lease)
        with contextlib.suppress(LeaseLost):
            self.channel.call(lambda client: client.leasestub.LeaseRevoke, request, timeout_s=timeout_s)

    # -- servers -----------------------------------------------------------------------------------

    def status(self) -> tuple[EtcdStatus, ...]:
        """Request the status of all servers in parallel."""
        endpoints = self.settings.endpoints
        with concurrent.futures.ThreadPoolExecutor(len(endpoints)) as pool:
            return tuple(pool.map(lambda e: _status(self.settings, e), endpoints))

    def server_names(self) -> tuple[str, ...]:
        """Return the names of the cluster's servers."""
        request = rpc.MemberListRequest()
        answer = self.channel.call(lambda client: client.clusterstub.MemberList, request)
        return tuple(str(member.name) for member in answer.members)

    def compact(self, revision: int) -> None:
        """Make etcd discard the old values of all keys from before `revision`."""
        request = rpc.CompactionRequest(revision=revision)
        self.channel.call(lambda client: client.kvstub.Compact, request, idempotent=False)


def _keep_alive_once(client: Any) -> Any:
    """Return a function that renews a lease once.

    etcd offers renewal only as a streaming gRPC call. The function opens a stream, sends one request, reads
    the response and closes the stream. The sending side must stay open until then, because `etcd grpc-proxy`
    drops the request when that side ends.
    """

    def call(request: Any, timeout: float, metadata: Any) -> Any:
        requests: queue.SimpleQueue[Any] = queue.SimpleQueue()
        requests.put(request)
        stream = client.leasestub.LeaseKeepAlive(iter(requests.get, None), timeout=timeout, metadata=metadata)
        try:
            for response in stream:
                return response
        finally:
            stream.cancel()
            requests.put(None)
        raise EtcdUnavailable("etcd closed the keep-alive stream without a response")

    return call


def _status(settings: EtcdSettings, endpoint: str) -> EtcdStatus:
    """Request the status of one server over a separate connection."""
    only = dataclasses.replace(settings, endpoints=(endpoint,), timeout_s=min(settings.timeout_s, 3.0))
    with contextlib.closing(EtcdChannel(only)) as channel:
        try:
            answer = channel.call(lambda c: c.maintenancestub.Status, rpc.StatusRequest(), idempotent=False)
        except EtcdError as error:
            if isinstance(error, EtcdAuthError) and "permission denied" in str(error):
                return _status_without_root(channel)
            return EtcdStatus(endpoint=endpoint, error=str(error))
        alarms = read_alarms(channel)
        return EtcdStatus(
            endpoint=endpoint,
            version=answer.version,
            db_size=int(answer.dbSize),
            quota=metrics.number(metrics.page(only, endpoint, "/metrics"), metrics.QUOTA),
            leader=int(answer.leader),
            member_id=int(answer.header.member_id),
            cluster_id=int(answer.header.cluster_id),
            revision=int(answer.header.revision),
            alarms=alarms or (),
            knows_alarms=alarms is not None,
        )


def _status_without_root(channel: EtcdChannel) -> EtcdStatus:
    """Build a server's status from its `/metrics` page and from requests that any user may send.

    Some etcd versions answer a status request only for the root user. The `version` field is empty if the
    server does not serve `/metrics`.
    """
    text = metrics.page(channel.settings, channel.endpoint, "/metrics")
    member_id = cluster_id = 0
    with contextlib.suppress(EtcdError):
        header = channel.call(lambda client: client.clusterstub.MemberList, rpc.MemberListRequest()).header
        member_id, cluster_id = int(header.member_id), int(header.cluster_id)
    alarms = read_alarms(channel)
    return EtcdStatus(
        endpoint=channel.endpoint,
        version=metrics.label(text, "etcd_server_version"),
        db_size=metrics.number(text, metrics.SIZE),
        quota=metrics.number(text, metrics.QUOTA),
        # A server without a leader would have refused the connection.
        leader=member_id if member_id and metrics.number(text, "etcd_server_is_leader") else -1,
        member_id=member_id,
        cluster_id=cluster_id,
        alarms=alarms or (),
        knows_alarms=alarms is not None,
    )


def read_alarms(channel: EtcdChannel) -> tuple[str, ...] | None:
    """Return the active alarms of the etcd cluster, as texts such as `NOSPACE on <member>`.

    The result is None if the request fails, for example because the cluster has no leader.
    """
    request = rpc.AlarmRequest(action=rpc.AlarmRequest.GET, memberID=0, alarm=rpc.NONE)
    try:
        answer = channel.call(lambda c: c.maintenancestub.Alarm, request, idempotent=False)
    except EtcdAuthError:
        page = metrics.page(channel.settings, channel.endpoint, "/health")
        return tuple(re.findall(r"ALARM (\w+)", page)) or (() if '"health":"true"' in page else None)
    except EtcdError:
        return None
    return tuple(f"{rpc.AlarmType.Name(a.alarm)} on {a.memberID:x}" for a in answer.alarms)


def read_kv(kv: Any) -> KV:
    """Convert a key-value message of etcd to a `KV`."""
    return KV(kv.key.decode(errors="replace"), kv.value, kv.mod_revision, kv.create_revision, kv.lease)


def _op(op: Op) -> Any:
    if isinstance(op, Put):
        put = rpc.PutRequest(key=op.key.encode(), value=op.value, lease=op.lease)
        return rpc.RequestOp(request_put=put)
    return rpc.RequestOp(request_delete_range=_deletion(op))


def _deletion(what: Delete) -> Any:
    return rpc.DeleteRangeRequest(key=what.key.encode(), range_end=what.end.encode())
