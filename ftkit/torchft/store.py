"""Let the ranks of a group meet at the store that `store_addr` and `store_port` name.

In torchft, that store already runs. ftkit's first rank hosts a store of its own, so it publishes the address
of that one there.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

from ftkit.config import FIELDS, Settings, agent_store
from ftkit.config.addresses import local_address
from ftkit.groups.store import join_address, split_address
from ftkit.groups.torch_inside import TCPStore


@contextmanager
def meet_at_store(given: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the settings with which the ranks find each other. Create the manager inside the block."""
    if given.get("master_port") is None or agent_store():
        yield {}
        return
    known = {field.name: given[field.name] for field in FIELDS if field.name in given}
    settings = Settings.resolve(**known | {"transport": None})
    host = settings.master_addr
    port = settings.master_port
    rank = settings.group_rank
    if settings.group_world_size == 1 or host is None or port is None:
        yield {}
        return
    options: dict[str, Any] = {"wait_for_workers": False, "multi_tenant": True}
    options["timeout"] = timedelta(seconds=settings.quorum_timeout)
    store = TCPStore(host, port, is_master=rank == 0 and not _listens(host, port), **options)
    key = f"ftkit/store/{store.add(f'ftkit/starts/{rank}', 1)}"  # The store may outlive several starts.
    if rank == 0:
        own = TCPStore(local_address(host, port) or host, 0, is_master=True, **options)
        store.set(key, join_address(own.host, own.port))
    host, port = split_address(store.get(key).decode())
    yield {"master_addr": host, "master_port": port}


def _listens(host: str, port: int) -> bool:
    try:
        socket.create_connection((host, port), timeout=5.0).close()
    except OSError:
        return False
    return True
