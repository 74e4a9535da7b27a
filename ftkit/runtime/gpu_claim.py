"""Refuse a replica whose GPU another replica of the job uses, before it disturbs the quorum.

NCCL would refuse the pair only in the rendezvous, which all members would then repeat. The claim is a lock on
one byte of a file. Such a lock ends with its process, and a forked data loader worker does not inherit it.
"""

from __future__ import annotations

import fcntl
from collections.abc import Iterator
from contextlib import contextmanager
from typing import BinaryIO

import xxhash

from ftkit.config import Settings, child_environment
from ftkit.config.private import private_folder
from ftkit.errors import ConfigError


@contextmanager
def claim_gpu(uuid: str, settings: Settings) -> Iterator[None]:
    """Hold a GPU for this rank, or raise `ConfigError` if the same rank of another replica holds it."""
    host = child_environment().get("NCCL_HOSTID")  # NCCL takes ranks with different values for remote ones.
    gpu = (uuid, host, settings.etcd, settings.job, settings.group_rank)
    try:
        file = (private_folder() / "gpus").open("ab")
    except (OSError, ConfigError):  # Without a writable folder, only NCCL's own check remains.
        yield
        return
    with file:
        # An earlier process of this very rank may still be exiting.
        if _lock(file, (*gpu, settings.replica_id)) and not _lock(file, gpu):
            raise ConfigError(
                f"{settings.replica_id} uses the GPU {uuid}, as another replica of the job does, and NCCL "
                "does not allow that. Give each replica its own GPUs with `ftkit launch --devices-per-group "
                "N` or `ftkit run --replicas-per-node N`, and let each rank use the GPU with the index "
                "LOCAL_RANK. To share a GPU, average over gloo: Manager(pg=ftkit.ProcessGroupGloo())"
            )
        yield


def _lock(file: BinaryIO, key: object) -> bool:
    """Lock the byte that stands for `key`, and return False if that is not possible."""
    try:
        fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, xxhash.xxh3_64_intdigest(repr(key).encode()) >> 2)
    except OSError:
        return False
    return True
