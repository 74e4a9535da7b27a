"""Record the forward and backward passes of the current step, as the model wrappers report them.

A script may catch an exception at any point and continue with its next batch. The gradient of a batch exists
only if its backward pass has completed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Protocol

import torch

from ftkit.core.draw import Draw, Taker
from ftkit.core.turns import Turns
from ftkit.runtime.activity.timer import StepTimer
from ftkit.runtime.step.norms import Norms
from ftkit.runtime.step.planned import PlannedBatch
from ftkit.runtime.step.scaling import Scaling
from ftkit.runtime.step.updates import Updates


class Averager(Protocol):
    """A wrapper that averages the gradients of some parameters during the backward pass."""

    parameters: Set[torch.Tensor]
    num_shards: int
    """The number of ranks over which FSDP shards the model; each rank processes its own samples."""
    pipeline: torch.distributed.ProcessGroup | None
    """The process group of the pipeline stages. It is None until a pipeline schedule has run."""
    last_backward: int | None
    """The id of the most recent backward pass that ran through the wrapped model.

    If two models share a parameter, this tells which of them a backward pass has used.
    """

    def average_what_is_owed(self) -> None:
        """Average the gradients that were accumulated in this step without being averaged."""

    @property
    def is_due(self) -> bool:
        """Whether the step has gradients that are not averaged, and the script has not turned that off."""

    def average(self) -> None:
        """Average the present gradients."""

    def before_parts(self) -> None:
        """Give all ranks the same buffers for the parts of `planned_batch`."""

    def observed(self, listener: Callable[[object, object], None]) -> AbstractContextManager[None]:
        """Give `listener` the positional inputs and the output of each forward pass within the block."""

    def finish_reductions(self, stack: ExitStack) -> None:
        """Until `stack` is closed, let no backward pass end while FSDP2 may still write to a gradient."""

    def own_buffers(self) -> list[torch.Tensor]:
        """Return the buffers that this wrapper restores after a failed step."""

    def back_up_buffers(self) -> Callable[[], None]:
        """Return a function that undoes what later passes do to the buffers and to the extra state."""

    @property
    def modules(self) -> Iterable[torch.nn.Module]:
        """The model's modules."""

    def state_dict(self) -> object:
        """Return the wrapper's metadata, which is sent to joining replicas so that all have the same."""

    def follow_materialized(self) -> None:
        """Take the parameters that have replaced those on the meta device."""

    def remove(self) -> None:
        """Remove the hooks and stop averaging."""


class Passes:
    """The record of the current step's forward and backward passes.

    Model wrappers, optimizers and data loaders report events by calling the methods. They may read the
    attributes, but only this class assigns them.
    """

    def __init__(
        self, timer: StepTimer | None = None, turns: Turns | None = None, planned: PlannedBatch | None = None
    ) -> None:
        """Create an empty record.

        `timer` is told about the intervals between passes, in which the script may be loading a batch.
        `turns` belongs to the rank's `Iteration`, and is told about each update.
        """
        self.timer = timer or StepTimer()
        self.planned = planned or PlannedBatch()
        self._has_several_passes = False
        """Whether a forward pass has ever followed a backward pass within one step."""
        self.step = 0
        """A counter that grows each time this rank begins a step.

        Other code compares it with an earlier value to see whether a new step has begun.
        """
        self.num_buckets = 0
        """The number of gradient buckets that this rank has sent in all steps."""
        self.watched = False
        """Whether a wrapped model reports its passes."""
        self.has_loop = self.has_framework = False
        """Whether a prepared loader or one of ftkit's loops begins the steps, and whether an adapter runs."""
        self.has_fixed_batch = False
        """Whether each step has the same number of samples, however many replicas take part."""
        self.shares_scale = False
        """Whether to skip the warning that the replicas' loss scales may differ.

        This is True if ftkit's GradScaler keeps the scales equal, or if the warning was already logged.
        """
        self._ends: list[Callable[[], None]] = []
        """The callbacks that average any remaining gradients after a step's last backward pass.

        They may be called more than once in a step.
        """
        self._drops: list[Callable[[], None]] = []
        """The callbacks that run when the script discards gradients of the current step."""
        self.replicas: list[Averager] = []
        self._received: tuple[int, Sequence[object]] = (0, ())
        """The metadata of the model wrappers, as last received from another replica.

        The value is a pair: the value of `step` when the metadata arrived, and a list with one entry per
        wrapper.
        """
        self.num_allreduces = 0
        """The number of the script's all-reduces in all steps."""
        self.norms = Norms()
        self.scaling = Scaling()
        self.turns = turns or Turns()
        self.updates = Updates(self)
        self.has_lanes = False
        """Whether the iteration's latest batch is from lanes. A filler stays one in all of its updates."""
        self.is_muted = False
        """Whether the forward passes run on a filler, and must add nothing to the gradients."""
        self.has_evaluated = self.has_left_training_mode = False
        """Whether a wrapped model has run without gradients since the last vote, and in evaluation mode."""
        self.begin()

    def begin(self) -> None:
        """Reset the record for a new step."""
        self.step += 1
        self.norms.begin()
        self._is_from_loader = False
        self.num_batches = 0
        """The number of batches that ftkit's loaders have yielded in this step."""
        self.num_forwards = 0
        """The number of training forward passes in this step.

        It stays 0 if the script calls the model's submodules directly.
        """
        self.num_ended = 0
        """The number of forward passes whose backward pass has completed."""
        self.num_begun = 0
        """The number of forward passes whose backward pass has begun."""
        self.by_hand = False
        """Whether the latest forward or backward pass ran inside `no_sync()`.

        The script is then accumulating gradients on its own.
        """
        self.more_follow = False
        """Whether more batches follow in this step, so that the gradients are not averaged yet."""
        self.has_lanes &= self.turns.following > 0
        self.is_muted &= self.has_lanes
        self._real_batch_at = -1
        """The value of `num_begun` when the latest real batch was drawn."""
        self._fillers: list[bool] = []
        """For each batch that `turn_to_next_batch` has not reached, whether it must get no gradient."""
        self.weights: dict[str, tuple[int, bool]] = {}
        """For each loader of this step, this rank's weight, and whether the ranks' weights differ."""
        self.stands_in = self.is_muted
        """Whether the current batch is a filler whose samples do not count.

        A rank gets such a batch when there are fewer samples than ranks.
        """
        self.gathered = (0, 0)
        """The size of the last `all_gather` result, and this replica's position in it.

        The first item is the total number of rows. The second is the index at which this replica's own rows
        start.
        """
        self.dropped = False
        """Whether the script has dropped gradients that it had computed in this step."""
        self.by_script = 0.0
        """The number of tensor elements that the script itself has averaged over the replicas.

        The value is infinite if the script averages all gradients.
        """
        self.unused: dict[torch.Tensor, tuple[str, torch.Tensor | None]] = {}
        """The parameters that no backward pass of this rank has reached in this step.

        Each value holds the parameter's name and the gradient that averaging has given to it.
        """
        self.computes = True
        """Whether this step computes gradients.

        It is False for an empty step, in which the replicas only agree on whether to commit.
        """

    def note_unused(self, parameter: torch.Tensor, name: str) -> None:
        """Record that only averaging has given `parameter` its gradient."""
        self.unused[parameter] = name, parameter.grad

    def note_used(self, parameter: torch.Tensor) -> None:
        """Record that a later backward pass has reached `parameter`."""
        self.unused.pop(parameter, None)

    def current_replicas(self) -> list[Averager]:
        """Return the wrappers, after each has taken the weights that the setup has loaded into its model."""
        for replica in self.replicas:
            replica.follow_materialized()
        return [*self.replicas]

    def add_replica(self, replica: Averager, end: Callable[[], None]) -> None:
        """Register a model wrapper. Its callback `end` runs after the last backward pass of each step.

        A script may wrap a model again. An earlier wrapper is therefore removed if the new one covers all of
        its parameters.
        """
        for other in self.current_replicas():
            if other.parameters <= replica.parameters:  # a script may wrap its model again
                other.remove()
                self.replicas.remove(other)
        self.replicas.append(replica)
        self.on_end(end)

    def receive(self, states: Sequence[object]) -> None:
        """Store the metadata of another replica's model wrappers.

        Each wrapper here fetches its entry with `received_for`. This also works for a model that is wrapped
        later.
        """
        self._received = self.step, states

    def received_for(self, replica: Averager) -> object:
        """Return the metadata that another replica has sent for the model wrapper `replica`.

        Wrappers are matched by the order of their registration. The metadata is available only until the end
        of the first step after its arrival. At other times, the result is None.
        """
        step, states = self._received
        index = self.replicas.index(replica)
        return states[index] if index < len(states) and self.step <= step + 1 else None

    def on_end(self, fn: Callable[[], None]) -> None:
        """Register `fn` to run after the last backward pass of each step. `fn` may run repeatedly."""
        self._ends.append(fn)

    def on_drop(self, fn: Callable[[], None]) -> None:
        """Call `fn` when the script discards gradients that it has computed in the current step."""
        self._drops.append(fn)

    def watch(self) -> None:
        """Record that a wrapped model reports its passes."""
        self.watched = True

    def note_loop(self) -> None:
        """Record that a loop begins the steps, so that `zero_grad` need not."""
        self.has_loop = True

    def note_begun_by_loader(self) -> None:
        """Record that a loader has begun this step."""
        self._is_from_loader = True

    @property
    def awaits_batch(self) -> bool:
        """Whether the next batch or forward pass begins the next step, so that `zero_grad` must not.

        A state that was sent or saved there would lack the rest of the loop's body.
        """
        return self._is_from_loader and self.num_forwards > 0

    @property
    def defers(self) -> bool:
        """Whether ftkit averages only after the running backward pass, whatever the script has asked for."""
        return self.more_follow or (self.planned.averages_late and self.planned.in_part)

    def note_fixed_batch(self) -> None:
        """Record that a loader keeps the global batch size constant."""
        self.has_fixed_batch = True

    def note_framework(self) -> None:
        """Record that a framework's adapter runs the steps, so that advice for plain loops does not apply."""
        self.has_framework = True

    def share_scale(self) -> None:
        """Turn off the warning that the replicas may use different loss scales.

        Either ftkit's GradScaler keeps the scales equal, or the warning was already logged.
        """
        self.shares_scale = True

    def begin_batch(self, *, is_last: bool, stands_in: bool, mutes: bool = False) -> None:
        """Record that a data loader has yielded a batch.

        `stands_in` marks a filler batch whose samples do not count. With `mutes`, a filler gets no gradient,
        unless a real batch still waits for its backward pass.
        """
        if not stands_in:
            self._real_batch_at = self.num_begun
        self.is_muted = mutes and self._real_batch_at < self.num_begun
        self.num_batches += 1
        self.has_lanes = mutes
        self.more_follow = not is_last
        self.stands_in = stands_in
        if mutes:
            self._fillers.append(stands_in)

    @contextmanager
    def part(self, *, is_last: bool, is_filler: bool, is_trial: bool) -> Iterator[None]:
        """Record that a part of `planned_batch` runs. Only a draw's last part may average the gradients."""
        self.planned.in_part = self.planned.may_lack
        self.planned.in_trial = is_trial
        self.more_follow = not is_last
        self.is_muted = self.stands_in = self.planned.in_filler = is_filler
        try:
            yield
        finally:
            self.planned.in_part = self.planned.in_trial = self.more_follow = self.is_muted = False
            self.planned.in_filler = False

    @contextmanager
    def plain_part(self) -> Iterator[None]:
        """Record that the script runs a plain batch within `ftkit.parts`."""
        self.planned.note_parts()
        self.planned.in_filler = self.stands_in
        try:
            yield
        finally:
            self.planned.in_filler = False

    def note_parts(self, draw: Draw, me: Taker) -> None:
        """Record a draw, and this rank's share of its work."""
        loads = draw.loads()
        self.planned.fraction = loads[me] / len(draw.parts)
        self.planned.loads.add(loads, loads[me])

    def turn_to_next_batch(self) -> None:
        """Record that a loop which has drawn the step's batches ahead now trains on the next of them."""
        if self._fillers:
            self.is_muted = self.stands_in = self._fillers.pop(0)

    def mute_filler(self, loss: torch.Tensor) -> None:
        """Record that `loss` covers the batches drawn so far, and give it no gradient if they are muted."""
        self._real_batch_at = -1
        if self.is_muted:
            loss.register_hook(torch.zeros_like)  # type: ignore[no-untyped-call]

    def note_weight(self, loader: str, weight: int, *, is_uneven: bool) -> None:
        """Record the weight that this rank's batches from one loader have in this step."""
        self.weights[loader] = weight, is_uneven

    def note_evaluation(self, *, is_in_training_mode: bool) -> None:
        """Record a forward pass without gradients."""
        self.has_evaluated = True
        self.has_left_training_mode |= not is_in_training_mode

    def forget_evaluation(self) -> None:
        """Forget those passes, because the step is about to vote."""
        self.has_evaluated = self.has_left_training_mode = False

    def begin_forward(self, *, accumulates: bool) -> None:
        """Record a training forward pass; `accumulates` means that the script has disabled averaging."""
        self.num_forwards += 1
        if self.num_ended:
            self._has_several_passes = True
            self.timer.close_gap()
        self.by_hand = accumulates

    def begin_backward(self, *, accumulates: bool) -> None:
        """Record that a backward pass has reached the output of a forward pass."""
        self.num_begun += 1
        self.planned.has_stray_pass |= not self.planned.in_part
        self.by_hand = accumulates

    def end_backward(self) -> None:
        """Record that backpropagation through one forward pass has finished."""
        self.num_ended += 1
        if self._has_several_passes:
            self.timer.open_gap()

    def skip_gradients(self) -> None:
        """Record that this step computes no gradients. The replicas only agree on whether to commit it."""
        self.computes = False

    def note_allreduce(self) -> None:
        """Count an all-reduce of the script."""
        self.planned.refuse_in_part("an all-reduce")
        self.planned.note_sum()
        self.num_allreduces += 1

    def note_own_gradients(self, gradients: list[torch.Tensor]) -> None:
        """Record and measure the gradients of the model's only copy, which need no bucket."""
        self.norms.add_all(gradients)
        self.note_bucket()

    def note_bucket(self) -> None:
        """Record that a bucket of gradients is sent."""
        self.num_buckets += 1
        self.planned.loads.average()

    def note_gathered(self, num_rows: int, own_start: int) -> None:
        """Record the size of an `all_gather` result and the offset of this replica's rows in it."""
        self.gathered = num_rows, own_start

    def note_averaged(self, num_elements: float) -> None:
        """Record that the script itself has averaged `num_elements` more tensor elements."""
        self.by_script += num_elements

    def reset_averaged(self, num_elements: float = 0.0) -> None:
        """Set the count of tensor elements that the script has averaged back to `num_elements`.

        ftkit calls this after its own all-reduces, so that they are not attributed to the script.
        """
        self.by_script = num_elements

    def is_of_another(self, number: int, parameter: torch.Tensor, replica: Averager) -> bool:
        """Return whether a shared parameter got its gradient only through another wrapped model.

        Two wrapped models may share `parameter`. The result is True if the backward pass ran through the
        other model, but not through the model of `replica`. `number` is the id of that backward pass.
        """
        return replica.last_backward != number and any(
            other.last_backward == number and parameter in other.parameters for other in self.replicas
        )

    def drop(self) -> None:
        """Record that the script has discarded its gradients."""
        if self.num_ended and not self.dropped:
            self.dropped = True
            for drop in self._drops:
                drop()

    def end(self) -> None:
        """Average the remaining gradients, because no further backward pass follows in this step."""
        self.planned.refuse_in_part("an optimizer's step or a call that averages the gradients")
        with self.planned.own_collectives():
            for end in self._ends:
                end()
