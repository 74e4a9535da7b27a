"""List the jobs in etcd without downloading their data, and delete a job that is not running."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from ftkit.errors import EtcdAuthError
from ftkit.etcd.channel import rpc
from ftkit.etcd.client import Etcd, prefix_end
from ftkit.etcd.keys import ROOT, JobKeys


def job_names(etcd: Etcd, start: str = ROOT, end: str = prefix_end(ROOT)) -> Iterator[str]:
    """Yield the names of the jobs that have keys in `[start, end)`. This reads one key name per job."""
    while start < end and (key := etcd.first_key(start, end)):
        name, slash, _ = key.removeprefix(ROOT).partition("/")
        if name and slash:
            yield name
        following = prefix_end(JobKeys(name).prefix) if slash else key + "\0"
        if following <= start:  # The key is not UTF-8, so it sorts after the keys of all jobs.
            return
        start = following


def other_jobs(etcd: Etcd, job: str) -> list[str]:
    """Return the names of a few jobs besides `job`, for a user who may have mistyped that name."""
    try:
        return [name for name in islice(job_names(etcd), 10) if name != job]
    except EtcdAuthError:  # The user may have access to only one job.
        return []


def readable_job_names(etcd: Etcd) -> tuple[list[str], bool]:
    """List the jobs that the current etcd user may read.

    Return the sorted job names and a flag. The flag is True if the user has permission to read all jobs.
    """
    try:
        return sorted(job_names(etcd)), True
    except EtcdAuthError as error:
        if "permission denied" not in str(error):
            raise
    return sorted({name for found in _readable_ranges(etcd) for name in job_names(etcd, *found)}), False


def _readable_ranges(etcd: Etcd) -> Iterator[tuple[str, str]]:
    """Yield the `(start, end)` ranges of job keys that the current etcd user may read.

    The ranges come from the user's roles. etcd lets every user look up their own roles.
    """
    if not etcd.settings.user:  # The user is named in a client certificate.
        return
    asked = rpc.AuthUserGetRequest(name=etcd.settings.user)
    for role in etcd.channel.call(lambda client: rpc.AuthStub(client.channel).UserGet, asked).roles:
        asked = rpc.AuthRoleGetRequest(role=role)
        for grant in etcd.channel.call(lambda client: rpc.AuthStub(client.channel).RoleGet, asked).perm:
            start, end = (key.decode(errors="replace") for key in (grant.key, grant.range_end))
            if end and grant.permType != grant.WRITE:  # An end of "\0" means that there is no end.
                yield max(start, ROOT), prefix_end(ROOT) if end == "\0" else min(end, prefix_end(ROOT))


def count_keys(etcd: Etcd, prefix: str) -> int:
    """Return the number of keys that begin with `prefix`, without fetching them."""
    request = rpc.RangeRequest(key=prefix.encode(), range_end=prefix_end(prefix).encode(), count_only=True)
    return int(etcd.channel.call(lambda client: client.kvstub.Range, request).count)


def signs_of_life(keys: JobKeys) -> tuple[str, ...]:
    """Return the prefixes of the etcd keys that exist only while a replica group is running.

    Callers must check all prefixes. A hung or suspended group has only a key under `keys.stats`. A group that
    is starting may have only a key under `keys.sizes`.
    """
    return keys.members, keys.tickets, keys.stats, keys.sizes


def delete_job(etcd: Etcd, keys: JobKeys) -> int | None:
    """Delete all etcd keys of a job, and return how many were deleted.

    If a replica group of the job is running, nothing is deleted and the result is None. The check and the
    deletion are one transaction, so a group that joins at the same time loses no key.
    """

    def span(prefix: str) -> dict[str, bytes]:
        return {"key": prefix.encode(), "range_end": prefix_end(prefix).encode()}

    request = rpc.TxnRequest(
        # A comparison over a range holds if it holds for every key, and no key has revision 0.
        compare=[rpc.Compare(**span(p), target=rpc.Compare.MOD, mod_revision=0) for p in signs_of_life(keys)],
        success=[rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(**span(keys.prefix)))],
    )
    answer = etcd.channel.call(lambda client: client.kvstub.Txn, request, idempotent=False)
    return int(answer.responses[0].response_delete_range.deleted) if answer.succeeded else None
