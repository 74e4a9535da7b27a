"""Let the wrappers of models and optimizers declare their objects and average their tensors."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import torch

from ftkit.errors import ConfigError, GroupError
from ftkit.groups.quantized import Codec
from ftkit.runtime.drivers.driver import StepDriver
from ftkit.runtime.drivers.hooks import Hook
from ftkit.runtime.feature import Feature
from ftkit.runtime.interfaces.base import StepInterface
from ftkit.runtime.quorum.copies import Copies
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.step.blocking import Combine, combine, sum_between_steps
from ftkit.runtime.step.collectives import Collective
from ftkit.runtime.step.standing import Standing
from ftkit.runtime.step.training_step import TrainingStep


class WrapperInterface(StepInterface):
    """What `ftkit.algorithms` needs from the steps."""

    def __init__(
        self,
        driver: StepDriver,
        step: TrainingStep,
        state: StateRegistry,
        copies: Copies,
        standing: Standing,
        data_has_ended: Callable[[], bool],
    ) -> None:
        super().__init__(driver, step, state, copies)
        self.start_step = driver.start_step
        self.need_step = driver.need_step
        self.place = standing.place
        self.data_has_ended = data_has_ended
        self.ask = step.ask
        self.num_contributors = step.num_contributors
        self.compares_states = step.rank.compares
        self.break_off_backward = step.collectives.break_off
        self.remove_feature = step.quorums.features.remove
        self.measure = step.passes.norms.add
        self.check_shared = step.passes.norms.add_shared
        self._allreduce_begins = False
        """Whether the script leaves it to `allreduce` to begin its steps."""
        self._has_reduced_between = False

    def declare_model(
        self,
        module: torch.nn.Module,
        name: str = "",
        *,
        any_cut: bool = False,
        sent: str = "",
        is_ddp: bool = False,
    ) -> None:
        """Register a model's parameter names, shapes and dtypes.

        The job refuses a replica whose model differs. With `any_cut`, each replica group may use its own
        sharding layout; see `shardings_differ`. `sent` is a text that describes how the gradients are sent.
        That text must also be the same on all replicas. `is_ddp` marks a wrapper for unsharded models.
        """
        self._state.declare_model(module, name, any_sharding=any_cut, sent=sent)
        self._copies.note_model(is_ddp=is_ddp)

    def on_give_up(self, fn: Hook) -> None:
        """Register a callback that runs when the script abandons a step.

        The callback can discard that step's gradients. It is called as `fn()` or `fn(step)`.
        """
        self._driver.add_hook(Feature.on_give_up, fn)

    def fraction(self) -> float:
        """Return this replica's weight in the step's averages; the weights of all members sum to 1."""
        self.need_step()
        return self._step.fraction()

    def reduce_bucket(
        self,
        buffer: torch.Tensor,
        restore: Callable[[], None] | None,
        last: bool,
        *,
        divided_by: float = 1,
        codec: Codec | None = None,
        parts: Mapping[torch.Tensor, torch.Tensor] | None = None,
    ) -> Collective:
        """Average one gradient bucket over the replicas.

        The results of all buckets of a backward pass become available together.

        `restore` copies this replica's own gradients back into `buffer`. If a peer dies before the results
        are available, `restore` lets the surviving replicas redo the all-reduce. Without `restore`, they
        repeat the whole step.

        `divided_by` is the number by which `buffer` is already divided, such as an earlier result of
        `num_contributors()`. `codec` is the quantization for the transfer. `parts` maps each parameter to the
        view of its gradient. `parts` is required if `shardings_differ()` is True.
        """
        self.need_step()
        self._step.passes.note_bucket()
        call = Collective(
            self._step.collectives,
            buffer,
            average=True,
            restore=restore,
            held=True,
            last=last,
            divided_by=divided_by,
            codec=codec,
            parts=self._state.numbered(parts or {}) if self._step.shardings_differ else (),
        )
        return self._step.reduce(call)

    def allreduce(
        self, tensor: torch.Tensor, codec: Codec | None, *, average: bool, operation: Combine | None = None
    ) -> Collective:
        """Average or sum one of the script's tensors over the replicas; see `Manager.allreduce`.

        An `operation` such as `torch.maximum` replaces the sum. The call then blocks.
        """
        is_between_steps = self._is_between_steps()
        self._step.passes.note_allreduce()
        if operation is not None:
            return combine(self._step, tensor, operation)
        group = self._step.quorums.connections.data
        if not (tensor.is_cuda or group.takes_host_tensors):
            raise ConfigError(
                f"{type(group).__name__} reduces tensors on a GPU only; move the tensor "
                "to the GPU, or pass `pg=ProcessGroupGloo()` to the manager"
            )
        if is_between_steps:
            return sum_between_steps(self._step, tensor, codec, average=average)
        self._step.passes.note_averaged(tensor.numel() * average)
        call = Collective(self._step.collectives, tensor, average=average, codec=codec)
        is_plain = type(call.tensor) is torch.Tensor and call.tensor.is_floating_point() and tensor.dim() > 0
        if (
            average
            and is_plain
            and not self._step.passes.replicas
            and (self.has_peers or self._step.passes.norms.is_exact)
        ):
            self.measure(call.tensor, last=False)  # The script averages its gradients itself.
        return self._step.reduce(call)

    def _is_between_steps(self) -> bool:
        """Return whether the script's all-reduce follows a step. Otherwise make sure that one is running."""
        step = self._step
        self._allreduce_begins |= not step.begun_by
        if step.started or step.is_uncounted or self._allreduce_begins or self._driver.is_local:
            self.need_step()
            return False
        if not self._has_reduced_between:
            self._has_reduced_between = True
            self._driver.add_hook(Feature.on_vote, self._begin_late)
        return True

    def _begin_late(self) -> None:
        """Handle a vote on a step that nothing has begun, so that its all-reduces have run before it."""
        step = self._step
        if step.started or self._allreduce_begins:
            return
        self._allreduce_begins = True
        quorum = step.quorums.quorum
        self.need_step()
        if step.quorums.quorum is not quorum:
            step.report_error(GroupError("the members have changed since this step's all-reduces"))

    @property
    def has_peers(self) -> bool:
        """Whether several copies of the model began the current step."""
        return self._step.has_peers

    @property
    def has_quorum(self) -> bool:
        """Whether this replica has entered a quorum, or rehearses in one."""
        return self._step.quorums.quorum is not None
