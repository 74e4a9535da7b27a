"""Average a model's gradients over the replica groups, however the model is parallelized inside a group.

This module decides when gradients are sent and when they are replaced with the averages.

A rank never waits for other replica groups in the middle of a backward pass (invariant H1). Such a wait would
also block the other ranks of its own group, for example in FSDP2's collectives. The rank waits at the end of
the pass instead.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any

import torch
from torch import nn

from ftkit.algorithms.bucket_cache import BucketCache
from ftkit.algorithms.buckets import FIRST_BUCKET_BYTES
from ftkit.algorithms.buffers import Buffers
from ftkit.algorithms.ddp_options import DDPOptions, dtype_of_hook
from ftkit.algorithms.forward_writes import ForwardWrites
from ftkit.algorithms.gradients import Bucket, hand_out, keep_in_place, make_buckets
from ftkit.algorithms.inventory import Inventory
from ftkit.algorithms.pipeline import follow_schedules
from ftkit.algorithms.sparse import average_sparse
from ftkit.algorithms.sync_batchnorm import SyncBatchNorms
from ftkit.algorithms.torch_inside import (
    ModuleHook,
    ScheduleStep,
    accumulates_all_gradients,
    at_end_of_backward,
    hook_gradients,
    outside_compiler,
    watch_backward,
)
from ftkit.algorithms.unused import Skipped, Usage
from ftkit.errors import ConfigError, FtkitError
from ftkit.groups.quantized import Codec
from ftkit.manager import Manager, passes_of, state_of, wrapper_interface
from ftkit.runtime.state.torch_inside import OUTSIDE, backward_id, is_inside_torch_ddp
from ftkit.runtime.step.collectives import Collective

logger = logging.getLogger(__name__)


@dataclass
class _Pass:
    """The record of the running backward pass: which gradients are ready, and which were sent."""

    number: int
    averages: bool
    """Whether the pass averages its gradients; otherwise it only accumulates them."""
    buckets: list[Bucket]
    """The buckets to send. The job's only copy of the model has none."""
    num_allreduces: int = 0
    """The value of `Passes.num_allreduces` when the pass began."""
    arrived: set[int] = field(default_factory=set)
    """The ids of the parameters whose gradients are ready. A tensor's own hash is a slow Python call."""
    awaited: set[int] = field(default_factory=set)
    """The ids of the parameters that the next bucket is known to lack."""
    sent: list[Collective] = field(default_factory=list)
    """The all-reduce calls that were started so far, one per gradient bucket, in order."""
    nested: bool = False
    """Whether another backward pass has run inside this one.

    Reentrant activation checkpointing does that. A parameter's gradient may then be computed in several
    pieces.
    """
    began_nested: bool = False
    """Whether the first gradient came from such an inner pass, whose end is not the end of this one."""
    streams: set[torch.Stream] = field(default_factory=set)
    """The CUDA streams on which gradients are computed."""
    sends_early: bool = True
    """Whether a further bucket may be sent before the pass ends."""
    skipped: Skipped = field(default_factory=Skipped)

    def wait_for_streams(self) -> None:
        """Let the current streams wait for the gradients that have arrived."""
        for stream in self.streams:
            torch.accelerator.current_stream(stream.device).wait_stream(stream)


class Replica:
    """Averages the gradients of one model, or of one rank's pipeline stages, over the replica groups."""

    def __init__(
        self,
        manager: Manager,
        modules: Sequence[nn.Module],
        *,
        bucket_bytes: int,
        reduce_dtype: torch.dtype | None = None,
        codec: Codec | None = None,
        options: DDPOptions,
        by_wrapper: bool = False,
        is_pipeline: bool = False,
    ) -> None:
        """Install the hooks that average the gradients of `modules`.

        By default, every backward pass averages the gradients. With `by_wrapper`, only a backward pass
        through the module given to `watch` does so, as in DDP. `end` later averages the gradients of any
        other backward pass.
        """
        self._manager = manager
        self._modules = modules
        self._runtime = wrapper_interface(manager)
        self._listeners: list[Callable[[object, object], None]] = []
        self._passes = passes_of(manager)
        self._divergence = state_of(manager).divergence
        self._options = options
        self._model = Inventory(modules)
        self._model.check(manager.settings.group_world_size)
        self.parameters: Set[torch.Tensor] = self._model.names.keys()
        self.num_shards = self._model.num_shards
        self.pipeline: torch.distributed.ProcessGroup | None = None
        self._trained: list[bool] = []
        """Each parameter's `requires_grad` flag, as last seen.

        A difference shows that the script has frozen or unfrozen a parameter. `_names` is then computed
        again.
        """
        self._names: dict[torch.Tensor, str] = {}
        """The names of the parameters whose gradients are averaged."""
        self._in_schedule = False
        self._reduce_dtype = reduce_dtype
        self._bucket_bytes = bucket_bytes
        self._codec = codec
        self._finds_unused = options.finds_unused
        self._by_wrapper = by_wrapper
        broadcasts = options.syncs_buffers and not (self._model.is_sharded or is_pipeline)
        self.buffers = Buffers(manager, broadcasts=broadcasts, has_bucket_flag=codec is None)
        self._writes = ForwardWrites(manager)
        self._batch_norms = SyncBatchNorms(manager)
        how = codec.name if codec is not None else reduce_dtype or "they are"
        unused = ", and which are used" if self._finds_unused else ""
        buffers = "" if options.syncs_buffers else ", without buffers"
        self.sent = f"as {how} in buckets of {bucket_bytes} bytes{unused}{buffers}"
        """A description of how gradients are all-reduced, including the dtype and the bucket size.

        The replicas compare these descriptions, to make sure that they all use the same options.
        """
        self._bucket_cache = BucketCache(self._make_buckets)
        self._checked = self._is_removed = False
        self._pass: _Pass | None = None
        self._skips_unused = False
        """Whether a bucket is sent without waiting for the parameters that are not in the graph.

        That requires `find_unused_parameters`, and a previous pass in which the script began no all-reduce.
        Replicas that use different parameters could otherwise order that all-reduce and a bucket differently.
        """
        self._hides_gradients = False
        """Whether a pass has ever produced gradients that its graph did not show."""
        self.last_backward: int | None = None
        self._outer: int | None = None
        """The running backward pass that has reached the output of a model without a wrapper.

        The passes that run inside it do not average by themselves. Their number may differ between the
        replicas, because `torch.compile` removes those of a reentrant checkpoint until it stops recompiling.
        """
        self.syncs_gradients = True
        self._has_told = False
        self._owes_in = 0
        """The training step whose gradients still need to be averaged, or 0 if there is no such step.

        For example, a backward pass under `no_sync` leaves such gradients.
        """
        self._expects_in = 0
        """The training step in which a backward pass is expected, or 0.

        A forward pass through the wrapper sets the value. Averaging the gradients resets it.
        """
        self._redirected_in = 0
        """The current training step while a `with forward_pass()` block is running, and otherwise 0.

        `forward_pass()` does the work that the module's forward hooks normally do. The hooks check this
        value, so that the work is not done twice.
        """
        self._held_back = False
        """Whether FSDP2's gradient sync was turned off for the most recent backward pass.

        Scripts do that to accumulate gradients. The sync must be on for the last backward pass of a step, or
        `end` raises an error.
        """
        self._initial: list[tuple[torch.Tensor, torch.Tensor]] = []
        """Backups of the tensors that must keep this replica's own initial value, as (tensor, copy) pairs.

        At the start of a job, one replica's state overwrites the state of the others. torch's DDP exempts
        some tensors from that, such as ignored parameters. Those tensors are restored from these copies.
        """
        self._gradient_hooks: list[Any] = []
        self._hooks = [] if by_wrapper else [follow_schedules(modules, self._scheduled)]
        num_wrappers = len(self._passes.replicas)
        self._passes.add_replica(self, self.end)
        self._follow_model()
        if len(self._passes.replicas) > num_wrappers:  # otherwise all replicas wrap the model again
            self._adopt_peer_state()
        self._runtime.on_give_up(self._forget)
        manager.on_vote(self._before_vote)
        manager.on_abort(self._roll_back)
        manager.on_heal(self._healed)
        self._runtime.add_feature(self.buffers)
        self._runtime.add_feature(self._bucket_cache)

    # -- what scripts and adapters call --------------------------------------------------------------

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients locally, without averaging them over the replica groups.

        The first backward pass after the `with` block averages the accumulated gradients. If no backward pass
        follows, `Optimizer.step` averages them. A script that uses `DataLoader(accumulate=...)` does not need
        `no_sync`.
        """
        before = self.syncs_gradients
        self.syncs_gradients = False
        try:
            yield
        finally:
            self.syncs_gradients = before

    def sync_gradients(self, enabled: bool) -> None:
        """Turn averaging in backward passes on or off, as DDP's `require_backward_grad_sync` does."""
        self.syncs_gradients = enabled

    def find_unused(self) -> None:
        """From now on, leave `.grad` as None for parameters that no replica has used in a step."""
        self._finds_unused = True

    def register_comm_hook(self, state: object, hook: Callable[..., object]) -> None:
        """Reduce gradients as torch's `allreduce_hook`, `fp16_compress_hook` or `bf16_compress_hook` does.

        All replicas must register the same hook.

        Raises:
            ConfigError: the hook is any other function, or the gradients are quantized.
        """
        if self._codec is not None:
            raise ConfigError("register_comm_hook cannot be combined with should_quantize")
        self._reduce_dtype = dtype_of_hook(state, hook) or self._reduce_dtype
        self._bucket_cache.clear()

    @contextmanager
    def forward_pass(self) -> Iterator[None]:
        """Treat the `with` block as a training forward pass, for frameworks that bypass `forward`.

        The buffers are broadcast before the block, and restored if the step fails.
        """
        self._runtime.start_step()
        self._before_forward(accumulates=not self.syncs_gradients)
        before = self._redirected_in
        self._redirected_in = self._passes.step
        try:
            yield
        finally:
            self._redirected_in = before
            self._after_forward()

    def before_parts(self) -> None:
        """Broadcast the buffers that a forward pass may read. The extra parts get no other broadcast."""
        if self._model.is_outdated():
            self.refresh()
        self.buffers.set_due(True)
        self.buffers.before_forward(accumulates=True)

    def finish_reductions(self, stack: ExitStack) -> None:
        """Until `stack` is closed, let no backward pass end while FSDP2 may still write to a gradient."""
        if not self._in_schedule:  # A pipeline schedule reduces the gradients after all its passes.
            for group in self._model.shard_groups:
                group.finish_reductions(stack)

    def own_buffers(self) -> list[torch.Tensor]:
        """Return the buffers that this wrapper restores after a failed step."""
        return self.buffers.tensors()

    def back_up_buffers(self) -> Callable[[], None]:
        """Return a function that undoes what later passes do to the buffers and to the extra state."""
        return self.buffers.back_up_for_parts()

    @property
    def modules(self) -> Iterable[nn.Module]:
        """The model's modules."""
        return self._model.modules.values()

    @property
    def is_due(self) -> bool:
        """Whether the step has gradients that are not averaged, and the script has not turned that off."""
        return self._owes_in == self._passes.step and self.syncs_gradients and not self._held_back

    def average(self) -> None:
        """Average the current gradients now, for example if all backward passes ran under `no_sync`."""
        self._make_ready()
        self._pass = _Pass(OUTSIDE, True, self._buckets)
        self._finish()

    def refresh(self) -> None:
        """Scan the model again for parameters, buffers and submodules, after its structure has changed.

        This happens automatically in a training forward pass. It also happens if the state of another replica
        has changed the structure.
        """
        if not self._model.is_sharded:  # FSDP2 swaps parameters all the time, and cannot add any
            self._model = Inventory(self._modules)
            self._follow_model()

    def follow_materialized(self) -> None:
        """Take the new parameters of a model from the meta device, if the script has loaded it since."""
        if self._model.is_on_meta and not self._runtime.joined:
            self._model = Inventory(self._modules)
            self._follow_model()
            for module in self._modules:
                state_of(self._manager).declare_again(module)

    def remove(self) -> None:
        """Remove all hooks from the model, so that its gradients and buffers stay local from now on."""
        self._is_removed = True
        for hook in (*self._hooks, *self._gradient_hooks):
            hook.remove()
        self._hooks = []
        self._gradient_hooks = []
        self._batch_norms.remove()
        self._runtime.remove_feature(self.buffers)
        self._runtime.remove_feature(self._bucket_cache)
        self._bucket_cache.clear()

    def watch(self, module: nn.Module) -> None:
        """Install hooks so that a training forward pass of `module` starts the step.

        The hooks also report when a backward pass through the module begins and ends.
        """
        before, after = self.forward_hooks()
        # A heal may happen in the first hook, so it must run before FSDP gathers the weights.
        self._hooks.append(module.register_forward_pre_hook(before, prepend=True))
        self._hooks.append(module.register_forward_hook(after))

    @contextmanager
    def observed(self, listener: Callable[[object, object], None]) -> Iterator[None]:
        """Give `listener` the positional inputs and the output of each forward pass within the block."""
        self._listeners.append(listener)
        try:
            yield
        finally:
            self._listeners.remove(listener)

    def forward_hooks(self) -> tuple[ModuleHook, ModuleHook]:
        """Return the hooks of `watch`, for a wrapper that calls them before and after its forward pass."""
        self._passes.watch()

        def begun() -> None:
            self.last_backward = number = backward_id()
            self._held_back = not self._fsdp_averages()
            self._passes.begin_backward(accumulates=self._held_back or not self.syncs_gradients)
            if not self._by_wrapper and self._outer is None:
                self._outer = number
                at_end_of_backward(self._end_outer)
            if not self._by_wrapper or self._passes.by_hand or self._passes.defers:
                return
            if not accumulates_all_gradients():
                # The script may assign the result of `autograd.grad` to `.grad`, or compute its loss from it.
                self._owes_in = self._expects_in = self._passes.step
            elif self._pass is None or self._pass.number != number:
                self._begin(number)

        def start(module: nn.Module, _: object) -> None:
            if self._is_removed:
                return
            if self._outer is not None and backward_id() == OUTSIDE:  # An exception has ended that pass.
                self._outer = None
            self.buffers.adopt()
            if not torch.is_grad_enabled():
                self._passes.note_evaluation(is_in_training_mode=module.training)
            if module.training and torch.is_grad_enabled() and not self._in_schedule:
                self._runtime.start_step()
                accumulates = not (self.syncs_gradients and self._fsdp_averages())
                self._passes.begin_forward(accumulates=accumulates)
                self._expects_in = 0 if accumulates else self._passes.step
                if self._redirected_in != self._passes.step and backward_id() == OUTSIDE:
                    self._before_forward(accumulates=accumulates)
            elif torch.is_grad_enabled() and self._redirected_in != self._passes.step:
                self._writes.before_forward()  # a script may train in evaluation mode
                if self._runtime.in_step:
                    self.buffers.back_up()
            elif module.training and self._is_plain_pass_of_a_step():
                self.buffers.back_up()
                self.buffers.set_due(False)  # DDP does not broadcast after a pass without gradients either

        def follow(module: nn.Module, inputs: object, output: object) -> None:
            for listener in self._listeners:
                listener(inputs, output)
            if not torch.is_grad_enabled() or self._in_schedule or self._is_removed:
                return
            if self._redirected_in != self._passes.step:
                self._after_forward()
            # A wrapper around this module would overwrite the job's average with that of its group.
            self._model.has_ddp |= is_inside_torch_ddp()
            mutes = self._passes.is_muted and self._runtime.in_step
            if not watch_backward(output, begun, self._passes.end_backward, mutes):
                self._passes.end_backward()  # the output has no tensor on which a backward pass could be seen

        return ModuleHook(outside_compiler(start)), ModuleHook(outside_compiler(follow))

    # -- the model -----------------------------------------------------------------------------------

    def _follow_model(self) -> None:
        """Install gradient hooks on the model's current parameters, and track its current buffers.

        Any earlier gradient hooks are removed. This runs at construction and after the model's structure
        changes.
        """
        model = self._model
        self.parameters = model.names.keys()
        self._trained = []
        for hook in self._gradient_hooks:
            hook.remove()
        self._gradient_hooks = hook_gradients(model.averaged, self._arrived)
        self._see_what_is_trained()
        for parameter in model.names.keys() - model.averaged.keys():
            self._divergence.excuse(parameter)
        self.buffers.follow(model.modules, model.ignored, model.device)
        if not model.is_sharded:
            self._writes.follow(model.averaged, model.modules.values())
        for module in self._modules:
            self._batch_norms.install(module)

    def _see_what_is_trained(self) -> None:
        """Update the list of trainable parameters, in case the script has frozen or unfrozen any.

        The gradient buckets are planned from this list alone (invariant H4). A replica that joins later must
        arrive at the same buckets, and it cannot know which parameters were trainable earlier.
        """
        averaged = self._model.averaged
        trained = [*map(attrgetter("requires_grad"), averaged)]
        if trained != self._trained:
            self._trained = trained
            self._names = {parameter: name for parameter, name in averaged.items() if parameter.requires_grad}
            self._bucket_cache.clear()

    @property
    def _is_only_copy(self) -> bool:
        """Whether the step needs no bucket. No peer enters a step that has begun without it.

        `check_gradients` needs the buckets, because it shows the script zeros in place of bad gradients.
        """
        return self._runtime.in_step and not (self._runtime.has_peers or self._passes.norms.is_exact)

    @property
    def _buckets(self) -> list[Bucket]:
        """The groups of gradients that are each averaged with one all-reduce."""
        if self._is_only_copy:
            self._bucket_cache.release()
            return []
        differ = self._runtime.shardings_differ()
        buckets = self._bucket_cache.get(shardings_differ=differ)
        if buckets:
            buckets[-1].carry_flag(self.buffers.uses_bucket_flag and not differ)
        return buckets

    def _make_buckets(self, shardings_differ: bool) -> list[Bucket]:
        self._see_what_is_trained()
        if shardings_differ:
            order = [parameter for parameter in self._model.registered if parameter in self._names]
        else:
            order = [parameter for parameter in self._names if parameter not in self._model.sparse]
        return make_buckets(
            order, dtype=self._reduce_dtype, cap=self._bucket_bytes, by_whole=shardings_differ
        )

    def _before_forward(self, *, accumulates: bool) -> None:
        passes = self._passes
        if passes.planned.in_part and passes.more_follow:  # `before_parts` has prepared for the extra parts.
            return
        self._check_once()
        if self._model.is_outdated():
            self.refresh()
        if passes.planned.in_part and passes.planned.is_default:
            self.buffers.before_forward_of_part(accumulates=accumulates)
        else:
            self.buffers.before_forward(
                accumulates=accumulates or passes.more_follow or passes.planned.in_part
            )
        self._writes.before_forward()

    def _is_plain_pass_of_a_step(self) -> bool:
        """Return True if this is an ordinary `model(x)` call on the DDP wrapper during a training step.

        The result is False inside a backward pass, and inside a `with forward_pass()` block.
        """
        is_redirected = self._redirected_in == self._passes.step
        return self._by_wrapper and self._runtime.in_step and not is_redirected and backward_id() == OUTSIDE

    def _after_forward(self) -> None:
        if self._writes.after_forward() and self._writes.is_thorough and self._model.is_outdated():
            before = self._model.averaged
            self.refresh()
            names = set(before.values())
            self._writes.add(
                p for p, name in self._model.averaged.items() if name in names and p not in before
            )

    def _check_once(self) -> None:
        if not self._checked:
            self._checked = True
            self._model.refuse_replaced()

    # -- votes and heals -----------------------------------------------------------------------------

    def _before_vote(self) -> None:
        if not self._is_removed:
            self._initial = []
            self._after_forward()  # with manual optimization, the update is inside `forward_pass`

    def _roll_back(self) -> None:
        if not self._is_removed:
            self._writes.roll_back()

    def state_dict(self) -> object:
        """Return what a joining replica needs to know about the model, apart from its values.

        The result says which buffers change during training, and which parameters may differ between
        replicas.

        This method runs before every state transfer. Before the first step, it also backs up the tensors that
        must keep their local values, such as the parameters that DDP ignores.
        """
        if not self._runtime.current_step() and not self._initial:
            own = self._model.ignored_tensors()
            own += [] if self._options.syncs_initial_buffers else self.buffers.tensors()
            self._initial = [(tensor, tensor.detach().clone()) for tensor in own]
        if state_of(self._manager).received and (loaded := self._passes.received_for(self)):
            return loaded  # A replica may serve a state that it has just loaded, before `_healed` runs.
        return {"buffers": self.buffers.state_dict(), "written": self._writes.state_dict()}

    def _healed(self) -> None:
        initial = self._initial
        self._initial = []
        if self._is_removed:
            return
        if not self._runtime.current_step():
            for tensor, copy in initial:
                tensor.data.copy_(copy)
        if not self._model.is_intact():
            self.refresh()
        self._adopt_peer_state()

    def _adopt_peer_state(self) -> None:
        state = self._passes.received_for(self)
        if isinstance(state, Mapping):
            self.buffers.load_state_dict(state["buffers"])
            self._writes.load_state_dict(state["written"])

    # -- pipelines -----------------------------------------------------------------------------------

    @contextmanager
    def _scheduled(self, step: ScheduleStep) -> Iterator[None]:
        """Wrap one `step` call of a pipeline schedule in a training step.

        On entry, this context manager begins the training step. On exit, it averages the gradients over the
        replica groups.
        """
        self.pipeline = step.ranks
        if step.trains:
            self._runtime.start_step()
            accumulates = not (self.syncs_gradients and step.is_last)
            self._passes.begin_forward(accumulates=accumulates)
            self._passes.begin_backward(accumulates=accumulates)
            self._check_once()
            if step.scales and (self._passes.more_follow or not self.syncs_gradients) and not self._has_told:
                self._has_told = True
                logger.warning(
                    "each step() of this pipeline schedule divides all accumulated gradients by the "
                    "number of micro-batches, so earlier batches get less weight; pass scale_grads=False "
                    "to the schedule, and divide the loss by the number of micro-batches"
                )
        self._in_schedule = True
        try:
            yield
        finally:
            self._in_schedule = False
        if step.trains:
            self._passes.end_backward()
            self._held_back = self._model.is_sharded and not step.is_last
            self._owes_in = self._passes.step  # some schedules write gradients without calling hooks
            if not (self._passes.by_hand or self._passes.defers):
                with self._passes.planned.own_collectives():
                    self.average()

    # -- a backward pass -----------------------------------------------------------------------------

    def _arrived(self, parameter: torch.Tensor) -> None:
        """Note that this parameter's gradient is ready, and send any bucket that is now complete.

        This is the autograd hook that is installed on each parameter. For a sharded parameter, FSDP2 has
        already reduced the gradient within the replica group.
        """
        passes = self._passes
        if passes.more_follow and self._owes_in == passes.step and not (self._held_back or passes.unused):
            return  # This pass only accumulates, and an earlier gradient has recorded that.
        number = backward_id()
        running = self._pass
        if (
            running
            and running.number == number
            and not (running.sends_early or self._passes.unused or parameter.is_cuda)
        ):
            return  # An earlier gradient of this pass has recorded all that `_finish` needs.
        if (
            self._by_wrapper
            and self.last_backward != number
            and self._passes.is_of_another(number, parameter, self)
        ):
            return
        self._owes_in = self._passes.step
        self._held_back = False
        if self._passes.unused:
            self._passes.note_used(parameter)
        if not self.syncs_gradients or self._passes.defers or self._in_schedule or number == OUTSIDE:
            return
        if self._by_wrapper:
            if running is None and (self.last_backward == number or self._expects_in == self._passes.step):
                # The loss does not depend on the output's own gradient.
                running = self._begin(number, parameter)
            if running is None:
                if not self._has_told:
                    self._has_told = True
                    logger.warning(
                        "the backward pass did not go through DistributedDataParallel, so the gradients of "
                        "%s and other parameters are not averaged until step(). Call the wrapper and not "
                        "the module inside it, and make forward() return tensors, or lists and dicts of "
                        "tensors",
                        self._names.get(parameter, "a parameter"),
                    )
                return
        elif running is None or running.number not in (number, self._outer):
            running = self._begin(number, parameter)
        running.nested |= number != running.number  # reentrant checkpointing runs nested backward passes
        if not running.averages:
            return
        key = id(parameter)
        if parameter.is_cuda:  # `torch.cuda.current_stream` takes several times as many Python calls.
            running.streams.add(torch.accelerator.current_stream(parameter.get_device()))
        if (
            key in running.arrived
            and running.nested
            and not running.skipped.seen  # otherwise all buckets are sent again
            and any(key in bucket.ids for bucket in running.buckets[: len(running.sent)])
        ):
            raise ConfigError(
                f"parameter {self._names[parameter]} is used in several reentrant activation checkpoints, "
                "which ftkit does not support; pass use_reentrant=False to each checkpoint() call"
            )
        running.arrived.add(key)
        running.awaited.discard(key)
        while running.sends_early and not running.awaited and self._is_next_complete(running):
            self._send(running)

    def _make_ready(self) -> None:
        """Prepare for a backward pass, and clean up if an exception interrupted the previous one."""
        if self._pass is not None and self._pass.sent:
            self._runtime.break_off_backward()
        self._pass = None
        self._see_what_is_trained()

    def _begin(self, number: int, parameter: torch.Tensor | None = None) -> _Pass:
        self._make_ready()
        running = _Pass(number, self._fsdp_averages(parameter), self._buckets, self._passes.num_allreduces)
        self._pass = running
        if self._outer is not None and self._outer != number:
            running.number = self._outer
            running.began_nested = True
        elif running.averages:
            at_end_of_backward(self._end_pass)
        return running

    def _end_outer(self) -> None:
        self._outer = None
        if self._pass is not None and self._pass.began_nested and self._pass.averages:
            self._end_pass()

    def _end_pass(self) -> None:
        # FSDP2 and DDP reduce their last gradients in a callback at the end too, so ours must follow theirs.
        if self._model.is_sharded or self._model.has_ddp:
            at_end_of_backward(self._finish)
        else:
            self._finish()

    def _fsdp_averages(self, parameter: torch.Tensor | None = None) -> bool:
        """Return whether FSDP2's gradient sync is on for `parameter`.

        Scripts turn the sync off to accumulate gradients. Without `parameter`, the model's first parameter is
        checked. The result is always True for a model that does not use FSDP2.
        """
        if not self._model.is_sharded:
            return True
        groups = self._model.groups[next(iter(self._model.names)) if parameter is None else parameter]
        return not groups or any(group.averages for group in groups)

    def _is_next_complete(self, running: _Pass) -> bool:
        """Return True if the next bucket is complete and may be sent before the backward pass ends.

        The last bucket is always sent after the backward pass (invariant H1).
        """
        at = len(running.sent)
        running.sends_early = not (
            at >= len(running.buckets) - 1
            or running.buckets[at].copied_late
            or running.nested
            or self._model.has_ddp
            or len(self._passes.replicas) > 1  # replicas may use the models in any order (H4)
            or (self._finds_unused and self._batch_norms.layers)  # their collectives keep their order, too
        )
        # The backward pass of `all_gather` has an all-reduce, which a joiner's rehearsal does not show.
        if running.sends_early and self._skips_unused and not self._passes.gathered[0]:
            running.awaited = running.skipped.awaited(running.buckets[at].parameters, running.arrived)
        elif running.sends_early:
            running.awaited = running.buckets[at].ids - running.arrived
        return running.sends_early and not running.awaited

    def _send(self, running: _Pass) -> None:
        bucket = running.buckets[len(running.sent)]
        last = bucket is running.buckets[-1]
        running.wait_for_streams()
        # Copying first and dividing afterwards is faster on a GPU, and for buckets that fit in the cache.
        two_goes = running.streams or bucket.nbytes <= FIRST_BUCKET_BYTES
        scale = self._passes.scaling.scale
        divisor = 1 if two_goes else self._runtime.num_contributors() / scale
        # The step multiplies by this number over that of the contributors, unless the two are equal.
        divided_by = scale if two_goes else self._runtime.num_contributors()
        self._passes.scaling.take_back(bucket.parameters)  # Another model may share them.
        if bucket.has_flag:
            bucket.flag = self.buffers.needs_recheck()
        buffer = bucket.fill(divisor)
        self._runtime.need_step()
        self._runtime.measure(bucket.gradients, divided_by=divisor, last=last)
        differ = self._runtime.shardings_differ()
        parts = dict(zip(bucket.parameters, bucket.views, strict=True)) if differ else None
        call = self._runtime.reduce_bucket(
            buffer, bucket.refill, last, divided_by=divided_by, codec=self._codec, parts=parts
        )
        running.sent.append(call)

    def _finish(self) -> None:
        """End a backward pass: send the remaining buckets, wait for the other groups, apply the averages."""
        running = self._pass
        self._pass = None
        assert running is not None, "a pass has begun"
        if running.buckets or not self._is_only_copy:
            self._exchange(running)
        else:
            running.wait_for_streams()
            keep_in_place(self._manager, self._names, self._model.sparse, self._reduce_dtype)
        self._owes_in = self._expects_in = 0

    def _exchange(self, running: _Pass) -> None:
        self._send_rest(running)
        usage = self._count_users(running) if self._finds_unused and self._names else None
        may_lack = self._model.sparse or not all(map(attrgetter("is_complete"), running.buckets))
        unused = [p for p in self._names if p.grad is None] if may_lack and not self._finds_unused else ()
        is_flagged = hand_out(self._manager, running.buckets, running.sent, copies=self._model.has_ddp)
        for bucket in running.buckets:
            self._passes.scaling.note_averaged(bucket.parameters)
        for parameter in unused:
            self._passes.note_unused(parameter, self._names[parameter])
        if running.buckets and running.buckets[-1].has_flag:
            self.buffers.note_flag(is_flagged)
        sparse = [*filter(attrgetter("requires_grad"), self._model.sparse)]
        if sparse and not self._runtime.shardings_differ():
            average_sparse(self._manager, sparse)
        if usage is not None:
            usage.drop_unused()

    def _send_rest(self, running: _Pass) -> None:
        while len(running.sent) < len(running.buckets):
            self._send(running)

    def _count_users(self, running: _Pass) -> Usage:
        """Find out which parameters the replicas have used. Repeat the buckets if one was sent too early."""
        is_stale = bool(running.skipped.seen) and (running.nested or running.skipped.have_changed())
        self._hides_gradients |= is_stale or running.nested
        if running.number != OUTSIDE:
            # FSDP2 computes the gradients of other tensors than the sharded parameters.
            is_visible = not (self._hides_gradients or self._model.is_sharded)
            self._skips_unused = is_visible and running.num_allreduces == self._passes.num_allreduces
        expects_stale = running.nested or bool(running.skipped.seen)
        usage = Usage(self._manager, list(self._names), is_stale=is_stale, expects_stale=expects_stale)
        if usage.agree_to_resend():
            for bucket, average in zip(running.buckets, running.sent, strict=True):
                bucket.free(is_lost=not average.wait())
            running.sent.clear()
            self._send_rest(running)
        return usage

    def _forget(self) -> None:
        """Forget the backward pass in progress, because the step was abandoned."""
        self._pass = None
        self._outer = None
        self._held_back = False

    def end(self) -> None:
        """After the step's last backward pass, average any gradients that have not been averaged yet.

        Other replica groups may be waiting for these gradients.
        """
        running = self._pass
        held_back = self._held_back
        self._forget()
        if running is not None and running.averages:
            self._runtime.break_off_backward()  # the pass raised, so its gradients are incomplete
        if self._is_removed or self._manager.errored() is not None:
            return
        if held_back:
            raise FtkitError(
                "FSDP2 has not reduced any gradient of this step: call set_requires_gradient_sync(True) "
                "before the last backward pass of the step, or pass finalize_gradients=True to the last "
                "step() call of the pipeline schedule"
            )
        self.average_what_is_owed()

    def average_what_is_owed(self) -> None:
        """Average the gradients that were accumulated but not averaged in this step."""
        if self._owes_in == self._passes.step:
            self.average()
