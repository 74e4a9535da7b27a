"""Find the parameters that a model's forward pass modifies, and allow them to differ between replicas.

Examples are an `Embedding` with `max_norm`, data-dependent initialization, and a moving average of weights.
Such parameters differ between ranks under torch's DDP too. ftkit checks that all replicas have the same state
(invariant I10), and must exclude these parameters from that check.

Writes are detected by comparing each parameter's version counter before and after every forward pass. A write
through `.data` does not change the counter, so checksums are compared too. Because checksums are expensive,
they are computed only in these cases:

- in the first steps after the model is wrapped;
- in steps in which the replicas compare their states;
- for parameters that have differed between replicas before.

Large frozen CPU parameters are hashed only in the job's first steps and in the last case. If a forward pass
begins to write to one later, the replicas may repeat a step and heal before they notice the cause.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping

import torch
from torch import nn

from ftkit.algorithms.torch_inside import versions
from ftkit.manager import Manager, passes_of, state_of, wrapper_interface
from ftkit.runtime.state.digest import large_frozen, sums_of
from ftkit.runtime.state.stacks import Stacks

logger = logging.getLogger(__name__)

_FIRST_STEPS = 2
"""The number of steps after wrapping in which checksums are always compared."""


class ForwardWrites:
    """Detects which parameters a model modifies in its own forward pass.

    For example, an `Embedding` with `max_norm` rescales the rows that it looks up. Such parameters may differ
    between replicas.
    """

    def __init__(self, manager: Manager) -> None:
        self._runtime = wrapper_interface(manager)
        self._passes = passes_of(manager)
        self._digest_every = manager.settings.digest_every
        self._divergence = state_of(manager).divergence
        self._names: Mapping[torch.Tensor, str] = {}
        self._watched: list[torch.Tensor] = []
        self._written: set[torch.Tensor] = set()
        self._idempotent: set[torch.Tensor] = set()
        """The weights of embeddings with `max_norm`.

        Rescaling their rows a second time changes nothing. These weights therefore need no backup for a
        failed step.
        """
        self._step = self._num_steps = 0
        self.is_thorough = False
        """Whether this step runs the expensive checks for parameters that the forward pass modifies.

        These checks compare parameter checksums before and after the forward pass. They also look for
        parameters that the forward pass has replaced with new objects.
        """
        self._versions: list[int] | None = None
        """The parameters' version counters before the current forward pass; None outside a forward pass."""
        self._checksums: dict[int, tuple[int, ...]] = {}
        """The sums of the parameters in `_summed` before the current forward pass, by their ids."""
        self._summed: list[torch.Tensor] = []
        self._backups: dict[torch.Tensor, torch.Tensor] = {}

    def follow(self, names: Mapping[torch.Tensor, str], modules: Iterable[nn.Module]) -> None:
        """Watch the parameters in `names` for writes. `modules` are all modules of the model."""
        self._names = names
        self._versions = None
        self._watched = [parameter for parameter in names if not parameter.is_inference()]
        replaced = self._written - names.keys()
        self._written -= replaced
        self._divergence.forget(replaced)
        tables = (m for m in modules if isinstance(m, nn.Embedding | nn.EmbeddingBag) and m.max_norm)
        self._idempotent = {p for table in tables for p in table.parameters(recurse=False)}
        self.add(parameter for parameter in names if parameter in self._idempotent)

    def before_forward(self) -> None:
        """Record the parameters' version counters and checksums, to detect writes by the forward pass."""
        step = self._passes.step
        summed = self._divergence.suspects
        if step != self._step:
            self._step, self._num_steps = step, self._num_steps + 1
            self.is_thorough = self._num_steps <= _FIRST_STEPS or self._runtime.compares_states()
            if self.is_thorough:
                # A joiner must find the same writes as its peers, so the job's step number decides.
                is_early = self._runtime.current_step() < _FIRST_STEPS
                summed = summed | (set(self._watched) - set(() if is_early else large_frozen(self._watched)))
            if self._written:
                self._backups = {p: p.detach().clone() for p in self._written - self._idempotent}
        if summed:
            self._summed = [*(summed - self._written) & set(self._names)]
            self._checksums = sums_of(Stacks(self._summed))
        self._versions = versions(self._watched)

    def after_forward(self) -> bool:
        """Find the parameters that the forward pass changed, and allow them to differ between replicas.

        Each call needs its own earlier call of `before_forward` in the same step. Without one, this method
        does nothing and returns False.
        """
        before = self._versions
        self._versions = None
        if before is None or self._step != self._passes.step:
            return False
        after = versions(self._watched)
        if after != before:
            self.add(p for p, old, new in zip(self._watched, before, after, strict=True) if old != new)
        if self._summed:
            summed = self._summed
            self._summed = []
            now = sums_of(Stacks(summed))
            self.add(p for p in summed if now[id(p)] != self._checksums[id(p)])
        return True

    def roll_back(self) -> None:
        """After a failed step, restore the parameters that the forward pass is known to modify."""
        backups = self._backups
        self._backups = {}
        for parameter, backup in backups.items():
            if self._step == self._passes.step and parameter.shape == backup.shape:
                parameter.data.copy_(backup)

    def state_dict(self) -> list[str]:
        """Return the names of the parameters that are allowed to differ between replicas.

        The replicas agree on these names whenever they compare their states.
        """
        exempt = self._divergence.exempt if self._digest_every else set()
        return sorted(name for parameter, name in self._names.items() if parameter in exempt)

    def load_state_dict(self, names: Iterable[str]) -> None:
        """Allow the named parameters to differ between replicas. `names` comes from a peer's `state_dict`."""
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
                "the forward pass writes to %s%s; as under torch's DDP, these parameters are allowed to "
                "differ between replicas",
                ", ".join(sorted(self._names[parameter] for parameter in new)[:8]),
                f" and {len(new) - 8} more" if len(new) > 8 else "",
            )
