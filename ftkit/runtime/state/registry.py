"""Collect the replicated state of a trainer from its parts, and load a received state into them.

The module knows the names and callbacks of the parts. It does not know how the state is transferred.
"""

from __future__ import annotations

import hashlib
import logging
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from types import MethodType
from typing import Any

import torch
from torch.distributed.tensor import DTensor

from ftkit.errors import ConfigError, FtkitError, JobMismatch
from ftkit.groups.mixed_sharding import Part, ShardTable
from ftkit.runtime.state.digest import digest, total
from ftkit.runtime.state.divergence import Divergence, Highest
from ftkit.runtime.state.garbage import rare_collections
from ftkit.runtime.state.generators import RandomGenerator, find_generators
from ftkit.runtime.state.hyperparameters import Hyperparameters
from ftkit.runtime.state.layers import loading_all_entries
from ftkit.runtime.state.objects import Stateful, StateObjects
from ftkit.runtime.state.optimizer_objects import pack_objects, unpack_objects
from ftkit.runtime.state.optimizer_state import parameters_of, prepare_optimizer_state
from ftkit.runtime.state.rewind import Rewind
from ftkit.runtime.state.sharding import boxes_of, is_elementwise, sharding_of
from ftkit.runtime.state.structure.describe import Declared, Description
from ftkit.runtime.state.structure.layout import layout_of
from ftkit.runtime.state.structure.restore import Restoration
from ftkit.runtime.state.structure.specs import is_plain
from ftkit.runtime.state.structure.strides import adopt_strides, align_fused_state, strides_of
from ftkit.runtime.state.torch_inside import OUTSIDE, backward_id, steps_in_backward
from ftkit.runtime.state.tree import map_tensors, tensors_in
from ftkit.runtime.state.tuning import Tuning
from ftkit.runtime.state.untrained import unmark
from transport.errors import UnsupportedState
from transport.state.boxes import Box
from transport.state.tree import flatten

logger = logging.getLogger(__name__)

Load = Callable[[object], None]
Context = Callable[[], AbstractContextManager[None]]
Save = Callable[[], object]
CreateState = Callable[[torch.optim.Optimizer], None]

STRUCTURE = "ftkit structure"
"""The state dict key for a description of the models' and optimizers' structure.

A replica that loads the state uses the description to reproduce changes such as pruning.
"""

SCHEDULER_KEYS = {"last_epoch", "base_values"}
"""The keys that identify a state dict as that of a torch or timm learning rate scheduler."""
_MISFITS = (LookupError, TypeError, ValueError, AttributeError)
"""The exception types that a load callback raises if a received state does not fit its object.

torch's modules raise RuntimeError instead. `StateRegistry.load` recognizes that error by its message.
"""

_IN_BACKWARD = (
    "optimizer-in-backward is not supported: it updates parameters during the backward pass, before the "
    "replicas have averaged the gradients and agreed that the step succeeded. Call optimizer.step() "
    "after backward()"
)


class StateRegistry:
    """The training state that a joining replica copies from a running one.

    The state consists of named parts, such as the script's objects or ftkit's counters. Each part has a save
    function and a load function.
    """

    def __init__(self, is_only_group: Callable[[], bool] = bool) -> None:
        """`is_only_group` returns whether the job is planned as one group and has no other."""
        self.is_only_group = is_only_group
        self._parts: dict[str, tuple[Load, Save]] = {}
        self.objects = StateObjects()
        """The objects that the script has passed as `state=` or to `register_state`."""
        self.positions: set[str] = set()
        """The names of the parts that hold the position of a loader."""
        self.objects_part = ""
        """The name of the part that holds `objects`."""
        self.edits: list[str] | None = None
        """While a checkpoint is loaded, the list in which a part notes how the script differs from it.

        The value is None at other times, because a peer's state must fit exactly.
        """
        self._in_models: set[torch.Tensor] = set()
        """The parameters of all models that were passed to `declare_model`."""
        self._in_optimizers: set[torch.Tensor] = set()
        """The parameters of all optimizers that were passed to `declare_optimizer`."""
        self._models: dict[str, torch.nn.Module] = {}
        self._declared: dict[str, Declared] = {}
        self._layouts: dict[str, list[str]] = {}
        self._ways: list[str] = []
        """For each model, a description of how its gradients are sent."""
        self._optimizers: list[torch.optim.Optimizer] = []
        self._wrappers: weakref.WeakSet[torch.optim.Optimizer] = weakref.WeakSet()
        self._create_state: CreateState | None = None
        """A function that creates an optimizer's initial state before its first step."""
        self._any_sharding = False
        """Whether all models allow each replica group to use its own sharding layout."""
        self._sharding: str | None = None
        self._numbers: dict[torch.Tensor, int] = {}
        """Gives each sharded parameter an index.

        All replica groups use the same indices, so they can refer to a parameter even if they shard it
        differently.
        """
        self.boxes: list[Box] = []
        """The offset and shape of this rank's shard of each parameter, in the order of `_numbers`."""
        self.rewind = Rewind(self.script_parts, self._of_trained_models)
        self.divergence = Divergence()
        self.hyperparameters = Hyperparameters()
        self._saved_schedulers: Callable[[], Iterable[object]] = tuple
        self.tuning = Tuning()
        self._postponing: list[Callable[[], bool]] = []
        self.before_save: list[Callable[[], None]] = []
        """The callbacks that run before the training state is saved, to make its parts consistent."""
        self._around_save: list[Context] = []
        self.around_save = self._around_save.append
        """Adds a context in which the parts are saved."""
        self.around_load: list[Context] = []
        """The contexts in which the parts are loaded."""
        self.after_load: list[Callable[[], None]] = []
        """The callbacks that run when all parts of a received state are loaded."""
        self.in_callback = False
        """Whether one of the script's callbacks is saving or loading a part of the training state."""
        self.received = False
        """Whether this replica has just loaded the state of another replica.

        The flag is cleared when the script's `on_heal` hooks run.
        """
        self.has_copies = False
        """Whether the ranks of this group hold copies of the model."""
        self.is_equal_on_ranks = False
        """Whether all ranks of this group hold the same trained state, so that it is stored once."""
        self.wrapped_models: list[torch.nn.Module] = []
        """The models that a wrapper had declared when this rank joined the job."""
        self._wrapped_optimizers: list[torch.optim.Optimizer] = []
        self.beside_training = False
        """Whether the state is saved and loaded on a background thread, as with LocalSGD and DiLoCo.

        Training keeps using the models during that time.
        """

    def register(self, name: str, load: Load, save: Save) -> None:
        """Add a part to the training state, with its load and save functions. `name` must be unused."""
        if name in self._parts:
            raise FtkitError(f"the state part {name!r} is registered already; choose another name")
        owner: Any = getattr(load, "__self__", None)
        is_method = load == getattr(owner, "load_state_dict", None)  # `around_load` may replace it.
        self._parts[name] = (MethodType(_load_into, owner) if is_method else load, save)

    @property
    def names(self) -> list[str]:
        """The names of all registered parts of the training state."""
        return sorted(self._parts)

    def add_objects(self, objects: Mapping[str, Stateful]) -> None:
        """Add objects to the state that a joining replica receives."""
        if objects and not self.objects.by_name:
            if self.beside_training:
                raise ConfigError("register the state before you create LocalSGD or DiLoCo")
            self.objects_part = "objects" if "user" in self.names else "user"
            self.register(self.objects_part, self.objects.load, self.objects.save)
        self.objects.add(objects)

    def declare_objects(self) -> None:
        """Register the script's modules and optimizers, so that they are compared between replicas.

        They are taken from `self.objects`. Those that an ftkit wrapper has already registered are skipped.
        """
        if self.beside_training:  # In local training, they differ between the replicas.
            return
        self.wrapped_models, self._wrapped_optimizers = self.models(), self.optimizers()
        for name, module in self.objects.modules().items():
            reshard(module)
            if not self._in_models.issuperset(module.parameters()):
                self.declare_model(module, f"state.{name}")
        if any(map(steps_in_backward, self._in_models)):
            raise ConfigError(_IN_BACKWARD)
        for optimizer in self.objects.optimizers():
            if self._in_optimizers.isdisjoint(parameters_of(optimizer)):
                self.declare_optimizer(optimizer, prepare_optimizer_state)
            optimizer.register_step_pre_hook(refuse_step_in_backward)

    @property
    def is_received_once(self) -> bool:
        """Whether the group's first rank receives a peer's state for all ranks."""
        return self.is_equal_on_ranks and not self.objects.own

    def unshared_parameters(self) -> set[torch.Tensor]:
        """Return the parameters that each rank may change by itself, such as an EMA's.

        In a job of one group, these are all that are neither in a wrapped model nor in a wrapped optimizer.
        """
        if not (self.has_copies and self.wrapped_models and self.is_only_group()):
            return set()
        wrapped = [one.parameters() for one in self.wrapped_models]
        declared = {*self.declared_parameters(), *self.optimized()}
        return declared.difference(*wrapped, *map(parameters_of, self._wrapped_optimizers))

    def uncompared(self) -> set[torch.Tensor]:
        """Return the parameters that may differ between the copies of the model."""
        return self.divergence.exempt | self.unshared_parameters()

    def compared(self) -> list[torch.Tensor]:
        """Return the parameters and the optimizer state that the digests keep equal."""
        free = self.uncompared()
        lists = (*([one] for one in self.declared_parameters()), *self.with_optimizer_state())
        return [tensor for tensors in lists if tensors[0] not in free for tensor in tensors]

    def models(self) -> list[torch.nn.Module]:
        """Return the declared models."""
        return list(self._models.values())

    def optimizers(self) -> list[torch.optim.Optimizer]:
        """Return the declared optimizers."""
        return list(self._optimizers)

    def generators(self) -> dict[str, RandomGenerator]:
        """Return the global random number generators and those that the parts of the state use."""
        savers = {f"state.{name}": item.state_dict for name, item in self.objects.by_name.items()}
        return find_generators({name: save for name, (_, save) in self._parts.items()} | savers, self.gpu)

    def take(self, name: str) -> tuple[Load, Save] | None:
        """Unregister a part of the state. Return its load and save functions, or None if it is unknown."""
        return self._parts.pop(name, None)

    @rare_collections()
    def save(self) -> dict[str, object]:
        """Return the training state as a dict of its parts, sorted by name. Tensors are not copied."""
        for settle in self.before_save:
            settle()
        if not self.beside_training:
            for model in self._models.values():
                reshard(model)
        for optimizer in self._optimizers:
            if self._create_state and not optimizer.state:
                # torch's `get_state_dict` would create the state by running a step. Adam counts that step,
                # and its first real update would be a quarter smaller.
                with suppress(ConfigError):
                    self._create_state(optimizer)
        has_structure = (self._models or self._optimizers) and not self.beside_training
        with self._calling(contexts=self._around_save):
            state = {name: self._parts[name][1]() for name in sorted(self._parts)}
            structure = {STRUCTURE: self.structure()} if has_structure else {}
        return pack_objects(state, self._optimizers) | structure

    def save_for_check(self) -> dict[str, object]:
        """Return `save()` without the moments that a joiner is still receiving, so that no step waits."""
        if self.objects.moments is None:
            return self.save()
        with self.objects.without(self.objects.moments):
            return self.save()

    def for_joiner(self, saved: object) -> object:
        """Return what a heal sends, given the result of `save`."""
        state = self.rewind.applied(saved)
        if STRUCTURE not in state:
            return state
        strides = strides_of(self.named_parameters(), self._optimizers)
        return state | {STRUCTURE: state[STRUCTURE] | {"strides": strides}}

    def named_parameters(self) -> dict[str, torch.Tensor]:
        """Return the parameters of all models."""
        return {key: p for name, model in self._models.items() for key, p in model.named_parameters(name)}

    def script_parts(self) -> dict[str, object]:
        """Return the state without the position in the loops and data, which the script does not change."""
        return {name: part for name, part in self.save().items() if name not in ("ftkit", *self.positions)}

    def _of_trained_models(self) -> list[torch.Tensor]:
        """Return the optimizers' tensors, and the frozen parameters of the models that they train."""
        found = {tensor for tensors in self.with_optimizer_state() for tensor in tensors}
        models = [model for model in self.models() if not found.isdisjoint(model.parameters())]
        return [*found, *(p for model in models for p in model.parameters() if not p.requires_grad)]

    def structure(self) -> dict[str, Any]:
        """Return the description of the models and optimizers that `save` adds to the state."""
        return Description(self._declared, self._optimizers).as_state()

    def is_rebuild(self, state: object, own: object = None) -> bool:
        """Return whether loading `state` would change the structure of the models or optimizers.

        That is the case if `state` has other modules, parameters or parameter groups than this replica.

        To speed up the check, pass this replica's own state, from `save`, as `own`. If both states describe
        the same structure, the models need not be inspected.
        """
        if own is not None and _structure_of(state) == _structure_of(own):
            return False
        restoration = self._restoration(state)
        return restoration is not None and restoration.is_rebuild()

    def _restoration(self, state: object) -> Restoration | None:
        if not isinstance(state, Mapping) or STRUCTURE not in state:
            return None
        return Restoration(state[STRUCTURE], self._declared, self._optimizers)

    def load(
        self,
        state: object,
        *,
        is_rebuild: bool | None = None,
        edits: list[str] | None = None,
        own: object = None,
        retunes: bool = False,
    ) -> None:
        """Restore the structure of the models and optimizers, then pass each part its received state.

        `is_rebuild` says whether the received state has different modules, parameters or parameter groups. If
        so, the load callbacks run twice. The callbacks may use collectives, so all ranks of a replica group
        must pass the same value (invariant H5). By default, this rank computes the value on its own.

        Pass a list as `edits` if the state comes from a checkpoint. See the attribute of that name.
        `own` saves time as in `is_rebuild`. The script must not have run since it was saved.
        With `retunes`, the script's hyperparameters and schedules replace those in `state`.

        Raises:
            JobMismatch: the state does not fit this replica's objects. A retry would fail too.
        """
        if not isinstance(state, Mapping) or set(state) - {STRUCTURE} != set(self._parts):
            have = sorted(set(state) - {STRUCTURE}) if isinstance(state, Mapping) else type(state).__name__
            raise JobMismatch(
                f"the received state has the parts {have}, but this trainer has {sorted(self._parts)}; "
                "all replicas must register the same parts"
            )
        is_same = own is not None and _structure_of(state) == _structure_of(own)
        if self.is_rebuild(state, own) if is_rebuild is None else is_rebuild:
            is_same = False
            state = self._detached(state)
            self._let_script_rebuild(state, edits)
        self.rewind.clear()
        self.load_parts(state, edits, is_same=is_same)
        description: Any = state.get(STRUCTURE, {})
        if "strides" in description:
            adopt_strides(self.named_parameters(), self._optimizers, description["strides"])
        elif description:
            align_fused_state(self._optimizers)
        self.tuning.is_due |= retunes and self.tuning.can_apply
        self.tuning.settle()
        for callback in self.after_load:
            callback()
        self.received = True

    def postpone_saves_while(self, condition: Callable[[], bool]) -> None:
        """Make `save_checkpoint` wait for the next step while `condition()` holds."""
        self._postponing = [condition]

    def postpones_save(self) -> bool:
        """Return whether a framework could not resume from the state as it is now."""
        return any(condition() for condition in self._postponing)

    def acknowledge(self) -> None:
        """Clear `received`, because the features are about to learn of the load."""
        self.received = False

    def load_parts(
        self, state: Mapping[str, object], edits: list[str] | None = None, *, is_same: bool = False
    ) -> None:
        """Restore the structure unless it `is_same`, and load those parts that `state` has."""
        restoration = self._restoration(state)
        if restoration is not None:
            restoration.restore(is_same=is_same)
        state = unpack_objects(state, self._optimizers, self.gpu)
        owners = [getattr(load, "__self__", None) for load, _ in self._parts.values()]
        layers = loading_all_entries(() if self.beside_training else [*self.models(), *owners])
        with self._calling(edits, self.around_load), layers:
            for name in sorted(self._parts.keys() & state.keys()):
                try:
                    self._parts[name][0](state[name])
                except (*_MISFITS, RuntimeError) as error:
                    if isinstance(error, _MISFITS) or "in loading state_dict" in str(error):
                        raise _misfit(name, error) from error
                    raise
        if restoration is not None:
            restoration.finish()

    def _detached(self, state: Mapping[str, object]) -> dict[str, object]:
        """Return a copy of `state` that shares no memory with the models.

        Only tensors that share memory are cloned. This is needed because restoring a model's structure may
        move its tensors to other names.
        """
        tensors = (t for model in self._models.values() for t in (*model.parameters(), *model.buffers()))
        live = {tensor.untyped_storage().data_ptr() for tensor in tensors if is_plain(tensor)}

        def detach(tensor: torch.Tensor) -> torch.Tensor:
            is_live = is_plain(tensor) and tensor.untyped_storage().data_ptr() in live
            return tensor.detach().clone() if is_live else tensor

        return {name: map_tensors(part, detach) for name, part in state.items()}

    def _let_script_rebuild(self, state: Mapping[str, object], edits: list[str] | None) -> None:
        """Give the script a chance to change the model's structure itself, by calling its `load_state_dict`.

        Some scripts make structural changes while loading, including changes that ftkit cannot reproduce.
        This call must come before ftkit restores the structure, or such a change would be applied twice.

        If the script makes no such changes, loading fails at this point, so errors are ignored. The callbacks
        get copies of the state's dicts and lists, because they may remove entries.
        """
        with self._calling(edits, self.around_load):
            for name in sorted(self._parts):
                try:
                    self._parts[name][0](map_tensors(state[name], lambda tensor: tensor))
                except Exception as error:
                    logger.debug(
                        "could not load the state part %r yet; retrying after the model structure is "
                        "restored: %r",
                        name,
                        error,
                    )

    @contextmanager
    def _calling(self, edits: list[str] | None = None, contexts: Iterable[Context] = ()) -> Iterator[None]:
        self.in_callback = True
        self.edits = edits
        try:
            with ExitStack() as stack:
                for context in contexts:
                    stack.enter_context(context())
                yield
        finally:
            self.in_callback = False
            self.edits = None

    def declare_model(
        self, module: torch.nn.Module, name: str = "", *, any_sharding: bool = False, sent: str = ""
    ) -> None:
        """Register a model whose structure must be the same on all replicas.

        The job refuses a joining replica whose model differs. Loading a peer's state also reproduces the
        peer's later changes to the structure, such as pruning.

        `any_sharding` says whether each replica group may use its own sharding layout. `sent` is a text that
        describes how the gradients are sent. That text must also be the same on all replicas.
        """
        unmark(module)
        self._in_models.update(module.parameters())
        if sent:
            self._ways.append(f"sent {sent}")
        self._any_sharding = any_sharding and (self._any_sharding or not self._models)
        name = name or f"model{len(self._models) or ''}"
        reshard(module)
        self._models[name], self._declared[name] = module, Declared(module)
        self._layouts[name] = layout_of(name, module)

    def declare_again(self, module: torch.nn.Module) -> None:
        """Take a declared model's present structure as the one with which each replica starts."""
        for name in [name for name, one in self._models.items() if one is module]:
            self.declare_model(module, name, any_sharding=self._any_sharding)

    def declare_wrapper(self, wrapper: torch.optim.Optimizer) -> None:
        """Declare a wrapper of an optimizer, on which the script may build a scheduler."""
        self._wrappers.add(wrapper)

    def declare_optimizer(
        self, optimizer: torch.optim.Optimizer, create_state: CreateState | None = None
    ) -> None:
        """Declare an optimizer, whose parameters and state must be equal on all replicas."""
        mine = set(parameters_of(optimizer))
        self._in_optimizers |= mine
        self._create_state = create_state or self._create_state
        replaced = [i for i, other in enumerate(self._optimizers) if mine.intersection(parameters_of(other))]
        self._optimizers = [other for index, other in enumerate(self._optimizers) if index not in replaced]
        # A replacement keeps the position, because a joiner matches its optimizers by position.
        self._optimizers.insert(replaced[0] if replaced else len(self._optimizers), optimizer)

    @rare_collections()
    def digest(self, omitted: Iterable[torch.Tensor] = ()) -> int:
        """Return a hash of all declared state that must be equal on all replicas, without `omitted`."""
        exempt = self.uncompared().union(omitted)
        return digest(self.stored_parameters(), self._optimizers, exempt)

    def declare_schedulers(
        self, schedulers: Callable[[], Iterable[object]], will_load_again: Callable[[], bool] = bool
    ) -> None:
        """Declare the schedulers that a framework saves within its own part; see `Tuning.follow`."""
        self.tuning.follow(schedulers, will_load_again)
        self._saved_schedulers = schedulers

    def is_saved_by_framework(self, scheduler: object) -> bool:
        """Return whether a framework has declared this scheduler. Its saved copy may lag after a heal."""
        return any(one is scheduler for one in self._saved_schedulers())

    def settle_tuning(self) -> None:
        """Apply the changed hyperparameters that have waited for a framework to load its state again."""
        self.tuning.settle()

    def record_tuning(self) -> None:
        """Remember how the script has set up its optimizers and schedulers; see `Tuning`."""
        loads = [load for load, _ in self._parts.values()]
        owners = [one for load in loads for one in getattr(load, "args", [getattr(load, "__self__", None)])]
        self.tuning.record(self._optimizers, [*self.objects.by_name.values(), *owners, *self._wrappers])

    def hash_hyperparameters(self, *, may_wait: bool) -> int:
        """Return a hash of the optimizers' hyperparameters; see `Hyperparameters.hash`."""
        return self.hyperparameters.hash(self._optimizers, self.divergence.exempt, may_wait=may_wait)

    def examine(self, highest: Highest, *, is_up_to_date: bool) -> None:
        """Find out which tensors differ between the replicas. All replicas must call this together."""
        self.divergence.examine(self._models, self._optimizers, highest, is_up_to_date=is_up_to_date)

    def stored_parameters(self) -> list[torch.Tensor]:
        """Return the parameters of all models, after freeing any weights that FSDP2 has gathered."""
        for model in self._models.values():
            reshard(model)
        return self.declared_parameters()

    def declared_parameters(self) -> list[torch.Tensor]:
        """Return the parameters that the models have at the moment."""
        return [p for model in self._models.values() for p in model.parameters()]

    def optimized(self) -> list[torch.Tensor]:
        """Return the parameters of the declared optimizers."""
        return [p for optimizer in self._optimizers for p in parameters_of(optimizer)]

    def with_optimizer_state(self) -> Iterator[list[torch.Tensor]]:
        """Yield each optimized parameter in a list with the tensors of its optimizer state."""
        for optimizer in self._optimizers:
            for parameter in parameters_of(optimizer):
                yield [parameter, *tensors_in(optimizer.state.get(parameter))]

    def unsharded_weights(self) -> list[torch.Tensor]:
        """Return the trainable parameters that must be equal on all replicas, or none if any is a DTensor."""
        found = () if self.is_sharded() else dict.fromkeys([*self.stored_parameters(), *self.optimized()])
        return [p for p in found if p.requires_grad and p not in self.divergence.exempt]

    def is_sharded(self) -> bool:
        """Return whether any declared parameter is a DTensor."""
        return any(
            isinstance(parameter, DTensor) for parameter in (*self.stored_parameters(), *self.optimized())
        )

    def declare_copies(self) -> None:
        """Record that the ranks of this group hold copies of the model, which all groups must then do."""
        self.has_copies = True
        self._ways.insert(0, "a copy of the model on each rank (replicated_ranks)")
        kinds = {type(optimizer).__name__ for optimizer in self._optimizers}
        self.is_equal_on_ranks = "ZeroRedundancyOptimizer" not in kinds and not self.divergence.exempt

    def trained(self) -> list[torch.Tensor]:
        """Return the parameters and optimizer state, which normally change only in an optimizer step."""
        states = (state for optimizer in self._optimizers for state in optimizer.state.values())
        values = (value for state in states if isinstance(state, Mapping) for value in state.values())
        return [*self.stored_parameters(), *(value for value in values if isinstance(value, torch.Tensor))]

    def learned(self) -> list[torch.Tensor]:
        """Return the trainable parameters and the optimizer state."""
        return [
            t
            for t in self.trained()
            if type(t) is torch.Tensor or t.requires_grad or not isinstance(t, torch.nn.Parameter)
        ]

    def is_finite(self) -> bool:
        """Return whether this rank's trainable parameters and optimizer state lack NaN and infinity."""
        own = ((t.to_local() if isinstance(t, DTensor) else t).detach() for t in self.learned())
        dense = (t for t in own if type(t) is torch.Tensor and t.layout is torch.strided and t.itemsize > 1)
        return all(t.isfinite().all() for t in dense)

    def sharding(self, ranks: int) -> str:
        """Return a hash of this rank's sharding layout, and store this rank's shards in `boxes`.

        The result is empty if all replica groups must use the same layout. `ranks` is the number of ranks in
        this group. The result is cached, so that later calls need not read the models while training uses
        them.
        """
        if self._sharding is None:
            known = self._optimizers and all(map(is_elementwise, self._optimizers))
            parameters = self.stored_parameters() if self._any_sharding and known else []
            self._numbers = {parameter: number for number, parameter in enumerate(parameters)}
            self._sharding = sharding_of(parameters, alone=ranks == 1) if parameters else ""
            self.boxes = boxes_of(parameters) if self._sharding else []
        return self._sharding

    def numbered(self, parts: Mapping[torch.Tensor, torch.Tensor]) -> list[Part]:
        """Turn a mapping from parameters to local shards into a list of (parameter index, shard) pairs.

        An index means the same parameter in all replica groups.
        """
        return [(self._numbers[parameter], part) for parameter, part in parts.items()]

    def total(self, shard_table: ShardTable) -> int:
        """Hash this rank's share of the parameters and optimizer state.

        This is used if the replica groups shard the model differently. The sum over a group's ranks does not
        depend on the sharding, so the groups can compare their sums.
        """

        def counts(parameter: torch.Tensor, tensor: torch.Tensor) -> bool:
            number = self._numbers.get(parameter)
            if number is not None and tensor.shape == parameter.shape:
                return shard_table.represents(number)
            return shard_table.plane.represents

        return total(self.stored_parameters(), self._optimizers, counts, self.divergence.exempt)

    def gpu(self) -> torch.device | None:
        """Return the GPU that holds all trainable parameters, or None if some are not on a GPU.

        With CPU offload, FSDP2 keeps parameters and gradients on the host.
        """
        found = {p.device for p in self.declared_parameters() if p.requires_grad}
        if {device.type for device in found} != {"cuda"}:
            return None
        return min(found, key=lambda device: device.index or 0)

    def layout(self) -> tuple[str, ...]:
        """Return a description of the models as lines of text. All replicas must have the same lines.

        The lines say how gradients are sent. They also list the parameters that each model had when it was
        registered.
        """
        return (*self._ways, *self.parameter_layout())

    def parameter_layout(self) -> tuple[str, ...]:
        """Return one line for each parameter that the models had when they were registered."""
        return tuple(line for lines in self._layouts.values() for line in lines)


def refuse_step_in_backward(*_: object) -> None:
    """Raise an error if an optimizer steps within a backward pass; usable as a step pre-hook."""
    if backward_id() != OUTSIDE:
        raise ConfigError(_IN_BACKWARD)


def _load_into(owner: Stateful, state: object) -> None:
    owner.load_state_dict(state)


def _structure_of(state: object) -> object:
    """Return the text that describes the structure of a state's models and optimizers, or None."""
    description = state.get(STRUCTURE) if isinstance(state, Mapping) else None
    return description.get("structure") if isinstance(description, Mapping) else None


def _misfit(name: str, error: Exception) -> JobMismatch:
    return JobMismatch(
        f"the received state does not fit this replica ({type(error).__name__} in the part {name!r}: "
        f"{error}). All replicas must run the same script with the same arguments. ftkit restores the "
        "structure of the models and optimizers that it has wrapped or was given as `state`. If the script "
        "changes the structure of another object, `load_state_dict` must repeat that change before it loads "
        "the values"
    )


def can_be_sent(part: object) -> bool:
    """Return whether a value can be sent to a joining replica."""
    try:
        flatten(part)
    except UnsupportedState:
        return False
    return True


def reshard(model: torch.nn.Module) -> None:
    """Free the unsharded weights that FSDP2 has gathered.

    Otherwise the next forward pass would use these stale weights instead of the ones received from a peer.
    """
    fsdp = sys.modules.get("torch.distributed.fsdp")
    if fsdp is None:  # nothing is sharded, and the import would be slow
        return
    for part in model.modules():
        if isinstance(part, fsdp.FSDPModule):
            part.reshard()


def fingerprint(layout: tuple[str, ...]) -> str:
    """Return a short hash of the model description from `StateRegistry.layout`, or "" if it is empty."""
    return hashlib.sha256("\n".join(layout).encode()).hexdigest()[:32] if layout else ""
