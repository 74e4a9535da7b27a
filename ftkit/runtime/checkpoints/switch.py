"""Fit a checkpoint to a script that has switched to or from local training, or has changed its fragments.

The two kinds of training store the same things in different places::

    data-parallel           local training
    the model, in a part    LOCAL/outer/model, in float32
    user                    INNER/state
    a scheduler's part      INNER/schedulers
    data                    LOCAL/data

`destination` arranges the script's tensors like the checkpoint, so that each rank reads its own shards.
`convert` then arranges the result like the script's state.
"""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import reduce
from typing import Any, Final

import torch
from torch.distributed.tensor import DTensor

from ftkit import migrations
from ftkit.checkpoint.export import plain_keys
from ftkit.checkpoint.store import Checkpoint
from ftkit.errors import JobMismatch
from ftkit.runtime.state.registry import SCHEDULER_KEYS, STRUCTURE
from transport.state.dtypes import DTYPES
from transport.state.tensors import as_shard_of, sharding_of
from transport.state.tree import children

logger = logging.getLogger(__name__)

LOCAL: Final = "local training"
"""The part of the state that all replicas of LocalSGD or DiLoCo share."""
INNER: Final = "ftkit inner state"
"""The key under which a checkpoint of LocalSGD or DiLoCo stores the script's own state.

That state differs between the replicas. An example is the inner optimizer.
"""
DATA_RESTARTS: Final = (
    "the position in the data is not restored, so the data and its epochs start again unless the script "
    "skips them. With LocalSGD or DiLoCo, the position carries over only if both scripts use "
    "ftkit.DataLoader, under its default name"
)

Path = tuple[str, ...]
_WEIGHTS: Final = (LOCAL, "outer", "model")
_OUTER: Final = (LOCAL, "outer", "optimizer")
_NAMES: Final = (LOCAL, "outer", "names")
_ADVICE: Final = "in both scripts, put the whole model into the manager's state under the name 'model'"


def is_local(checkpoint: Checkpoint) -> bool:
    """Return whether LocalSGD or DiLoCo has written a checkpoint."""
    return checkpoint.manifest is not None and LOCAL in children(checkpoint.manifest.ranks[0].tree)


class Switch:
    """The conversion of one rank's stored state. This base class leaves it unchanged."""

    def __init__(self, checkpoint: Checkpoint, rank: int, live: Any) -> None:
        assert checkpoint.manifest is not None, "it is being read"
        self.stored = checkpoint.manifest.ranks[rank]
        self.step = checkpoint.step
        """The step at which the script continues, once `convert` has run."""
        self._live = live

    @staticmethod
    def of(checkpoint: Checkpoint, rank: int, live: Any) -> Switch:
        """Return the conversion from the stored state of `rank` to the script whose state is `live`."""
        if is_local(checkpoint):
            return (_WithinLocal if LOCAL in live else _FromLocal)(checkpoint, rank, live)
        return (_ToLocal if LOCAL in live else Switch)(checkpoint, rank, live)

    def check_names(self) -> None:
        """Raise `JobMismatch` if both sides have global parameters, but under different names."""
        theirs = self._stored_at(_WEIGHTS)
        own = _get(self._live, _WEIGHTS)
        if theirs and own and not theirs.keys() <= own.keys():
            raise JobMismatch(f"the script has no {min(theirs.keys() - own.keys())}; {_ADVICE}")

    def destination(self) -> Any:
        """Return the tensors to read into, or raise `JobMismatch` if the model cannot be identified."""
        return self._live

    def convert(self, saved: Any) -> Any:
        """Return the state that this script would have saved."""
        return saved

    def _stored_at(self, path: Path) -> dict[Any, Any]:
        return reduce(lambda items, key: children(items.get(key)), path, children(self.stored.tree))

    def _like_stored(self, weights: Mapping[str, Any], path: Path) -> dict[str, Any]:
        """Return `weights` with the keys and dtypes of the model that is stored at `path`."""
        nodes = self._stored_at(path)
        found = _renamed(weights, nodes)
        for key, tensor in found.items():
            if isinstance(tensor, torch.Tensor) and nodes[key][0] == "T":
                converted = tensor.to(DTYPES[self.stored.tensors[nodes[key][1]].dtype])
                like = sharding_of(tensor)
                found[key] = converted if like is None or like is tensor else as_shard_of(like, converted)
        return found


class _WithinLocal(Switch):
    """Reorders the outer optimizer's momentum, which is stored fragment by fragment."""

    def destination(self) -> Any:
        self._names = list(self._stored_at(_NAMES).values())
        names = _get(self._live, _NAMES)
        moments = _get(self._live, (*_OUTER, "moments"))
        if moments is None or sorted(names) != sorted(self._names):  # Older releases stored no names.
            self._names = []
            is_same = len(self._stored_at((*_OUTER, "rounds"))) == len(
                _get(self._live, (*_OUTER, "rounds")) or ()
            )
            return self._live if is_same else _put(self._live, _OUTER, None)
        return _put(self._live, (*_OUTER, "moments"), _reordered(moments, names, self._names))

    def convert(self, saved: Any) -> Any:
        theirs = _get(saved, _OUTER)
        own = _get(self._live, _OUTER)
        if theirs is None:  # LocalSGD has no outer optimizer.
            theirs = own
        elif isinstance(theirs, dict) and isinstance(own, dict):
            if self._names:
                theirs["moments"] = _reordered(theirs["moments"], self._names, _get(self._live, _NAMES))
            if len(theirs["rounds"]) != len(own["rounds"]):
                theirs["rounds"] = [min(theirs["rounds"])] * len(own["rounds"])
                if not self._names:
                    logger.warning("the fragments have changed, and the outer momentum starts from zero")
                    theirs = own
        saved[LOCAL]["schedules"] = saved[LOCAL].get("schedules") or self._live[LOCAL]["schedules"]
        return _put(saved, _OUTER, theirs)


class _ToLocal(Switch):
    """Starts local training from a data-parallel checkpoint. DiLoCo advances its schedulers to that step."""

    def destination(self) -> Any:
        weights = _get(self._live, _WEIGHTS)
        self._path = _find_model(self.stored.tree, weights, children)
        into = {**self._live, "user": _get(self._live, (INNER, "state"))}
        return _put(into, self._path, self._like_stored(_get(into, self._path) or weights, self._path))

    def convert(self, saved: Any) -> Any:
        live = self._live
        weights = _get(saved, self._path)
        state = {name: saved.get(name, part) for name, part in live.items()}
        shards = {key: one.to_local() if isinstance(one, DTensor) else one for key, one in weights.items()}
        state = _put(state, _WEIGHTS, _renamed(shards, _get(live, _WEIGHTS)))
        if _get(saved, ("data", "position")) is None:
            logger.warning(DATA_RESTARTS)
        data = {key: saved.get("data", {}).get(key, own) for key, own in live[LOCAL]["data"].items()}
        state[LOCAL] |= {"number": self.step, "inner_steps": self.step, "data": data}
        own = _get(live, (INNER, "state"))
        if model := _get({"user": own}, self._path):
            saved = _put(saved, self._path, _with_values(model, weights))
        theirs = saved.get("user", own)
        unused = saved.keys() - {*live, "user", "data", "epoch", STRUCTURE}
        if isinstance(theirs, dict) and isinstance(own, dict | None):
            unused |= theirs.keys() - (own or {}).keys()
            theirs = {name: theirs.get(name, part) for name, part in (own or {}).items()}
        if unused := unused - set(self._path):
            logger.warning("local training does not load these parts of the checkpoint: %s", sorted(unused))
        return {**state, INNER: {"local_step": self.step, "state": theirs}}


class _FromLocal(Switch):
    """Starts data-parallel training from the global parameters. It counts on from the inner steps."""

    def destination(self) -> Any:
        self._path = _find_model(self._live, self._stored_at(_WEIGHTS), _items)
        weights = self._like_stored(_get(self._live, self._path), _WEIGHTS)
        others = _put(self._live, self._path, None)  # One replica's own weights must not overwrite the model.
        return _put({**others, INNER: {"state": others.get("user")}}, _WEIGHTS, weights)

    def convert(self, saved: Any) -> Any:
        live = self._live
        weights = _get(saved, _WEIGHTS)
        shared = migrations.LOCAL_TRAINING.read(saved.pop(LOCAL))
        inner = saved.pop(INNER, {})
        self.step = max(self.step, shared["inner_steps"])
        saved |= {"user": inner["state"]} if "state" in inner else {}
        saved |= {"epoch": live["epoch"]} if "epoch" in live else {}
        model = _with_values(_get(live, self._path), _get(saved, self._path) or {})  # BatchNorm's counters
        saved = _put(saved, self._path, _with_values(model, weights))
        paths = list(_find(live, lambda keys: not SCHEDULER_KEYS.isdisjoint(keys), _items))
        if len(paths) == len(inner.get("schedulers", ())):
            for path, scheduler in zip(paths, inner.get("schedulers", ()), strict=True):
                saved = _put(saved, path, scheduler) if scheduler.keys() == _get(live, path).keys() else saved
        data = shared["data"]
        if (length := _get(live, ("data", "length"))) is None or not data["position"]:
            logger.warning(DATA_RESTARTS)
        else:
            holes = sorted(tuple(span) for spans in (data["holes"], *data["held"].values()) for span in spans)
            saved["data"] = {**live["data"], "position": data["position"], "holes": holes}
            saved["ftkit"]["loops"] = {"epoch": (holes[0][0] if holes else data["position"]) // length}
        return saved


def _find_model(state: Any, keys: Collection[str], items: Callable[[Any], Mapping[Any, Any]]) -> Path:
    """Return the path of the state dict that has these keys. Of several, it must be the one named `model`."""
    wanted = set(plain_keys(list(keys)))
    found = list(_find(state, lambda some: wanted <= set(plain_keys([*map(str, some)])), items))
    found = [path for path in found if path[-1:] == ("model",)] or found
    if len(found) != 1:
        raise JobMismatch(
            f"only one of them uses LocalSGD or DiLoCo, and {len(found)} models of the other match the "
            f"global parameters; {_ADVICE}"
        )
    return found[0]


def _find(
    state: Any, fits: Callable[[Collection[Any]], bool], items: Callable[[Any], Mapping[Any, Any]]
) -> Iterator[Path]:
    """Yield the path of each of the script's dicts whose keys fit."""
    for key, value in items(state).items():
        if isinstance(key, str) and not key.startswith("ftkit"):
            inside = [()] if fits(items(value)) else _find(value, fits, items)
            yield from ((key, *path) for path in inside)


def _items(state: object) -> Mapping[Any, Any]:
    return state if isinstance(state, Mapping) else {}


def _get(state: Any, path: Path) -> Any:
    return reduce(lambda part, key: _items(part).get(key), path, state)


def _put(state: Any, path: Path, value: object) -> Any:
    """Return a state that has `value` at `path`. The dicts along the path are copied."""
    return {**_items(state), path[0]: _put(_items(state).get(path[0]), path[1:], value)} if path else value


def _reordered(values: list[Any], names: list[str], wanted: list[str]) -> list[Any]:
    return [*map(dict(zip(names, values, strict=True)).get, wanted)]


def _renamed(weights: Mapping[str, Any], keys: Collection[str]) -> dict[str, Any]:
    """Return the weights under those of `keys` that differ only by the prefixes of wrappers."""
    plain = dict(zip(plain_keys(list(weights)), weights.values(), strict=True))
    return {key: plain[name] for key, name in zip(keys, plain_keys(list(keys)), strict=True) if name in plain}


def _with_values(model: Any, weights: Mapping[str, Any]) -> Any:
    """Return a copy of a module's state dict that has the values of `weights`."""
    found = copy.copy(model)
    found.update(_renamed(weights, model))
    return found
