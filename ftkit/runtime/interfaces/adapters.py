"""Let the frameworks' adapters and `ftkit.prepare` fit a training loop to the steps."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from ftkit.core.role import Role
from ftkit.runtime.drivers.driver import StepDriver
from ftkit.runtime.feature import Feature
from ftkit.runtime.features.trained_weights import TrainedWeights, WeightChanges
from ftkit.runtime.interfaces.base import StepInterface
from ftkit.runtime.quorum.copies import Copies
from ftkit.runtime.state.objects import Stateful
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.step.standing import Standing
from ftkit.runtime.step.training_step import TrainingStep
from ftkit.runtime.step.writer import Writer


class AdapterInterface(StepInterface):
    """What `ftkit.preparation` and the adapters need from the steps."""

    def __init__(
        self,
        driver: StepDriver,
        step: TrainingStep,
        state: StateRegistry,
        copies: Copies,
        standing: Standing,
        writer: Writer,
        weights: TrainedWeights,
    ) -> None:
        super().__init__(driver, step, state, copies)
        self._writer = writer
        self._weights = weights
        self.reports_validation = False
        self.join = driver.join
        self.ask = step.ask
        self.is_left_out = standing.is_left_out
        self.participating_rank = standing.participating_rank
        self.replicate_ranks = copies.declare
        self.restart_turns = step.rank.loop.turns.restart
        self.follow_scaler = step.passes.norms.follow
        self.declare_position = state.positions.add
        self.end_validation = state.rewind.end

    @property
    def role(self) -> Role:
        """What this replica may do."""
        return self._step.rank.role

    @property
    def closed(self) -> bool:
        """Whether the manager is closed or closing."""
        return self._driver.closed

    @property
    def committed(self) -> bool:
        """Whether the replicas accepted the last step."""
        return self._writer.committed

    @property
    def is_committing(self) -> bool:
        """Whether the replicas have voted to commit the step, but the update is not applied yet."""
        return self._step.committing

    @property
    def awaits_optimizer(self) -> bool:
        """Whether another optimizer has its turn in this iteration of the script's loop."""
        return not self._step.rank.loop.is_at_top

    def objects(self) -> Mapping[str, Stateful]:
        """Return the objects that the script has passed as `state=` or to `register_state`."""
        return self._state.objects.by_name

    def declare_validation(self) -> None:
        """Promise to report all validation batches, and to repeat the validation after a resume."""
        self.reports_validation = True

    def begin_validation(
        self, edits: WeightChanges, *, declines: Callable[[bool], bool] | None = None
    ) -> None:
        """Remember the state from which a resume repeats the validation, until `end_validation`.

        Args:
            edits: what the adapter knows about the script's changes to the weights since the last step.
            declines: learns whether the model holds other weights than the trained ones. If it returns
                True, which it must do on all ranks or on none, the state of an earlier call stays.
        """
        self._weights.accept(edits)
        if declines is None or not declines(self._weights.are_replaced()):
            self._on_validation(is_batch=False)

    def before_validation_batch(self) -> None:
        """Let a replica that wants to leave save now. Call this outside of any forward pass."""
        self._on_validation(is_batch=True)

    def _on_validation(self, *, is_batch: bool) -> None:
        for feature in self._step.quorums.features.using(Feature.on_validation):
            feature.on_validation(is_batch=is_batch)
