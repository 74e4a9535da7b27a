"""Find the parameters that a module's forward pass writes to, and allow them to differ between replicas.

Examples are an `Embedding` with `max_norm`, data-dependent initialization and a moving average. Under torch's
DDP such a parameter differs between ranks, so the comparison of states (I10) must leave it out.

Every forward pass compares version counters. A write through `.data` does not change the counter, so
checksums are compared as well: in the first steps, in steps whose vote compares states, and for parameters
that have differed before.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping

import torch
from torch import nn

from ftkit.algorithms.torch_inside import versions
from ftkit.manager import Manager, engine_of
from ftkit.runtime.digest import checksum

logger = logging.getLogger(__name__)

_FIRST_STEPS = 2
"""The number of steps after wrapping in which checksums are always compared."""


class ForwardWrites:
    """The parameters of one model that its forward pass changes."""

    def __init__(self, manager: Manager) -> None:
        self._engine = engine_of(manager)
        self._divergence = self._engine.state.divergence
        self._names: Mapping[torch.Tensor, str] = {}
        self._watched: list[torch.Tensor] = []
        self._written: set[torch.Tensor] = set()
        self._idempotent: set[torch.Tensor] = set()
        """Parameters that need no backup, because repeating the write changes nothing."""
        self._step = self._num_steps = 0
        self.is_thorough = False
        """Whether this step compares checksums, and looks for parameters that the forward pass replaces."""
        self._versions: list[int] | None = None
        """The version counters before the forward pass that is running; None if none is."""
        self._checksums: dict[torch.Tensor, int] = {}
        self._backups: dict[torch.Tensor, torch.Tensor] = {}

    def follow(self, names: Mapping[torch.Tensor, str], modules: Iterable[nn.Module]) -> None:
        """Watch these parameters, which belong to these modules and submodules."""
        self._names, self._versions = names, None
        self._watched = [parameter for parameter in names if not parameter.is_inference()]
        replaced = self._written - names.keys()
        self._written -= replaced
        self._divergence.forget(replaced)
        tables = (m for m in modules if isinstance(m, nn.Embedding | nn.EmbeddingBag) and m.max_norm)
        self._idempotent = {p for table in tables for p in table.parameters(recurse=False)}
        self.add(parameter for parameter in names if parameter in self._idempotent)

    def before_forward(self) -> None:
        """Record the state of the parameters."""
        step, summed = self._engine.passes.step, self._divergence.suspects
        if step != self._step:
            self._step, self._num_steps = step, self._num_steps + 1
            self.is_thorough = self._num_steps <= _FIRST_STEPS or self._engine.step.rank.compares()
            if self.is_thorough:
                summed = set(self._watched)
            if self._written:
                self._backups = {p: p.detach().clone() for p in self._written - self._idempotent}
        if summed:
            self._checksums = {p: checksum([p]) for p in summed - self._written if p in self._names}
        self._versions = versions(self._watched)

    def after_forward(self) -> bool:
        """Exempt the parameters that have changed since `before_forward`; return False if that was done."""
        before, self._versions = self._versions, None
        if before is None or self._step != self._engine.passes.step:
            return False
        after = versions(self._watched)
        if after != before:
            self.add(p for p, old, new in zip(self._watched, before, after, strict=True) if old != new)
        if self._checksums:
            checksums, self._checksums = self._checksums, {}
            self.add(p for p, old in checksums.items() if checksum([p]) != old)
        return True

    def roll_back(self) -> None:
        """Undo the writes of a step that has failed, as far as they were expected."""
        backups, self._backups = self._backups, {}
        for parameter, backup in backups.items():
            if self._step == self._engine.passes.step and parameter.shape == backup.shape:
                parameter.data.copy_(backup)

    def state_dict(self) -> list[str]:
        """Return the names of the exempt parameters; members agree on them whenever they compare states."""
        exempt = self._divergence.exempt if self._engine.settings.digest_every else set()
        return sorted(name for parameter, name in self._names.items() if parameter in exempt)

    def load_state_dict(self, names: Iterable[str]) -> None:
        """Exempt the parameters that a peer has exempted."""
        wanted = set(names)
        self.add(parameter for parameter, name in self._names.items() if name in wanted)

    def add(self, parameters: Iterable[torch.Tensor]) -> None:
        """Record that the forward pass writes to these parameters."""
        new = [parameter for parameter in parameters if parameter not in self._written]
        for parameter in new:
            self._written.add(parameter)
            self._divergence.excuse(parameter)
        if new:
            logger.info(
                "the forward pass writes to %s%s; as under DDP, replicas may differ in such parameters",
                ", ".join(sorted(self._names[parameter] for parameter in new)[:8]),
                f" and {len(new) - 8} more" if len(new) > 8 else "",
            )
