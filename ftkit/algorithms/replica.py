"""Average the gradients of a model over the replica groups, however it is parallelized inside of a group.

Decides when gradients leave, and when the averages are handed out. A rank waits for other groups at the end
of a backward pass only (H1): within one, the ranks of its own group wait for it in collectives of the user's.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence, Set
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

import torch
from torch import nn
from torch.distributed.tensor import DTensor

from ftkit.algorithms.buckets import FIRST_BUCKET_BYTES
from ftkit.algorithms.gradients import Bucket, cut_buckets, hand_out, in_order
from ftkit.algorithms.pipeline import follow_schedules
from ftkit.algorithms.torch_inside import (
    OUTSIDE,
    ModuleHook,
    ScheduleStep,
    ShardGroup,
    at_end_of_backward,
    backward_id,
    hook_gradients,
    is_compiled,
    refuse_fsdp1,
    shard_groups,
    watch_backward,
)
from ftkit.errors import ConfigError, FtkitError
from ftkit.groups.quantized import Codec
from ftkit.manager import Manager, engine_of
from ftkit.runtime.collectives import Collective
from ftkit.runtime.state import reshard

logger = logging.getLogger(__name__)


@dataclass
class _Pass:
    """One backward pass on its way."""

    number: int
    averages: bool
    """Whether it ends in averages; else gradients are only accumulated."""
    buckets: list[Bucket]
    arrived: set[torch.Tensor] = field(default_factory=set)
    sent: list[Collective] = field(default_factory=list)
    """Of the buckets that have left, in their order."""
    nested: bool = False
    """Whether there are others within it, for what is checkpointed: then a gradient may come in parts."""
    streams: set[torch.cuda.Stream] = field(default_factory=set)
    """On a GPU: where gradients are computed."""


class Replica:
    """What averages the gradients of one model, or of one rank's stages of it; see `replicate`."""

    def __init__(
        self,
        manager: Manager,
        modules: Sequence[nn.Module],
        *,
        bucket_bytes: int,
        reduce_dtype: torch.dtype | None = None,
        codec: Codec | None = None,
        finds_unused: bool = False,
        by_wrapper: bool = False,
    ) -> None:
        """`finds_unused`: what no replica has used in a step is left without a gradient.

        `by_wrapper`: only backward passes through what is given to `watch` average; `end` sees to others.
        """
        self._manager, self._modules = manager, modules
        self._engine = engine_of(manager)
        self._all: dict[torch.Tensor, str] = {}
        """The names of the parameters, in the order of the buckets."""
        self._trained: list[bool] = []
        """Whether each of them is trained now."""
        self._names: dict[torch.Tensor, str] = {}
        """Of those that are."""
        self._groups: dict[torch.Tensor, list[ShardGroup]] = {}
        """What FSDP2 gathers together in the module of a parameter."""
        self._places: dict[torch.Tensor, int] = {}
        """The order of the parameters in the modules, whatever FSDP2 gathers together."""
        for module in modules:
            refuse_fsdp1(module)
            reshard(module)  # after an evaluation `parameters()` are the gathered weights
            groups = shard_groups(module)
            self._places |= {p: len(self._places) + at for at, p in enumerate(module.parameters())}
            for name, parameter in in_order(module, groups):
                self._all[parameter], self._groups[parameter] = name, groups
        self._is_sharded = any(self._groups.values())
        self.parameters: Set[torch.Tensor] = self._all.keys()
        self.num_shards = max((g.ranks for groups in self._groups.values() for g in groups), default=1)
        _check(manager.settings.group_world_size, self._all)
        self.pipeline: torch.distributed.ProcessGroup | None = None
        self._in_schedule = False
        self._reduce_dtype, self._bucket_bytes, self._codec = reduce_dtype, bucket_bytes, codec
        self._finds_unused, self._by_wrapper = finds_unused, by_wrapper
        how = codec.name if codec is not None else reduce_dtype or "they are"
        unused = ", and which are used" if finds_unused else ""
        self.sent = f"as {how} in buckets of {bucket_bytes} bytes{unused}"
        """How gradients are, in which all replicas must agree."""
        self._cut: dict[bool, list[Bucket]] = {}
        """The buckets: for groups that divide the model in different ways, and for those that do it alike."""
        self._checked = False
        self._pass: _Pass | None = None
        self.came: int | None = None
        self._enabled, self._has_told = True, False
        self._owes_in = 0
        """The step in which gradients were accumulated, but not averaged."""
        self._held_back = False
        """Whether FSDP2 was told not even to reduce what the last backward pass has computed."""
        self._hooks = hook_gradients(self._all, self._arrived)
        if not by_wrapper:
            self._hooks.append(follow_schedules(modules, self._scheduled))
        self._see_what_is_trained()
        self._engine.passes.add_replica(self, self.end)
        self._engine.on_give_up(self._forget)

    def _see_what_is_trained(self) -> None:
        """Follow a script that freezes and unfreezes parameters.

        The buckets follow from what is trained now (H4): a replica that joins does not know what was before.
        """
        trained = [parameter.requires_grad for parameter in self._all]
        if trained != self._trained:
            self._trained = trained
            self._names = {
                parameter: name for parameter, name in self._all.items() if parameter.requires_grad
            }
            self._cut.clear()

    @property
    def _buckets(self) -> list[Bucket]:
        """What travels together; cut in the first backward, when the parameters are where they will stay."""
        differ = self._engine.cuts_differ()
        if differ not in self._cut:
            order = sorted(self._names, key=self._places.__getitem__) if differ else list(self._names)
            self._cut[differ] = cut_buckets(
                order, dtype=self._reduce_dtype, cap=self._bucket_bytes, by_whole=differ
            )
        return self._cut[differ]

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients in this group; the first backward outside averages the sum.

        When none follows, `Optimizer.step` does. Not needed with `DataLoader(accumulate=...)`.
        """
        before, self._enabled = self._enabled, False
        try:
            yield
        finally:
            self._enabled = before

    def average(self) -> None:
        """Average what the gradients are now, after passes under `no_sync` that no other one follows."""
        self._make_ready()
        self._pass = _Pass(OUTSIDE, True, self._buckets)
        self._finish()

    def state_dict(self) -> object:
        """Return what the replicas have agreed on about the model, for a replica that joins."""
        return None

    def remove(self) -> None:
        """Take the hooks off the model; its gradients stay in this group from now on."""
        while self._hooks:
            self._hooks.pop().remove()

    def watch(self, module: nn.Module) -> None:
        """Start the step in the module's forward, when in training mode, and follow its backward passes."""
        passes = self._engine.passes
        passes.watch()

        def begun() -> None:
            self.came = backward_id()
            self._held_back = not self._fsdp_averages()
            passes.begin_backward(accumulates=self._held_back or not self._enabled)
            if self._by_wrapper and not (passes.by_hand or passes.more_follow):
                number = backward_id()
                if self._pass is None or self._pass.number != number:
                    self._begin(number)

        def follow(module: nn.Module, _: object, output: object) -> None:
            follows = torch.is_grad_enabled() and not self._in_schedule
            if follows and not watch_backward(output, begun, passes.end_backward):
                passes.end_backward()  # nobody will know

        def start(module: nn.Module, _: object) -> None:
            if module.training and torch.is_grad_enabled() and not self._in_schedule:
                self._manager.start_step()
                passes.begin_forward(accumulates=not (self._enabled and self._fsdp_averages()))
                if not self._checked:
                    self._check_hooks()

        # Before FSDP gathers the weights, which may heal in here.
        self._hooks.append(module.register_forward_pre_hook(ModuleHook(start), prepend=True))
        self._hooks.append(module.register_forward_hook(ModuleHook(follow)))

    @contextmanager
    def _scheduled(self, step: ScheduleStep) -> Iterator[None]:
        """Take all micro-batches of a pipeline's schedule for one pass, and average when it is through."""
        passes, self.pipeline = self._engine.passes, step.ranks
        if step.trains:
            self._manager.start_step()
            accumulates = not (self._enabled and step.is_last)
            passes.begin_forward(accumulates=accumulates)
            passes.begin_backward(accumulates=accumulates)
            if not self._checked:
                self._check_hooks()
            if step.scales and (passes.more_follow or not self._enabled) and not self._has_told:
                self._has_told = True
                logger.warning(
                    "each step of this schedule divides all that is accumulated, so that earlier batches "
                    "count less: give it scale_grads=False, and divide the loss by its micro-batches"
                )
        self._in_schedule = True
        try:
            yield
        finally:
            self._in_schedule = False
        if step.trains:
            passes.end_backward()
            self._held_back = self._is_sharded and not step.is_last
            self._owes_in = passes.step  # some schedules write gradients themselves, past all hooks
            if not (passes.by_hand or passes.more_follow):
                self.average()

    def _check_hooks(self) -> None:
        """See that the parameters are still those with hooks: else their gradients would not be averaged."""
        self._checked = True
        for module in self._modules:
            reshard(module)
            new = [name for name, p in module.named_parameters() if p.requires_grad and p not in self._all]
            if new:
                raise ConfigError(
                    f"{new[0]} is not the parameter that ftkit.replicate has seen (`to_empty` makes new "
                    "ones); call it afterwards"
                )

    # -- a backward pass -----------------------------------------------------------------------------

    def _arrived(self, parameter: torch.Tensor) -> None:
        """A gradient of this group is whole: on a rank's shard after FSDP2 has reduced it."""
        passes, number, running = self._engine.passes, backward_id(), self._pass
        if self._by_wrapper and passes.is_of_another(number, parameter, self):
            return
        self._owes_in, self._held_back = passes.step, False
        if not self._enabled or passes.more_follow or self._in_schedule or number == OUTSIDE:
            return
        if self._by_wrapper:
            if running is None:
                if not self._has_told:
                    self._has_told = True
                    logger.warning(
                        "step() averages the gradients of %s and others, and not the backward pass: that did "
                        "not come through the DistributedDataParallel. Call that, not the module inside, and "
                        "return tensors, or lists and dicts of them",
                        self._names.get(parameter, "a parameter"),
                    )
                return
            running.nested |= number != running.number
            number = running.number  # what is checkpointed may have a backward pass of its own within it
        if running is None or running.number != number:
            running = self._begin(number, parameter)
        if not running.averages:
            return
        running.arrived.add(parameter)
        if parameter.is_cuda:
            running.streams.add(torch.cuda.current_stream(parameter.device))
        if running.nested and any(
            parameter is p for b in running.buckets[: len(running.sent)] for p in b.parameters
        ):
            raise ConfigError(
                f"{self._names[parameter]} is used in several checkpoints: give them use_reentrant=False"
            )
        while self._is_next_complete(running):
            self._send(running)

    def _make_ready(self) -> None:
        """Before a pass: an exception may have ended the last one half way, and the script have caught it."""
        if self._pass is not None and self._pass.sent:
            self._engine.break_off_backward()
        self._pass = None
        self._see_what_is_trained()

    def _begin(self, number: int, parameter: torch.Tensor | None = None) -> _Pass:
        self._make_ready()
        self._pass = running = _Pass(number, self._fsdp_averages(parameter), self._buckets)
        if running.averages:
            # Where FSDP2 shards, once more from there: it reduces what is left in such a callback, too.
            end = partial(at_end_of_backward, self._finish) if self._is_sharded else self._finish
            at_end_of_backward(end)
        return running

    def _fsdp_averages(self, parameter: torch.Tensor | None = None) -> bool:
        """Say whether the script lets FSDP2 average in the module of a parameter, by default the first."""
        if not self._is_sharded:
            return True
        groups = self._groups[next(iter(self._all)) if parameter is None else parameter]
        return not groups or any(group.averages for group in groups)

    def _is_next_complete(self, running: _Pass) -> bool:
        """Say whether a bucket may leave before the end of the pass; the last one never does (H1)."""
        at = len(running.sent)
        if at >= len(running.buckets) - 1 or running.buckets[at].copied_late or running.nested:
            return False
        if len(self._engine.passes.replicas) > 1:  # all must send in one order, whatever they use (H4)
            return False
        return running.arrived.issuperset(running.buckets[at].parameters)

    def _send(self, running: _Pass) -> None:
        bucket = running.buckets[len(running.sent)]
        last = bucket is running.buckets[-1]
        for stream in running.streams:
            torch.cuda.current_stream(stream.device).wait_stream(stream)
        # A GPU is faster when all are copied in one go and divided in another; so is a processor's cache.
        two_goes = running.streams or bucket.nbytes <= FIRST_BUCKET_BYTES
        divisor = 1 if two_goes else self._engine.num_contributors()
        buffer = bucket.fill(divisor)
        differ = self._engine.cuts_differ()
        parts = dict(zip(bucket.parameters, bucket.views, strict=True)) if differ else None
        call = self._engine.reduce_bucket(
            buffer, bucket.refill, last, divided_by=divisor, codec=self._codec, parts=parts
        )
        running.sent.append(call)

    def _finish(self) -> None:
        """End a backward pass: send what it has not completed, wait for the other groups, hand out."""
        running, self._pass = self._pass, None
        assert running is not None, "begun"
        while len(running.sent) < len(running.buckets):
            self._send(running)
        unused = self._unused_by_all() if self._finds_unused and self._names else []
        hand_out(self._manager, running.buckets, running.sent, copies=False)
        for parameter in unused:
            parameter.grad = None
        self._owes_in = 0

    def _unused_by_all(self) -> list[torch.Tensor]:
        """Return the parameters for which no replica has a gradient; none when the step is lost."""
        trained = list(self._names)
        used = torch.tensor(
            [p.grad is not None for p in trained], dtype=torch.int32, device=trained[0].device
        )
        there = self._manager.allreduce(used, average=False).wait()
        return [p for p, number in zip(trained, used.tolist(), strict=True) if there and not number]

    def _forget(self) -> None:
        """The step was given up, perhaps in the middle of a pass."""
        self._pass, self._held_back = None, False

    def end(self) -> None:
        """After the last pass: average what was only accumulated, as another group may be doing right now."""
        running, held_back = self._pass, self._held_back
        self._forget()
        if running is not None and running.averages:
            self._engine.break_off_backward()  # an exception has ended it: what is there is no gradient
        if self._manager.errored() is not None:
            return
        if held_back:
            raise FtkitError(
                "FSDP2 has not reduced any gradient of this step: call set_requires_gradient_sync(True) "
                "before the last of its backward passes, or let the last schedule `finalize_gradients`"
            )
        self.average_what_is_owed()

    def average_what_is_owed(self) -> None:
        """Average what was only accumulated in this step."""
        if self._owes_in == self._engine.passes.step:
            self.average()


def _check(ranks: int, names: dict[torch.Tensor, str]) -> None:
    """Refuse what cannot be averaged over groups of so many ranks."""
    if not any(parameter.requires_grad for parameter in names):
        raise ConfigError("no parameter requires a gradient: there is nothing to average")
    if is_compiled():
        raise ConfigError("compiled autograd does not tell when a gradient is there; turn it off")
    for parameter, name in names.items():
        if isinstance(parameter, DTensor) and int(parameter.device_mesh.mesh.max()) >= ranks:
            raise ConfigError(
                f"{name} is spread over the ranks {parameter.device_mesh.mesh.flatten().tolist()}, but this "
                f"replica group has {ranks}: a mesh stays within its group, ftkit averages over the others"
            )
