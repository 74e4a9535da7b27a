"""Keep the old signatures of some fault injection and test tools working."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Sequence

import msgspec

from ftkit.etcd import embedded
from ftkit.lab.faults import netns, orders, proxy


class Order(msgspec.Struct, frozen=True, kw_only=True):
    """An instruction for a trainer to inject a fault the next time that the trainer reaches `phase`."""

    number: int
    act: str
    phase: str
    after_s: float = 0.0
    """For a kill, the seconds between the start of `phase` and the killing of the process."""
    lasting: float = 0.0
    bit: int = 0
    """For a fault that corrupts a value, the index of the bit to flip in a float32."""

    def __post_init__(self) -> None:
        """Raise an error if `act` or `phase` has an unknown value."""
        self._current()

    def _current(self) -> orders.Order:
        is_timed = self.act == "kill" and self.after_s > 0 and orders.PHASES.get(self.phase)
        # The injector multiplies `chance` by the usual length of the phase, or by the 22 bits that it flips.
        chance = self.after_s / orders.PHASES[self.phase] if is_timed else (self.bit + 0.5) / 22
        return orders.Order(
            act=self.act,
            phase=self.phase,
            chance=chance if is_timed or self.act != "kill" else 0.0,
            lasting=self.lasting,
        )


class Orders(orders.Orders):
    """The folder through which a test tells its trainers which faults to inject."""

    def give(self, replica: str, order: Order | orders.Order) -> None:
        """Tell a replica group to inject a fault. The new order replaces any pending order of that group."""
        fields = msgspec.structs.asdict(order._current() if isinstance(order, Order) else order)
        new = self._path(replica, "new")
        new.write_bytes(msgspec.json.encode(msgspec.structs.asdict(order) | fields))
        new.replace(self._path(replica))

    def read(self, replica: str) -> Order | None:
        """Return the pending instruction for a replica group to inject a fault, or None."""
        with contextlib.suppress(OSError, msgspec.DecodeError):
            return msgspec.json.decode(self._path(replica).read_bytes(), type=Order)
        return None

    def take(self, replica: str) -> bool:  # type: ignore[override]
        """Delete a replica group's pending instruction to inject a fault. Return whether there was one."""
        return self.withdraw(replica)


class Proxy(proxy.Proxy):
    """A proxy that forwards to a single address, which may be passed as the keyword `target`."""

    def __init__(self, target: str, *, seed: int = 0, host: str = "127.0.0.1") -> None:
        super().__init__(target, seed=seed, host=host)


class Machines(netns.Machines):
    """Simulated hosts whose partitions leave no host on both sides."""

    def part(self, *sides: Sequence[str], network: str | None = None) -> None:
        """Split a network into `sides`. A host that is not listed belongs to the first side."""
        first = set(self._hosts).difference(*sides[1:])
        super().part([*first], *sides[1:], network=network)


@dataclasses.dataclass(kw_only=True)
class EtcdServer(embedded.EtcdServer):
    """An etcd process that takes its certificates as an argument."""

    tls: tuple[str, str, str] | None = None
    """The paths of the server's certificate, its private key, and the CA that signs client certificates.

    If the CA's path is empty, clients need no certificate.
    """

    def start(self, *, wait: bool = True, timeout_s: float = 30.0) -> None:
        """Start the server, and wait until it answers."""
        if self.tls is not None:
            cert, key, client_ca = self.tls
            clients = (f"--trusted-ca-file={client_ca}", "--client-cert-auth") if client_ca else ()
            self.extra = tuple(
                dict.fromkeys((*self.extra, f"--cert-file={cert}", f"--key-file={key}", *clients))
            )
        super().start(wait=False)
        if wait:
            self.wait_ready(timeout_s)
