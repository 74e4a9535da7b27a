"""Wrap ftkit's process groups in real torch groups that take torchft's calls.

A manager takes the wrapped group, so this code runs only for the script's own collectives.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partialmethod
from typing import Any, ClassVar, Protocol

import torch
import torch.distributed as dist
from torch.distributed import PrefixStore  # type: ignore[attr-defined]
from torch.futures import Future

from ftkit.config import Settings
from ftkit.errors import ConfigError, GroupError
from ftkit.groups import base, gloo, nccl
from ftkit.groups.store import RendezvousStore, split_address
from ftkit.groups.torch_inside import Store, TCPStore
from ftkit.groups.work import FailedWork
from ftkit.runtime.state.tree import tensors_in
from ftkit.torchft.overrides import refuse_overrides

_MINUTE = timedelta(seconds=60)

OnError = Callable[[Exception], None]


class TorchGroupError(GroupError, RuntimeError):
    """A `GroupError` for programs that catch RuntimeError, which is what torch's groups raise."""


class RendezvousTimeoutError(TorchGroupError, TimeoutError):
    """The members of a new group have not all arrived in time."""


class Owner(Protocol):
    """What a group needs from the manager that it was given to."""

    def lend_group(self) -> bool:
        """Prepare the current step for a collective of the script. Return False if no step is running."""

    def errored(self) -> Exception | None:
        """Return the first error of the current step."""

    def report_error(self, e: Exception) -> None:
        """Fail the current step."""


class Works(dist.Work):
    """A torch `Work` that ends when all the given operations have ended.

    With `on_error`, a failure does not raise, and that function receives the error.
    """

    def __init__(self, *parts: Any, on_error: OnError | None = None) -> None:
        super().__init__()
        self._parts = parts
        self._on_error = on_error

    @contextmanager
    def _reporting(self) -> Iterator[None]:
        try:
            yield
        except GroupError as error:
            if self._on_error is None:
                raise TorchGroupError(str(error)) from error
            self._on_error(error)

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Wait for each operation. torch passes a `timeout` of zero for no limit."""
        for part in self._parts:
            with self._reporting():
                part.wait(timeout or None)
        return True

    def synchronize(self) -> None:
        """Wait as `wait` does. A stream that waited alone could not tell an abort from a success."""
        self.wait()

    block_current_stream = synchronize

    def is_completed(self) -> bool:
        """Return True if all operations have ended, successfully or not."""
        return all(part.is_completed() for part in self._parts)

    def get_future(self) -> Future[Any]:
        """Return a future of the list of the operations' output tensors."""
        futures = [part.get_future() for part in self._parts]

        def outputs(_: object) -> list[torch.Tensor]:
            with self._reporting():
                return list(tensors_in([one.value() for one in futures]))
            return []

        return (futures[0] if len(futures) == 1 else torch.futures.collect_all(futures)).then(outputs)


@dataclass
class ReconfigureOptions:
    """The members of a new group: a number that all share, and their handles in rank order."""

    uuid: int = 0
    handles: list[str] = field(default_factory=list)
    timeout: timedelta | None = None


class ProcessGroup(dist.ProcessGroup):
    """A torch process group whose members can change."""

    def __init__(self, rank: int = 0, size: int = 1) -> None:
        super().__init__(rank, size)  # type: ignore[call-arg, unused-ignore]  # Older stubs lack this form.
        self._name = ""

    def getBackendName(self) -> str:  # noqa: N802  # torch calls this name.
        """Return the name under which torch lists the group's backend."""
        return "ftkit"

    def register(self, name: str) -> ProcessGroup:
        """Add this group to torch's registry, as functional collectives need, and return it.

        All ranks of the replica must call this method, after `init_process_group`.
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
    _manager: Owner | None = None

    def __init__(self, timeout: timedelta | float = _MINUTE, pg: Any = None) -> None:
        super().__init__()
        self.parent = self._kind(timeout) if pg is None else pg
        self._group: base.ProcessGroup = unwrapped(self.parent)
        self._store: RendezvousStore | None = None

    def __getattr__(self, name: str) -> Any:
        if name == "parent":
            raise AttributeError(name)
        return getattr(self.parent, name)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({f'pg={self.parent!r}' if self._wraps_wrapper else ''})"

    @property
    def _wraps_wrapper(self) -> bool:
        return self.parent is not self._group

    def _owner_in_step(self) -> Owner | None:
        """Return the group's manager if it is within a step, which then depends on this group."""
        return self._manager if self._manager is not None and self._manager.lend_group() else None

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
        limit_s = timeout_s or self._group.timeout_s
        self._connect(address, prefix or replica_id, rank, world_size, limit_s)

    def _connect(self, address: str, prefix: str, rank: int, size: int, limit_s: float) -> None:
        """Form the group. All ways to configure it end here, so a wrapped group learns of each."""
        if self._wraps_wrapper:
            self.parent._connect(address, prefix, rank, size, limit_s)  # type: ignore[union-attr]
            return
        began = time.monotonic()
        try:
            self._group.configure(address, prefix, rank, size, timeout_s=limit_s)
        except GroupError as error:
            if time.monotonic() - began < limit_s:
                raise TorchGroupError(str(error)) from error
            why = f"the rendezvous has timed out after {limit_s:g} seconds: {error}"
            raise RendezvousTimeoutError(why) from error

    def get_reconfigure_handle(self) -> str:
        """Return the text that identifies this member in `reconfigure`. It contains a secret."""
        if self._store is None:
            rule = Settings.resolve(group_rank=0, group_world_size=1).address_rule
            self._store = RendezvousStore(*rule.find())
        return json.dumps({"id": self._store.address, "store": self._store.address})

    def reconfigure(self, opts: Any) -> dist.Work:
        """Connect the members whose handles `opts` lists, and return when they have connected."""
        own = self.get_reconfigure_handle()
        handles = opts.handles
        if not isinstance(handles, list) or own not in handles:
            raise ConfigError("reconfigure needs the list of all members' handles, including this group's")
        address = f"{json.loads(handles[0])['store']}/{opts.uuid}"
        limit_s = opts.timeout.total_seconds() if opts.timeout else None
        self.configure(address, "", handles.index(own), len(handles), timeout_s=limit_s)
        return Works()

    def set_timeout(self, timeout: timedelta) -> None:
        """Set the time limit of the collectives, from the next reconfiguration on."""
        self._group.timeout_s = timeout.total_seconds()

    def set_rank_info(self, *labels: object, **named: object) -> None:
        """Do nothing, because ftkit labels its logs itself."""

    def rank(self) -> int:
        """Return this process's rank in the current group."""
        self._owner_in_step()
        return self._group.rank

    def size(self) -> int:
        """Return the number of ranks in the current group."""
        self._owner_in_step()
        return self._group.size

    def errored(self) -> Exception | None:
        """Return the error that has made the current group unusable, if any. With NCCL, wait for the GPU."""
        error = self._group.errored() if self._group.takes_host_tensors else self._group.settle()
        if self._manager is not None:  # It may already have formed the next quorum's group.
            error = error or self._manager.errored()
        return error and RuntimeError(f"the process group is aborted: {error}")

    def abort(self, errored: bool = True) -> None:
        """Make all pending collectives fail immediately."""
        self._group.abort()

    def shutdown(self) -> None:
        """Close the connections to the peers. The group may be configured again."""
        self._group.abort("the process group is shut down")
        store = self._store
        self._store = None
        if store is not None:
            store.close()

    def _begin(
        self, launch: Callable[..., Any], *calls: Sequence[Any], on_error: OnError | None = None
    ) -> dist.Work:
        """Call `launch` with each list of arguments.

        torchft's NCCL group does not raise when a peer dies. Within a manager's step, a failure on NCCL
        therefore only fails the step.
        """
        manager = self._owner_in_step()
        if manager is not None and not self._group.takes_host_tensors:
            on_error = on_error or manager.report_error
        if manager is not None and (error := manager.errored()):  # The peers may have skipped other calls.
            return Works(FailedWork(GroupError(f"the step has failed: {error}")), on_error=on_error)
        return Works(*(launch(*arguments) for arguments in calls), on_error=on_error)

    def _call(self, collective: str, *args: Any, opts: Any = None) -> dist.Work:
        return self._begin(self._group.call_backend, (collective, *args, *([] if opts is None else [opts])))

    allgather: Any = partialmethod(_call, "allgather")
    allreduce: Any = partialmethod(_call, "allreduce")
    allreduce_coalesced: Any = partialmethod(_call, "allreduce_coalesced")
    alltoall_base: Any = partialmethod(_call, "alltoall_base")
    broadcast: Any = partialmethod(_call, "broadcast")
    reduce_scatter: Any = partialmethod(_call, "reduce_scatter")

    def barrier(self, opts: Any = None) -> dist.Work:
        """Start a barrier."""
        return self._call("barrier", opts or dist.BarrierOptions())

    def broadcast_one(self, tensor: torch.Tensor, root: int) -> dist.Work:
        """Copy the tensor of rank `root` to all ranks."""
        return self._begin(self._group.broadcast, (tensor, root))

    def allgather_into_tensor_coalesced(
        self, output_tensors: Sequence[torch.Tensor], input_tensors: Sequence[torch.Tensor], opts: Any = None
    ) -> dist.Work:
        """Gather each input of all ranks into the output of the same index."""
        return self._begin(
            self._group.allgather_into_tensor, *zip(output_tensors, input_tensors, strict=True)
        )

    def reduce_scatter_tensor_coalesced(  # type: ignore[override]  # torchft has other keywords.
        self, output_tensors: Sequence[torch.Tensor], input_tensors: Sequence[torch.Tensor], opts: Any
    ) -> dist.Work:
        """Reduce each input across all ranks, and give this rank its chunk of the result."""
        pairs = zip(output_tensors, input_tensors, strict=True)
        return self._begin(self._group.reduce_scatter_tensor, *((*pair, opts.reduceOp) for pair in pairs))

    def send(self, tensors: list[torch.Tensor], dst_rank: int, tag: int = 0) -> dist.Work:
        """Send a tensor to another rank."""
        return self._begin(self._group.send, (tensors, dst_rank, tag))

    def recv(self, tensors: list[torch.Tensor], src_rank: int, tag: int = 0) -> dist.Work:
        """Receive a tensor from another rank, in place."""
        return self._begin(self._group.recv, (tensors, src_rank, tag))


class ProcessGroupGloo(ProcessGroupWrapper):
    """A gloo group that can be aborted and reconfigured."""


class ProcessGroupNCCL(ProcessGroupWrapper):
    """An NCCL group that can be aborted and reconfigured."""

    _kind = nccl.ProcessGroupNCCL


class ProcessGroupDummy(ProcessGroupWrapper):
    """A group of this process alone, for tests. It works without `reconfigure`, and counts those calls."""

    def __init__(self, rank: int, world: int) -> None:
        if (rank, world) != (0, 1):
            raise ConfigError(f"ProcessGroupDummy is rank 0 of 1, and cannot be rank {rank} of {world}")
        super().__init__()
        self.reconfigure_count = 0
        self._group.configure(dist.HashStore(), "", rank, world)  # type: ignore[attr-defined]

    def _connect(self, *_: object) -> None:
        self.reconfigure_count += 1


class ErrorSwallowingProcessGroupWrapper(ProcessGroupWrapper):
    """A group that records a failed all-reduce instead of raising, and then skips all-reduces."""

    def __init__(self, pg: Any) -> None:
        super().__init__(pg=pg)
        self._error: Exception | None = None

    def _connect(self, *given: Any) -> None:
        self._error = None
        super()._connect(*given)

    def report_error(self, e: Exception) -> None:
        """Record an error, so that the following all-reduces do nothing."""
        self._error = e

    def error(self) -> Exception | None:
        """Return the error that has been recorded since the group was formed, if any."""
        return self._error

    def allreduce(self, tensors: list[torch.Tensor], opts: object) -> dist.Work:  # type: ignore[override]
        """Reduce each tensor in place. After an error, their values are undefined."""
        if self._error is not None:
            return Works(on_error=self.report_error)
        return self._begin(self._group.call_backend, ("allreduce", tensors, opts), on_error=self.report_error)


def give_to(manager: Owner, group: object) -> None:
    """Tell one of torchft's groups, and the groups that it wraps, which manager configures them."""
    while isinstance(group, ProcessGroupWrapper):
        refuse_overrides(group, "its manager uses the connections directly")
        group._manager = manager
        group = group.parent


def unwrapped(group: Any) -> Any:
    """Return ftkit's own group for one of torchft's."""
    if isinstance(group, ProcessGroupWrapper):
        return unwrapped(group.parent)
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
