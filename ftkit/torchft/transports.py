"""Offer torchft's checkpoint transports over the package `transport`.

Each is the text of the setting `transport`, because a manager sends its state itself. Without a manager,
their methods move any state between processes, as tensors and JSON. A process can only receive a DTensor if
it has one of the same sharding, because no pickle describes the mesh. The transport looks for it in the
result of `state_dict` and in the last state that it has sent, and only then searches the heap.
"""

from __future__ import annotations

import gc
import logging
import secrets
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from datetime import timedelta
from functools import partial
from typing import Any, Generic, TypeVar, cast

import torch
from torch.distributed.tensor import DTensor

import transport
from ftkit.config import Settings
from ftkit.errors import ConfigError, GroupError
from ftkit.groups.base import ProcessGroup
from ftkit.runtime.state.tree import tensors_in
from ftkit.torchft.groups import unwrapped
from transport.pg import TAGS, Group
from transport.state.match import Examples

logger = logging.getLogger(__name__)
T = TypeVar("T")

_HEADER_BYTES = 1024
_TAG = TAGS - 1
"""The tag of the messages that announce and confirm a transfer. The transfer itself uses other tags."""


def _own_shardings() -> Examples:
    """Return this process's DTensors, except those whose sharding fits several meshes of one shape."""
    found: dict[object, dict[object, DTensor]] = {}
    for one in gc.get_referrers(DTensor):  # An instance refers to its class.
        if issubclass(type(one), DTensor):
            found.setdefault((one.device_mesh.shape, one.placements), {})[one.device_mesh] = one
    return Examples([one for by_mesh in found.values() if len(by_mesh) == 1 for one in by_mesh.values()])


class _Setting(str):
    """A value of the setting `transport`. The arguments of a subclass go to its `__init__` alone."""

    _setting: str

    def __new__(cls, *_: object, **__: object) -> Any:
        return super().__new__(cls, cls._setting)


class HTTPTransport(_Setting, Generic[T]):
    """Serves a state over HTTP. With a manager, the state arrives from all peers within `heal_timeout`."""

    _setting = "http"
    _kind: type[transport.HTTPTransport] = transport.HTTPTransport

    def __init__(
        self,
        timeout: timedelta | float | None = None,
        num_chunks: int = 0,
        state_dict: Callable[[], object] | None = None,
    ) -> None:
        """`state_dict` returns a state whose DTensors have the meshes of those that will be received."""
        self._example = state_dict or (lambda: self._last)
        if num_chunks:
            logger.info("num_chunks is not needed: a state always travels in chunks")
        self.timeout = timeout
        """The default limit of a transfer without a manager."""
        self._token = secrets.token_hex(16)
        self._server: transport.HTTPTransport | None = None
        self._opening = threading.Lock()
        self._last: Any = None
        self._served: int | None = None
        """The step whose state is being served, if any."""

    def _open(self, token: str) -> transport.HTTPTransport:
        bind, host = Settings.resolve(group_rank=0, group_world_size=1).address_rule.find()
        return self._kind(token=token, hides_token=True, bind=bind, advertise=host)

    def _serving(self) -> transport.HTTPTransport:
        with self._opening:  # One thread may send while another asks for the metadata.
            self._server = self._server or self._open(self._token)
            return self._server

    def _seconds(self, timeout: timedelta | float | None) -> float:
        limit = self.timeout if timeout is None else timeout
        return (limit.total_seconds() if isinstance(limit, timedelta) else limit) or 60.0

    def metadata(self) -> str:
        """Return the text that a receiver needs. It grants access to the state, so keep it secret."""
        return f"{self._serving().address}#{self._token}"

    address = metadata

    def send_checkpoint(
        self, dst_ranks: Sequence[int], step: int, state_dict: T, timeout: timedelta | None = None
    ) -> None:
        """Serve a state to all who have the `metadata`. Do not change it before `disallow_checkpoint`."""
        self._last = state_dict
        self.allow_checkpoint(step)

    def allow_checkpoint(self, step: int) -> None:
        """Serve the last state again, as that of `step`."""
        self._serving().publish(str(step), self._last)
        self._served = step

    def disallow_checkpoint(self) -> None:
        """Stop serving the state, so that it may be changed."""
        if self._server is not None and self._served is not None:
            self._server.withdraw()
        self._served = None

    def recv_checkpoint(self, src_rank: int, metadata: str, step: int, timeout: timedelta | None = None) -> T:
        """Return the state of `step` from the transport whose `metadata` is given."""
        address, _, token = metadata.rpartition("#")
        with closing(self._open(token)) as client:
            return self._fetch(client, address, step, None, self._seconds(timeout))

    def _fetch(
        self, client: transport.HTTPTransport, address: str, step: int, into: object, limit_s: float
    ) -> T:
        fetch = partial(client.fetch, [address], str(step), deadline_s=limit_s)
        try:
            if into is not None:
                return cast(T, fetch(into))
            try:
                return cast(T, fetch(Examples(list(tensors_in(self._example())))))
            except transport.StateMismatch:
                return cast(T, fetch(_own_shardings()))
        except transport.TransportTimeout as error:
            raise transport.TransportTimeout(f"the transfer of step {step} has timed out: {error}") from error

    def shutdown(self, wait: bool = True) -> None:
        """Stop serving. A manager closes its own transport."""
        server = self._server
        self._server = None
        self._last = None
        if server is not None:
            server.close()


class PGTransport(HTTPTransport[T]):
    """Sends a state over a process group, and over HTTP whatever the group cannot deliver.

    A manager uses the group that carries its gradients. `state_dict` returns the tensors to receive into.
    """

    _setting = "pg"
    _kind = transport.DistributedTransport

    def __init__(
        self,
        pg: Any,
        timeout: timedelta | float | None = None,
        device: torch.device | str | None = None,
        state_dict: Callable[[], object] | None = None,
    ) -> None:
        super().__init__(timeout)
        self._pg = pg
        self._device = device
        self._into = state_dict or (lambda: None)

    @property
    def _group(self) -> ProcessGroup:
        return cast(ProcessGroup, unwrapped(self._pg))

    @contextmanager
    def _over_group(self, end: transport.HTTPTransport, name: str) -> Iterator[None]:
        assert isinstance(end, transport.DistributedTransport), "as `_kind` says"
        group = self._group
        device = None if group.takes_host_tensors else self._device
        end.configure(Group(group, name, rank=group.rank, size=group.size, abort=group.abort, device=device))
        try:
            yield
        finally:
            end.configure(None)

    def _message(self, begin: Callable[..., Any], peer: int, limit_s: float, text: str = "") -> str:
        """Send `text` or receive a text, depending on whether `begin` is the group's `send` or `recv`."""
        device = "cpu" if self._group.takes_host_tensors else self._device
        message = torch.tensor([*text.encode().ljust(_HEADER_BYTES)], dtype=torch.uint8, device=device)
        try:
            begin(message, peer, _TAG).wait(timedelta(seconds=limit_s))
        except GroupError as error:
            self._group.abort(f"a state transfer has failed: {error}")  # No message may meet a later one.
            raise RuntimeError(f"the state transfer with rank {peer} has failed: {error}") from error
        return bytes(message.tolist()).decode().strip()

    def send_checkpoint(
        self, dst_ranks: Sequence[int], step: int, state_dict: T, timeout: timedelta | None = None
    ) -> None:
        """Send a state to these ranks of the group, and return when all have it."""
        limit_s = self._seconds(timeout)
        name = secrets.token_hex(8)
        with self._over_group(self._serving(), name):
            super().send_checkpoint(dst_ranks, step, state_dict)
            try:
                for rank in dst_ranks:
                    self._message(self._group.send, rank, limit_s, f"{step} {name} {self.metadata()}")
                    self._message(self._group.recv, rank, limit_s)
            finally:
                self.disallow_checkpoint()
                self._last = None

    def recv_checkpoint(self, src_rank: int, metadata: str, step: int, timeout: timedelta | None = None) -> T:
        """Return the state that rank `src_rank` of the group sends."""
        limit_s = self._seconds(timeout)
        sent, name, source = self._message(self._group.recv, src_rank, limit_s).split()
        address, _, token = source.rpartition("#")
        try:
            if sent != str(step):
                raise ConfigError(f"rank {src_rank} has sent the state of step {sent}, not of step {step}")
            with closing(self._open(token)) as client, self._over_group(client, name):
                return self._fetch(client, address, step, self._into(), limit_s)
        finally:
            self._message(self._group.send, src_rank, limit_s)
