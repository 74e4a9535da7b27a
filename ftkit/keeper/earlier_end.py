"""Keep track of a writer's code between two trainings of its script (invariant I24).

The next training deletes the key `finished`, so the records of the members' exits say what is owed.
"""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace

from ftkit.core.ending import is_of_peer, skipped_debt
from ftkit.core.exits import Kind
from ftkit.core.failures import describe_debt
from ftkit.core.model import Run
from ftkit.errors import EtcdError, FailedAfterTraining
from ftkit.etcd.client import Etcd, Put, Unchanged
from ftkit.etcd.keys import JobKeys, decode, encode


def owed_step(etcd: Etcd, keys: JobKeys, name: str, run: Run) -> int | None:
    """Return the last step of the skipped training `run` if `name` owes the code after its manager's end.

    Raises:
        FailedAfterTraining: the replica has failed before that end, in code that it can only skip now.
        EtcdError: the records cannot be read.
    """
    records = (decode("departed", kv.key, kv.value) for kv in etcd.list(keys.departed)[0])
    departed = {gone.replica_id: gone for gone in records if gone is not None}
    end = skipped_debt(departed, name, run)
    if end is not None and departed[name].cause.kind is not Kind.LEFT:
        raise FailedAfterTraining(describe_debt(end.version.step, name, departed[name]))
    return None if end is None else end.version.step


def settle(etcd: Etcd, keys: JobKeys, name: str, run: Run) -> None:
    """Record that the script of `name` has passed the code after an earlier training, as it has begun `run`.

    If that fails, only a loss of this replica's host makes its restart repeat that code or fail.
    """
    with suppress(EtcdError):
        found = etcd.get(keys.departed_of(name))
        gone = found and decode("departed", found.key, found.value)
        if found is None or gone is None or (end := gone.reached_end) is None:
            return
        if end.training < run.training and end.owed_by is not None and not is_of_peer(end):
            settled = Put(found.key, encode(replace(gone, reached_end=None)), found.lease)
            etcd.txn([Unchanged(found.key, found.mod_revision)], [settled])
