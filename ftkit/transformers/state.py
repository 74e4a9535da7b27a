"""Collect the Trainer state that a joining replica needs, and load that state on the joining replica.

The state consists of the model with its changed attributes, the optimizer, the scheduler, and certain
attributes of the Trainer and its callbacks: other models (reference, teacher, reward, EMA), objects with a
`state_dict`, tensors, and numbers that have changed since training began.
"""

from __future__ import annotations

import dataclasses
import json
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from typing import Any

import torch
from accelerate.utils import send_to_device
from torch import nn
from transformers.trainer_callback import ExportableState, TrainerCallback

from ftkit import migrations
from ftkit.algorithms.optimizer import Optimizer
from ftkit.errors import JobMismatch
from ftkit.loop.savepoint import Savepoint
from ftkit.manager import Manager
from ftkit.preparation.attribute_data import ChangedData, is_own_class
from ftkit.preparation.attributes import ModelAttributes, layers_of
from ftkit.preparation.evaluation.effects import effects_on
from ftkit.runtime.state.hidden import attributes_of, report, walk
from ftkit.runtime.state.objects import load_object
from ftkit.runtime.state.registry import can_be_sent
from ftkit.transformers import trainer_inside as inside
from ftkit.transformers.generations import LOCAL_TO_TRL
from ftkit.transformers.limits import StepLimits

_LOCAL_FIELDS = (
    "is_local_process_zero",
    "is_world_process_zero",
    "stateful_callbacks",
    "trial_name",
    "trial_params",
)
"""The fields of `TrainerState` that differ between replicas.

A replica that joins keeps its own values for these fields.
"""

_LOCAL_ATTRIBUTES = inside.LOCAL_ATTRIBUTES | LOCAL_TO_TRL

_ADALORA_SCORES = ("ipt", "exp_avg_ipt", "exp_avg_unc")
"""The importance scores that AdaLoRA keeps outside the model's state dict."""


class TrainerParts:
    """The training state that must be equal on all replicas, such as the model and the optimizer.

    This class saves and loads that state for a replica that joins. It also resets the Trainer's counters
    after a failed step.
    """

    def __init__(
        self,
        trainer: Any,
        optimizer: Optimizer,
        limits: StepLimits,
        declared: Collection[object],
        *,
        shares_loss: Callable[[], bool],
        refuse: Callable[[str, object], None],
    ) -> None:
        """The objects in `declared` carry their own state, so nothing else of them is sent.

        `shares_loss` returns whether each replica adds up the loss of the whole job. `refuse` gets
        each state that cannot be sent.
        """
        self._shares_loss = shares_loss
        self._refuse = refuse
        self._declared = declared
        self._trainer = trainer
        self._optimizer = optimizer
        self._limits = limits
        self._initial = self._numbers()
        self._of_model = ModelAttributes(lambda: [trainer.model])
        self._of_model.observe()
        self._data = ChangedData(
            self._holders, ("training", *_LOCAL_ATTRIBUTES), lambda: declared, self._is_sent
        )
        self._data.observe()
        self.unfinished: dict[str, Any] = {}
        """Entries that replace the live ones in `state_dict`, if the state is saved during an evaluation.

        The entry "evaluation" then says what the Trainer still had to do. `load_state_dict` stores it here.
        """

    # -- healing -----------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return the training state to send to a joining replica. The tensors are not copied."""
        trainer = self._trainer
        scaler = self._trainer.accelerator.scaler
        state = {
            "model": trainer.model.state_dict(),
            "optimizer": self._optimizer.state_dict(),
            "scheduler": trainer.lr_scheduler.state_dict(),
            "scaler": {} if scaler is None else scaler.state_dict(),
            "limits": self._limits.state_dict(),
            "objects": self._object_states(),
            "tensors": {
                name: {"value": value, "on_host": all(t.is_cpu for t in _leaves(value))}
                for name, value in self._attributes(self._declared)
                if _holds_only_tensors(value)
            },
            "adalora": self._scores(),
            **({"loss": json.dumps(inside.save_loss(trainer))} if self._shares_loss() else {}),
            **self.counters(),
            **self.unfinished,
        }
        report("replicates the attributes", [*state["objects"], *state["tensors"], *state["numbers"]])
        return migrations.TRANSFORMERS.stamp(state)

    def counters(self) -> dict[str, Any]:
        """Return the small entries of `state_dict`, which an evaluation may change."""
        fields = dataclasses.asdict(self._trainer.state)
        return {
            "trainer": {name: value for name, value in fields.items() if name not in _LOCAL_FIELDS},
            "callbacks": {name: callback.state()["attributes"] for name, callback in self._exportable()},
            "attributes": self._of_model.save(),
            "data": self._data.save(),
            "numbers": {
                name: n for name, n in self._numbers(self._declared).items() if n != self._initial.get(name)
            },
        }

    def load_state_dict(self, state: Any) -> None:
        """Load the training state that a peer has sent.

        Raises:
            JobMismatch: the peer holds a model or another object that this replica has not created.
        """
        state = migrations.TRANSFORMERS.read(state)
        trainer = self._trainer
        device = trainer.args.device
        trainer.model.load_state_dict(state["model"])
        self._optimizer.load_state_dict(state["optimizer"])
        trainer.lr_scheduler.load_state_dict(state["scheduler"])
        if state["scaler"]:
            trainer.accelerator.scaler.load_state_dict(state["scaler"])
        vars(trainer.state).update(state["trainer"])
        self._limits.load_state_dict(state["limits"])
        for name, callback in self._exportable():
            vars(callback).update(state["callbacks"].get(name, {}))
        for name, saved in state["tensors"].items():
            self._assign(name, send_to_device(saved["value"], "cpu" if saved["on_host"] else device))
        self._load_numbers(state["numbers"])
        self._of_model.receive(state["attributes"])
        self._data.load(state.get("data", ()), device)
        objects = self._objects()
        owners = self._owners()
        for name, saved in state["objects"].items():
            if name in objects:
                load_object(objects[name], saved)
            elif name.partition(".")[0] in owners:
                raise JobMismatch(
                    f"the other replicas have the attribute {name}, which does not exist on this replica; "
                    "create it in the constructor or in on_train_begin, so that its state can be loaded"
                )
        self._load_scores(send_to_device(state["adalora"], device))
        self.unfinished = {"evaluation": state["evaluation"]} if "evaluation" in state else {}
        if self._shares_loss() and "loss" in state:
            inside.load_loss(trainer, json.loads(state["loss"]))
        else:
            inside.restart_loss(trainer)  # this process has not computed the earlier steps

    # -- repeating a step --------------------------------------------------------------------------------

    def savepoint(self) -> Savepoint:
        """Return a savepoint of the Trainer's counters and running loss, for undoing a failed step."""
        state = self._trainer.state
        found = Savepoint().add(inside.running_loss(self._trainer)).add(self._numbers(), self._load_numbers)
        found.add(state.num_input_tokens_seen, partial(setattr, state, "num_input_tokens_seen"))
        return found.add(self._scores(), self._load_scores, below=0)

    def _load_numbers(self, numbers: Mapping[str, float]) -> None:
        for name, number in numbers.items():
            self._assign(name, number)

    # -- finding the state -------------------------------------------------------------------------------

    def _callbacks(self) -> Iterator[tuple[str, Any]]:
        """Yield each callback with a name such as `MyCallback[0]`, numbered separately for each class."""
        seen: Counter[str] = Counter()
        for callback in self._trainer.callback_handler.callbacks:
            kind = type(callback).__name__
            yield f"{kind}[{seen[kind]}]", callback
            seen[kind] += 1

    def _exportable(self) -> list[tuple[str, Any]]:
        return [(name, found) for name, found in self._callbacks() if isinstance(found, ExportableState)]

    def _owners(self) -> dict[str, Any]:
        """Return the objects whose attributes are copied to a replica that joins.

        These are the Trainer and its callbacks. Callbacks from transformers or ftkit, such as progress bars,
        are left out.
        """
        return {"trainer": self._trainer} | {
            name: callback
            for name, callback in self._callbacks()
            if not type(callback).__module__.startswith(("transformers.", "ftkit."))
        }

    def _is_sent(self, holder: object, value: object) -> bool:
        """Return whether `state_dict` has an entry of its own for an attribute's value."""
        is_owner = holder is self._trainer or isinstance(holder, TrainerCallback)
        return is_owner and (_holds_only_tensors(value) or _has_state(value))

    def _holders(self, *declared: object) -> Iterable[tuple[str, Any]]:
        """Return the model's layers, and the callbacks and the Trainer that the script has defined."""
        owners = walk(self._owners(), declared=declared)
        own = {name: one for name, one in owners.items() if is_own_class(type(one))}
        return (own | layers_of(self._trainer.model, "model")).items()

    def _attributes(self, declared: Collection[object]) -> Iterator[tuple[str, Any]]:
        for prefix, owner in walk(self._owners(), declared=declared).items():
            for name, value in attributes_of(owner).items():
                is_local = owner is self._trainer and name in _LOCAL_ATTRIBUTES
                if not is_local and not name.endswith("_dataset"):
                    yield f"{prefix}.{name}", value

    def _assign(self, path: str, value: Any) -> None:
        prefix, _, name = path.partition(".")
        owner = self._owners().get(prefix)
        if owner is None:  # a callback that only some replicas have
            return
        own = getattr(owner, name, None)
        if isinstance(own, torch.Tensor) and isinstance(value, torch.Tensor) and own.shape == value.shape:
            own.data.copy_(value)  # an optimizer or a loss may refer to this tensor
        elif own is not value:
            setattr(owner, name, value)

    def _numbers(self, declared: Collection[object] = ()) -> dict[str, float]:
        return {name: value for name, value in self._attributes(declared) if type(value) in (int, float)}

    def _objects(self, declared: Collection[object] = ()) -> dict[str, Any]:
        """Return the extra models and other stateful objects that the Trainer or a callback holds."""
        trainer = self._trainer
        main = (trainer.model_wrapped, trainer.optimizer, self._optimizer.optimizer, trainer.lr_scheduler)
        seen = {id(part) for part in (*main, *trainer.model.modules())}
        named = [*walk(self._owners(), declared=declared).items()]
        for name, value in self._attributes(declared):
            named.append((name, value))
            if isinstance(value, list | tuple | dict):
                items = value.items() if isinstance(value, dict) else enumerate(value)
                named += [(f"{name}[{key}]", item) for key, item in items if isinstance(item, nn.Module)]
        found = {}
        for name, value in named:
            if id(value) not in seen and _has_state(value):
                seen.add(id(value))
                found[name] = value
        return found

    def _object_states(self) -> dict[str, Any]:
        states = {name: found.state_dict() for name, found in self._objects(self._declared).items()}
        for name in [name for name, state in states.items() if not can_be_sent(state)]:
            self._refuse(f"the state_dict() of {name}", effects_on([states.pop(name)]))
        return states

    def _scores(self) -> dict[str, Any]:
        """Return AdaLoRA's importance scores and its rank pattern, or `{}` without AdaLoRA.

        Shallow copies are enough, because AdaLoRA never changes these values in place.
        """
        allocator = getattr(self._trainer.model, "rankallocator", None)
        if allocator is None:
            return {}
        scores = {name: dict(getattr(allocator, name)) for name in _ADALORA_SCORES}
        return {**scores, "rank_pattern": allocator.peft_config.rank_pattern}

    def _load_scores(self, scores: Mapping[str, Any]) -> None:
        if scores:
            allocator = self._trainer.model.rankallocator
            vars(allocator).update({name: dict(scores[name]) for name in _ADALORA_SCORES})
            allocator.peft_config.rank_pattern = scores["rank_pattern"]


def _has_state(value: object) -> bool:
    """Return whether a value has a `state_dict` that should be copied to a replica that joins.

    Datasets, data loaders and ftkit's manager are never copied this way.
    """
    if isinstance(value, Manager) or (isinstance(value, Iterable) and not isinstance(value, nn.Module)):
        return False
    return all(callable(getattr(type(value), name, None)) for name in ("state_dict", "load_state_dict"))


def _leaves(value: Any) -> list[Any]:
    return list(value.values() if isinstance(value, dict) else value if isinstance(value, list) else [value])


def _holds_only_tensors(value: Any) -> bool:
    """Return whether a value is a tensor, or a list or dict of plain tensors.

    A list or dict that contains an `nn.Parameter` does not count.
    """
    if isinstance(value, torch.Tensor):
        return True
    if isinstance(value, dict) and not all(isinstance(key, str) for key in value):
        return False  # keys such as parameters, or their ids, mean nothing in another process
    leaves = _leaves(value)
    return bool(leaves) and all(type(leaf) is torch.Tensor for leaf in leaves)
