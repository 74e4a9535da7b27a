"""Wrap ftkit's process groups in real torch groups that take torchft's calls.

A manager takes the wrapped group, so none of this code runs in a training step.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partialmethod
from typing import Any, ClassVar

import torch
import torch.distributed as dist
from torch.distributed import PrefixStore  # type: ignore[attr-defined]
from torch.futures import Future

from ftkit.config import Settings
from ftkit.errors import ConfigError
from ftkit.groups import base, gloo, nccl
from ftkit.groups.store import RendezvousStore, split_address
from ftkit.groups.torch_inside import Store, TCPStore

_MINUTE = timedelta(seconds=60)


class Works(dist.Work):
    """A torch `Work` that ends when all the given operations have ended."""

    def __init__(self, *parts: Any) -> None:
        super().__init__()
        self._parts = parts

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Wait for each operation. torch passes a `timeout` of zero for no limit."""
        for part in self._parts:
            part.wait(timeout or None)
        return True

    def get_future(self) -> Future[Any]:
        """Return a future of the list of the operations' results."""
        futures = [part.get_future() for part in self._parts]
        return torch.futures.collect_all(futures).then(lambda _: [one.value() for one in futures])


@dataclass
class ReconfigureOptions:
    """The members of a new group: a number that all share, and their handles in rank order."""

    uuid: int = 0
    handles: list[str] = field(default_factory=list)
    timeout: timedelta | None = None


class ProcessGroup(dist.ProcessGroup):
    """A torch process group whose members can change."""

    def __init__(self, rank: int = 0, size: int = 1) -> None:
        super().__init__(rank, size)  # type: ignore[call-arg]  # The stubs lack this form.
        self._name = ""

    def getBackendName(self) -> str:  # noqa: N802  # torch calls this name.
        """Return the name under which torch lists the group's backend."""
        return "ftkit"

    def register(self, name: str) -> ProcessGroup:
        """Add this group to torch's registry, as functional collectives need, and return it.

        All ranks of the replica group must call this method, after `init_process_group`.
        """
        backend = f"ftkit_{name}".lower()
        dist.Backend.register_backend(backend, lambda *_: self, devices=["cpu", "cuda"])
        dist.new_group([dist.get_rank()], backend=backend, group_desc=name)
        return self

    def unregister(self) -> None:
        """Remove this group from torch's registry."""
        dist.destroy_process_group(self)

    @property
    def group_name(self) -> Any:
        """The name that `register` has obtained from torch."""
        if not self._name:
            raise ConfigError("this process group has no name; call its register() first")
        return self._name

    def _set_group_name(self, name: str) -> None:
        self._name = name


class ProcessGroupWrapper(ProcessGroup):
    """A torch group that runs its collectives on one of ftkit's groups, and has its other attributes too."""

    _kind: ClassVar[type[base.ProcessGroup]] = gloo.ProcessGroupGloo
    supports_reconfigure = True

    def __init__(self, timeout: timedelta | float = _MINUTE, pg: Any = None) -> None:
        super().__init__()
        self.parent: base.ProcessGroup = self._kind(timeout) if pg is None else unwrapped(pg)
        self._store: RendezvousStore | None = None

    def __getattr__(self, name: str) -> Any:
        if name == "parent":
            raise AttributeError(name)
        return getattr(self.parent, name)

    def __enter__(self) -> ProcessGroupWrapper:
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()

    def configure(
        self,
        store_addr: str,
        replica_id: str,
        rank: int,
        world_size: int,
        quorum_id: int | None = None,
        group_rank: int | None = None,
        group_world_size: int | None = None,
        global_ranks: list[int] | None = None,
        *,
        timeout_s: float | None = None,
    ) -> None:
        """Connect the ranks through the store at `host:port/prefix`. The other arguments only label logs."""
        address, _, prefix = store_addr.partition("/")
        limit_s = timeout_s or self.parent.timeout_s
        self.parent.configure(address, prefix or replica_id, rank, world_size, timeout_s=limit_s)

    def get_reconfigure_handle(self) -> str:
        """Return the text that identifies this member in `reconfigure`. It contains a secret."""
        if self._store is None:
            rule = Settings.resolve(group_rank=0, group_world_size=1).address_rule
            self._store = RendezvousStore(*rule.find())
        return json.dumps({"id": self._store.address, "store": self._store.address})

    def reconfigure(self, opts: Any) -> dist.Work:
        """Connect the members whose handles `opts` lists, and return when they have connected."""
        own, handles = self.get_reconfigure_handle(), opts.handles
        if not isinstance(handles, list) or own not in handles:
            raise ConfigError("reconfigure needs the list of all members' handles, including this group's")
        address = f"{json.loads(handles[0])['store']}/{opts.uuid}"
        limit_s = opts.timeout.total_seconds() if opts.timeout else None
        self.configure(address, "", handles.index(own), len(handles), timeout_s=limit_s)
        return Works()

    def set_timeout(self, timeout: timedelta) -> None:
        """Set the time limit of the collectives, from the next reconfiguration on."""
        self.parent.timeout_s = timeout.total_seconds()

    def set_rank_info(self, *labels: object, **named: object) -> None:
        """Do nothing, because ftkit labels its logs itself."""

    def rank(self) -> int:
        """Return this process's rank in the current group."""
        return self.parent.rank

    def size(self) -> int:
        """Return the number of ranks in the current group."""
        return self.parent.size

    def errored(self) -> Exception | None:
        """Return the error that has made the current group unusable, if any."""
        error = self.parent.errored()
        return error and RuntimeError(f"the process group is aborted: {error}")

    def abort(self, errored: bool = True) -> None:
        """Make all pending collectives fail immediately."""
        self.parent.abort()

    def shutdown(self) -> None:
        """Close the connections to the peers. The group may be configured again."""
        self.parent.abort("the process group is shut down")
        store, self._store = self._store, None
        if store is not None:
            store.close()

    def _call(self, collective: str, *args: Any, opts: Any = None) -> dist.Work:
        return self.parent.call_backend(collective, *args, *([] if opts is None else [opts]))

    allgather: Any = partialmethod(_call, "allgather")
    allreduce: Any = partialmethod(_call, "allreduce")
    allreduce_coalesced: Any = partialmethod(_call, "allreduce_coalesced")
    alltoall_base: Any = partialmethod(_call, "alltoall_base")
    broadcast: Any = partialmethod(_call, "broadcast")
    reduce_scatter: Any = partialmethod(_call, "reduce_scatter")

    def barrier(self, opts: Any = None) -> dist.Work:
        """Start a barrier."""
        return self.parent.call_backend("barrier", opts or dist.BarrierOptions())

    def broadcast_one(self, tensor: torch.Tensor, root: int) -> dist.Work:
        """Copy the tensor of rank `root` to all ranks."""
        return self.parent.broadcast(tensor, root)

    def allgather_into_tensor_coalesced(
        self, output_tensors: Sequence[torch.Tensor], input_tensors: Sequence[torch.Tensor], opts: Any = None
    ) -> dist.Work:
        """Gather each input of all ranks into the output of the same index."""
        return Works(*map(self.parent.allgather_into_tensor, output_tensors, input_tensors))

    def reduce_scatter_tensor_coalesced(  # type: ignore[override]  # torchft has other keywords.
        self, output_tensors: Sequence[torch.Tensor], input_tensors: Sequence[torch.Tensor], opts: Any
    ) -> dist.Work:
        """Reduce each input across all ranks, and give this rank its chunk of the result."""
        pairs = zip(output_tensors, input_tensors, strict=True)
        return Works(*(self.parent.reduce_scatter_tensor(*pair, opts.reduceOp) for pair in pairs))

    def send(self, tensors: list[torch.Tensor], dst_rank: int, tag: int = 0) -> dist.Work:
        """Send a tensor to another rank."""
        return self.parent.send(tensors, dst_rank, tag)

    def recv(self, tensors: list[torch.Tensor], src_rank: int, tag: int = 0) -> dist.Work:
        """Receive a tensor from another rank, in place."""
        return self.parent.recv(tensors, src_rank, tag)


class ProcessGroupGloo(ProcessGroupWrapper):
    """A gloo group that can be aborted and reconfigured."""


class ProcessGroupNCCL(ProcessGroupWrapper):
    """An NCCL group that can be aborted and reconfigured."""

    _kind = nccl.ProcessGroupNCCL


def unwrapped(group: Any) -> Any:
    """Return ftkit's own group for one of torchft's."""
    if isinstance(group, ProcessGroupWrapper):
        return group.parent
    if isinstance(group, dist.ProcessGroup):
        raise ConfigError("ftkit cannot abort torch's own groups; pass ProcessGroupGloo or ProcessGroupNCCL")
    return group


def create_store_client(store_addr: str, timeout: timedelta) -> Store:
    """Connect to the `TCPStore` at `host:port/prefix`."""
    address, _, prefix = store_addr.partition("/")
    host, port = split_address(address)
    return PrefixStore(prefix, TCPStore(host_name=host, port=port, is_master=False, timeout=timeout))


def reconfigure_with_store(
    pg: ProcessGroupWrapper, store_addr: str, rank: int, world_size: int, timeout: timedelta = _MINUTE
) -> None:
    """Connect `world_size` ranks through the `TCPStore` at `host:port/prefix`. The prefix must be new."""
    pg.configure(store_addr, "", rank, world_size, timeout_s=timeout.total_seconds())
