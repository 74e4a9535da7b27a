"""Fit the state in a checkpoint to a script that the user has edited since, and report the differences.

The code comes from the script and the weights from the checkpoint. The result is the state that a peer with
the edited script would have sent, so it is loaded like any other state.
"""

from __future__ import annotations

import copy
import logging
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from typing import Any

import msgspec
from torch.distributed.tensor import DTensor

from ftkit.errors import JobMismatch
from ftkit.runtime.state.digest import plain_tensors
from ftkit.runtime.state.registry import SCHEDULER_KEYS, STRUCTURE, StateRegistry
from ftkit.runtime.state.structure.edits import StructureEdits, facts_of
from ftkit.runtime.state.structure.specs import join, uncompiled
from ftkit.runtime.state.tree import tensors_in, walk
from ftkit.runtime.state.tuning import BASE_RATES, SCHEDULE, START_RATES, has_stepped
from transport.state.manifest import TensorEntry
from transport.state.tree import children

logger = logging.getLogger(__name__)


class Edits:
    """Remembers how this rank's script has set up its training, and compares checkpoints with that."""

    def __init__(self, registry: StateRegistry, *, is_trained: bool) -> None:
        """Record the setup, before any state is received. `is_trained` means that the script loaded one."""
        self._registry = registry
        description = registry.structure()
        self._start = facts_of(description)
        self._is_trained = is_trained or any(map(has_stepped, registry.optimizers()))
        self._options = [] if self._is_trained else description["options"]
        self.record = {"start": msgspec.json.encode(self._start).decode(), "start_options": self._options}
        """What a checkpoint stores about the setup, as part of the description of the structure."""
        self.adds_tensors = False
        """Whether the loaded state has tensors that did not come from the checkpoint."""
        self._kept: list[str] = []
        self._overridden: list[str] = []
        self._is_scheduled = self._has_reported = self._is_ahead = self._retunes = False

    def load(self, saved: Any, live: Any, *, is_rebuild: bool, retunes: bool) -> None:
        """Load the state `saved` into the script, whose own state is `live`. Log the differences once.

        With `retunes`, the script's hyperparameters and schedules replace those of the checkpoint.

        Raises:
            JobMismatch: the checkpoint belongs to another model.
        """
        self._kept = []
        self._overridden = []
        self.adds_tensors = False
        if not self._has_reported:  # A later `live` is a loaded state.
            self._is_trained |= _epoch_of(live) > 0 or any(map(_has_advanced, walk(live)))
            self._is_ahead = _epoch_of(live) > _epoch_of(saved)
        state = self._match_names(saved, live)
        found = None
        theirs = state.pop(STRUCTURE, None)
        own = live.get(STRUCTURE)
        tuning = self._registry.tuning
        tuning.in_force = "", (theirs or {}).get("start_options", [])  # The state may say more.
        if self._is_trained:
            tuning.forget()
        self._retunes = retunes and tuning.can_apply
        if theirs is not None and own is not None:
            found = StructureEdits(theirs, own, self._start)
            self._kept += ["torch.compile"] * found.compiles_differently + _listed(found.kept)
            self._overridden += _listed(found.overridden)
            self.adds_tensors |= bool(found.buffers)
        state = self._fit(state, live, found)
        if found is not None:
            state[STRUCTURE] = found.description()
        self._registry.load(state, is_rebuild=is_rebuild, edits=self._kept, retunes=self._retunes)
        if found is not None and not self._retunes:
            self._compare_options(theirs, own["options"], self._registry.structure()["options"])
        self._report()

    def _match_names(self, saved: Any, live: Any) -> dict[str, Any]:
        """Return `saved` with the parts and the objects that `live` has. New ones keep their own state."""
        added: dict[str, object] = {}
        removed: dict[str, object] = {}

        def match(theirs: Any, own: Any) -> dict[str, Any]:
            added.update({name: own[name] for name in own if name not in theirs and name != STRUCTURE})
            removed.update({name: theirs[name] for name in theirs if name not in own and name != STRUCTURE})
            return {name: theirs.get(name, part) for name, part in own.items() if name != STRUCTURE}

        state = match(saved, live)
        objects = self._registry.objects_part
        if isinstance(state.get(objects), Mapping):
            state[objects] = match(state[objects], live[objects])
        if _addresses(removed) and _addresses(added) & _addresses(self._registry.optimized()):
            raise JobMismatch(
                f"it has {', '.join(removed)}, but the script has {', '.join(added)} instead, which would "
                "start untrained; to resume, keep the names in the manager's state"
            )
        self._kept += [f"{name!r} is new and keeps its initial state" for name in added]
        self._kept += [f"{name!r} is no longer part of the state" for name in removed]
        self.adds_tensors = bool(_addresses(added))
        return {**state, STRUCTURE: saved.get(STRUCTURE)}

    def _fit(self, saved: Any, live: Any, found: StructureEdits | None) -> Any:
        """Adapt the state dicts of all modules and optimizers in `saved`, and compare those of schedulers."""
        if saved is live:
            return saved
        if type(saved) is list and type(live) is list and len(saved) == len(live):
            return [self._fit(theirs, own, found) for theirs, own in zip(saved, live, strict=True)]
        if not (isinstance(saved, dict) and isinstance(live, Mapping)):
            return saved
        if hasattr(saved, "_metadata") and hasattr(live, "_metadata"):
            return _fit_module(saved, live, [] if found is None else found.buffers)
        if saved.keys() == live.keys() == {"state", "param_groups"}:
            return _fit_optimizer(saved, live, [] if found is None else found.groups)
        if SCHEDULER_KEYS & live.keys() or "_schedulers" in live:
            self._is_scheduled = True
            is_known = self._registry.tuning.knows_schedulers
            if self._retunes and not is_known:  # It takes up its new rates, but cannot be stepped again.
                saved.update(
                    {key: [*live[key], *saved[key][len(live[key]) :]] for key in START_RATES if key in live}
                )
            for key in () if self._retunes and is_known else SCHEDULE:
                if key in saved and key in live and str(saved[key]) != str(live[key]):
                    self._overridden.append(f"the scheduler's {key} is {saved[key]}, not {live[key]}")
        for key in saved.keys() & live.keys():
            saved[key] = self._fit(saved[key], live[key], found)
        return saved

    def _compare_options(self, saved: Any, before: Any, after: Any) -> None:
        """Note each hyperparameter that the user has changed and that loading has changed back."""
        wanted = _flat(before)
        loaded = _flat(after)
        start = _flat(self._options)
        earlier = _flat(saved.get("start_options", []))
        theirs = _flat(saved.get("options", []))
        for place, current in wanted.items():
            optimizer, group, key = place
            base = optimizer, group, "initial_lr"  # A scheduler adds it, and then changes `lr`.
            value = wanted.get(base, current) if key == "lr" else current
            if loaded.get(place, value) == value or (key == "lr" and base in wanted and base in theirs):
                continue
            if self._is_trained:  # The value is from another moment of the training, unless it is constant.
                is_edited = key in BASE_RATES or (earlier.get(place) == loaded[place] and not self._is_ahead)
            elif place not in earlier:
                is_edited = key in BASE_RATES or not self._is_scheduled
            elif is_edited := earlier[place] == loaded[place]:
                if place in start:  # The next resume must warn too.
                    self._options[optimizer][group][key] = loaded[place]
            else:
                is_edited = start.get(place, earlier[place]) != earlier[place]
            if is_edited:
                name = f"learning rate ({key})" if key.endswith("lr") else key
                self._overridden.append(f"the optimizer's {name} is {loaded[place]}, not {value}")
        if self._is_trained:  # The next resume must still know which values are constant.
            self.record["start_options"] = saved.get("start_options", [])

    def _report(self) -> None:
        found = {"These edits apply": self._kept, "The checkpoint overrides the script": self._overridden}
        text = " ".join(f"{what}: {'; '.join(dict.fromkeys(one))}." for what, one in found.items() if one)
        if text and not self._has_reported:
            logger.warning("the script differs from the checkpoint. %s See docs/planned-batch.md", text)
        self._has_reported = True


def _has_advanced(state: object) -> bool:
    """Return whether `state` is that of a scheduler that has stepped."""
    return isinstance(state, Mapping) and "_last_lr" in state and state.get("last_epoch", 0) > 0


def _epoch_of(state: Any) -> int:
    return int(state.get("ftkit", {}).get("loops", {}).get("epoch", 0))


def report_overrides(saved: Any, live: Any, *, has_same_rates: bool = False) -> None:
    """Warn of the learning rates and schedule arguments in the state `live` that loading `saved` replaces.

    Local training calls this instead of using `Edits`, because its state has no description of the structure.
    `has_same_rates` means that the job has started with this script's rates, so its loop has changed them.
    """

    def compare(saved: Any, live: Any) -> Iterator[str]:
        if type(saved) is list and type(live) is list:
            yield from chain.from_iterable(map(compare, saved, live))
        elif isinstance(saved, Mapping) and isinstance(live, Mapping):
            constants = SCHEDULE if SCHEDULER_KEYS & live.keys() else BASE_RATES
            for key in (key for key in live if key in saved):
                is_set_once = key == "lr" and not (has_same_rates or "initial_lr" in saved)
                is_constant = key in constants or is_set_once
                if is_constant and str(saved[key]) != str(live[key]):
                    yield f"{key} is {saved[key]}, not {live[key]}"
                yield from compare(saved[key], live[key])

    if found := "; ".join(dict.fromkeys(compare(saved, live))):
        logger.warning("the checkpoint overrides the script's learning rate or schedule: %s", found)


def adopt_inner_rates(saved: dict[str, Any], live: Mapping[str, Any]) -> None:
    """Give the stored state of a replica in local training the script's inner learning rates."""
    own = live.get("first_rates", [])
    earlier = saved.get("first_rates", [])
    if len(own) == len(earlier):
        adopt_rates(saved.get("state"), live.get("state"), dict(zip(own, earlier, strict=True)))
        saved["first_rates"] = own


def adopt_rates(saved: Any, live: Any, starts: Mapping[str, str]) -> None:
    """Scale the rates in `saved` to the initial ones in `live`. Local training has no `Tuning` to do that.

    For the groups without a scheduler, `starts` maps the script's initial rate to that of the training.
    """
    if type(saved) is list and type(live) is list:
        for theirs, own in zip(saved, live, strict=False):
            adopt_rates(theirs, own, starts)
    elif isinstance(saved, dict) and isinstance(live, Mapping):
        if "lr" in saved and isinstance(rate := live.get("lr"), float):
            new = live.get("initial_lr", rate)
            old = saved.get("initial_lr", float(starts.get(str(rate), new)))
            if new != old:
                saved["lr"] = new if old in (0, saved["lr"]) else saved["lr"] * new / old
        for key in saved.keys() & live.keys():
            if key in BASE_RATES + START_RATES:
                saved[key] = live[key]
            else:
                adopt_rates(saved[key], live[key], starts)


def comparable(layout: tuple[str, ...], other: tuple[str, ...]) -> tuple[str, ...]:
    """Return the lines of a model layout that must be the same in the layout `other`.

    `torch.compile` is ignored. So are unwrapped models that `other` lacks, unless no line would remain.
    """
    models = {tuple(line.split(".")[:2]) for line in other}
    kept = [line for line in layout if not line.startswith("state.") or tuple(line.split(".")[:2]) in models]
    return tuple(map(uncompiled, kept or layout))


def destination(live: Any, node: Any, tensors: Sequence[TensorEntry]) -> Any:
    """Arrange the tensors of `live` like the stored tree `node`, so that they can be filled in place.

    The description of the structure is left out, because its tensors must not overwrite the script's buffers.
    """
    stored = children(node)
    if isinstance(live, DTensor) and isinstance(node, list) and node[0] == "T":
        # An optimizer's entry may belong to another parameter now. Only a DTensor cannot be read without
        # the other live tensors.
        return live if tensors[node[1]].whole_shape == tuple(live.shape) else None
    if stored and type(live) is list:
        return [destination(one, item, tensors) for one, item in zip(live, stored.values(), strict=False)]
    if not (stored and isinstance(live, Mapping)):
        return live
    own = {uncompiled(key) if isinstance(key, str) else key: one for key, one in live.items()}
    names = {key: uncompiled(key) if isinstance(key, str) else key for key in stored if key != STRUCTURE}
    return {key: destination(own[name], stored[key], tensors) for key, name in names.items() if name in own}


def _fit_module(saved: Any, live: Any, buffers: Sequence[str]) -> Any:
    """Return a module's state dict with the keys of the script's module, and with its edited buffers."""
    names = {uncompiled(key): key for key in (*live._metadata, *live)}

    def rename(key: str) -> str:
        head, _, last = key.rpartition(".")
        return names[key] if key in names else key and join(rename(head), last)

    state = copy.copy(saved)
    state.clear()
    state.update({rename(uncompiled(key)): value for key, value in saved.items()})
    state._metadata = {rename(uncompiled(key)): value for key, value in saved._metadata.items()}
    paths = tuple(f".{name.removeprefix('state.').partition('.')[2]}" for name in buffers)
    for key in [key for key in state.keys() ^ live.keys() if f".{uncompiled(key)}".endswith(paths)]:
        if key in live:
            state[key] = live[key]
        else:
            del state[key]
    return state


def _fit_optimizer(saved: Any, live: Any, names: Sequence[Sequence[Sequence[Sequence[str]]]]) -> Any:
    """Return an optimizer's state dict for the parameters that the script's optimizer has.

    `names` is `StructureEdits.groups`. The state dict is matched with an optimizer by the sizes of its
    groups. If that is ambiguous, torch matches the parameters by position or refuses them.
    """
    theirs = saved["param_groups"]
    own = live["param_groups"]
    if len(theirs) != len(own):
        return saved
    groups = [{**mine, **one} for one, mine in zip(theirs, own, strict=True)]  # A scheduler may be new.
    ids = [[group["params"] for group in side] for side in (theirs, own)]
    sizes = [[*map(len, side)] for side in ids]
    found = [pair for pair in names if [[*map(len, side)] for side in pair] == sizes]
    if len(found) != 1 or found[0][0] == found[0][1]:
        return {**saved, "param_groups": groups}
    old, new = (
        {name: i for pair in zip(named, side, strict=True) for name, i in zip(*pair, strict=True)}
        for named, side in zip(found[0], ids, strict=True)
    )
    for group, mine in zip(groups, own, strict=True):
        group.update({key: mine[key] for key in ("params", "param_names") if key in mine})
    state = {i: saved["state"][old[name]] for name, i in new.items() if old.get(name) in saved["state"]}
    return {"state": state, "param_groups": groups}


def _flat(options: Any) -> dict[tuple[int, int, str], object]:
    """Return the hyperparameters by the index of their optimizer, the index of their group and their name."""
    groups = ((i, j, group) for i, one in enumerate(options) for j, group in enumerate(one))
    return {(i, j, key): value for i, j, group in groups for key, value in group.items()}


def _listed(names: Mapping[str, Sequence[str]]) -> list[str]:
    return [
        f"{aspect} of {', '.join(some[:3])}" + (f" and {len(some) - 3} more" if some[3:] else "")
        for aspect, some in names.items()
        if some
    ]


def _addresses(state: object) -> set[int]:
    """Return the memory addresses of the tensors in a state."""
    return {part.data_ptr() for part in plain_tensors(tensors_in(state))}
