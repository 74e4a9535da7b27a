"""The simulated launcher of a group's surviving node, which writes the proof of death for a lost keeper."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ftkit.core import failures
from ftkit.core.model import Departed
from ftkit.core.quorum import View

if TYPE_CHECKING:
    from tests.simulation.replica import Replica

POLL_S = 0.5


class Survivor:
    """The loop of `ftkit.launcher.records.prove_death`. It begins when the node has reaped its ranks."""

    def __init__(self, replica: Replica, incarnation: str) -> None:
        self.world, self.etcd, self.name = replica.world, replica.etcd, replica.name
        self.incarnation = incarnation
        self._until = self.world.now + replica.job.policy.takeover_after
        self._poll()

    def linked(self) -> bool:
        """Return whether this node reaches etcd. It is not affected by the faults of the keeper's node."""
        return self.etcd.up

    def _poll(self) -> None:
        if self.world.now < self._until:
            self.world.after(POLL_S, self._poll)
            self.etcd.request(self, self._read, self._decide)

    def _read(self) -> tuple[View, int]:
        view = View(quorum=self.etcd.get("epoch"))
        for section in ("members", "departed"):
            if (value := self.etcd.get(f"{section}/{self.name}")) is not None:
                getattr(view, section)[self.name] = value
        return view, self.etcd.revision_of(f"departed/{self.name}")

    def _decide(self, found: tuple[View, int]) -> None:
        view, revision = found
        proof = failures.missing_proof(view, self.name, self.incarnation)
        if proof is None:
            self._until = 0.0
        elif not view.members:
            self.etcd.request(self, lambda: self._write(proof, revision), lambda result: None)

    def _write(self, proof: Departed, revision: int) -> None:
        key = f"departed/{self.name}"
        if not self.etcd.revision_of(f"members/{self.name}") and self.etcd.revision_of(key) == revision:
            self.world.say(self.name, "surviving node: %s is dead", proof.incarnation)
            self.etcd.put(key, proof)
