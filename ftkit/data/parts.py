"""Run the batches of all planned ranks on the ranks that are present; see the setting `planned_batch`.

Each rank has one *own* batch of a draw, and may have *extra* ones for absent ranks. It runs the extra batches
first, without averaging, and undoes what they do to the model. Its own batch comes last and averages, so the
first rank's buffers follow the first batch, as under DDP.

The average divides by the present ranks, and should divide by the planned ones. The gradients are therefore
multiplied by `share` afterwards, and the earlier ones are divided by it beforehand. That commutes with
averaging, so `no_sync`, gradient scalers and FSDP2 need no special code, and no loss is rescaled.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any, NoReturn, TypeVar

import torch

from ftkit.data.part_watch import PartWatch
from ftkit.errors import ConfigError, FtkitError
from ftkit.manager import Manager, loader_interface, passes_of
from ftkit.runtime.state.optimizer_state import parameters_of
from ftkit.runtime.state.seeds import Generators, seeded
from ftkit.runtime.step.planned import USE_PARTS

T = TypeVar("T")

_UNOPENED = f"{USE_PARTS}. To look at a batch, call next(iter(loader)) under torch.no_grad()"
_LEFT = "the script has left `ftkit.parts` early, through `break` or an exception"


class _NoAttribute(ConfigError, AttributeError):
    """The script has used a loader's item as a batch. Frameworks probe such an item with `hasattr`."""


@dataclass
class PlannedPart:
    """One planned rank's batch."""

    batch: Any
    key: str
    """Names the random numbers of its passes."""
    is_filler: bool = False
    """Whether the planned rank has run out of lanes, so that the batch must get no gradient."""
    is_moved: bool = False
    """Whether Lightning's transfer hooks have run for the batch."""
    reached: dict[str, Any] = field(default_factory=dict)
    """The generators' states after its latest pass. A GAN, for example, runs the parts twice."""


class Parts:
    """One rank's parts of a draw. A prepared loader yields this object, and `ftkit.parts` opens it.

    Args:
        manager: the manager of this replica.
        members: the parts, of which the rank's own is the last.
        key: names the random numbers of the code around the parts.
        share: the number of present ranks, over the number of planned ranks that have a real batch.
        generators: the generators that each part seeds.
        is_thorough: whether to run the costly checks of `PartWatch`.
    """

    def __init__(
        self,
        manager: Manager,
        members: list[PlannedPart],
        key: str,
        share: float,
        generators: Generators,
        *,
        is_thorough: bool,
    ) -> None:
        self._manager = manager
        self._passes = passes_of(manager)
        self.members = members
        self.key = key
        self.share = share
        self._generators = generators
        self._is_thorough = is_thorough
        self.move: Callable[..., Any] = self._refuse
        """A framework's function that moves a batch to a device."""

    def _refuse(self, *_: object, **__: object) -> NoReturn:
        raise ConfigError(_UNOPENED)

    def __getattr__(self, name: str) -> NoReturn:
        raise _NoAttribute(_UNOPENED)

    __getitem__ = __setitem__ = __iter__ = __len__ = keys = _refuse

    @classmethod
    def __torch_function__(cls, *_: object, **__: object) -> NoReturn:
        raise ConfigError(_UNOPENED)

    def to(self, device: torch.device, **options: Any) -> Parts:
        """Move the batches. Fabric and Accelerate call this method on each item of a loader."""
        for part in self.members:
            part.batch = self.move(part.batch, device, **options)
        return self

    def run(self) -> Iterator[PlannedPart]:
        """Yield the parts. Afterwards the gradients have grown by the mean over the planned ranks."""
        passes = self._passes
        parameters = self._parameters()
        passes.planned.refuse_in_part("another `ftkit.parts`")
        loader_interface(self._manager).start_step()
        if passes.planned.may_lack:
            for replica in passes.replicas:
                replica.before_parts()
        _scale(parameters, 1 / self.share)
        for part in self.members:
            with ExitStack() as stack:
                watch = self._enter(part, parameters, stack)
                try:
                    yield part
                except GeneratorExit:
                    if watch is not None:
                        self._manager.report_error(FtkitError(_LEFT))
                    raise
            if watch is not None and self._manager.errored() is None:
                watch.check()
        _scale(parameters, self.share)

    def _parameters(self) -> list[torch.Tensor]:
        optimized = (p for wrapper in self._passes.updates.wrappers for p in parameters_of(wrapper.optimizer))
        wrapped = (p for replica in self._passes.replicas for p in replica.parameters)
        return [*{id(p): p for found in (optimized, wrapped) for p in found}.values()]

    def _enter(
        self, part: PlannedPart, parameters: Sequence[torch.Tensor], stack: ExitStack
    ) -> PartWatch | None:
        """Prepare for one part until `stack` is closed, and return its watch if it needs one."""
        passes = self._passes
        is_own = part is self.members[-1]
        stack.enter_context(seeded(part.key, self._generators, part.reached))
        stack.enter_context(passes.part(is_last=is_own, is_filler=part.is_filler))
        if part.is_filler or not is_own:
            for replica in passes.replicas:
                stack.enter_context(replica.unchanged())
        if part.is_filler:
            for parameter in parameters:
                if parameter.requires_grad:  # The loss may use a parameter without going through the model.
                    stack.callback(parameter.register_hook(torch.zeros_like).remove)  # type: ignore[no-untyped-call]
        if not passes.planned.may_lack:
            return None
        watch = PartWatch(parameters, is_thorough=self._is_thorough)
        stack.enter_context(watch.running())
        return watch


def _scale(parameters: Sequence[torch.Tensor], factor: float) -> None:
    if factor != 1:
        for parameter in parameters:
            if parameter.grad is not None:
                parameter.grad.detach().mul_(factor)


def parts(batch: T) -> Iterator[T]:
    """Yield the batches that this rank must run forward and backward for one item of a prepared loader.

    With the setting `planned_batch`, the replicas that are present also train on the batches of absent ones::

        for batch in loader:
            optimizer.zero_grad()
            for x, y in ftkit.parts(batch):
                loss_of(model(x), y).backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()

    The inner loop usually runs once. Its body gets the random numbers of its batch, whichever rank runs it.
    This rank's own batch comes last, so the variables after the loop belong to that batch. A script may loop
    over the same item again, for example once for each optimizer.

    Without the setting, or during an evaluation, this function yields `batch` once.

    Raises:
        ConfigError: the body of the loop changes gradients other than through `backward()`, changes a
            parameter, steps an optimizer, or runs a collective. Leaving the loop early fails the step.
    """
    if isinstance(batch, Parts):
        for part in batch.run():
            yield part.batch
    else:
        yield batch
