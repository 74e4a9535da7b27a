"""Copy the Python attributes that have changed during training to a replica that joins or resumes.

Scripts and hooks often set attributes that no `state_dict` holds: a temperature, a loss weight, a dropout
rate, or `track_running_stats` of a layer that was unfrozen. Only numbers, strings and tuples that differ from
those at the start of the training are sent, so constants that are specific to a replica stay as they are.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

from torch import Tensor, nn

from ftkit.runtime.feature import Feature
from ftkit.runtime.state.hidden import attributes_of, report

LAYER = "layer "
"""The prefix of the names of the modules that may hold a cache."""
_SCALARS = (bool, int, float, str, type(None))
_MISSING = object()


class ChangedAttributes:
    """Finds the plain Python attributes that have changed in some objects."""

    def __init__(
        self,
        owners: Callable[..., Iterable[tuple[str, Any]]],
        ignored: Collection[str],
        declared: Callable[[], Iterable[object]] = tuple,
    ) -> None:
        """`owners` yields the objects with their names, which checkpoints store.

        It leaves out its arguments. `save` passes the `declared` objects, which carry their own state.
        """
        self._owners = owners
        self._ignored = ignored
        self._declared = declared
        self._initial: dict[str, tuple[int, dict[str, Any]]] = {}
        """For each name, the object's id, which reveals a replacement, and its first `_summary`."""

    def observe(self) -> None:
        """Record the initial attributes of the objects that have not been seen yet."""
        for name, owner in self._owners():
            if name not in self._initial or self._initial[name][0] != id(owner):
                self._initial[name] = id(owner), self._summary(owner)

    def save(self) -> dict[str, dict[str, Any]]:
        """Return the attributes that have changed since `observe` recorded them, grouped by object name."""
        found = {}
        for name, owner in self._owners(*self._declared()):
            known, before = self._initial.get(name, (0, {}))
            if known == id(owner) and (changes := self._changes(name, owner, before)):
                found[name] = changes
        report("replicates the attributes", (f"{name}.{key}" for name in found for key in found[name]))
        return found

    def counters(self) -> dict[str, dict[str, Any]]:
        """Return the numbers and strings of all objects but the layers, in the form that `load` takes."""
        return {
            name: {
                key: value for key, value in self._summary(owner).items() if type(value) in (int, float, str)
            }
            for name, owner in self._owners()
            if not name.startswith(LAYER)
        }

    def load(self, state: Mapping[str, Mapping[str, Any]], *, layers: bool = True) -> None:
        """Set the attributes that a peer has sent. Skip the attributes of submodules if `layers` is False."""
        for name, owner in self._owners():
            if name in state and (layers or not name.startswith(LAYER)):
                vars(owner).update(state[name])

    def _summary(self, owner: Any) -> dict[str, Any]:
        """Return an object's scalars and tuples of them, and `[id(value)]` for each other attribute."""
        attributes = ((key, value) for key, value in attributes_of(owner).items() if key not in self._ignored)
        return {key: value if _is_plain(value) else [id(value)] for key, value in attributes}

    def _changes(self, name: str, owner: Any, before: Mapping[str, Any]) -> dict[str, Any]:
        """Return the scalar and tuple attributes that have changed on an object.

        The result is `{}` if they may depend on another changed attribute that cannot be sent. For example, a
        layer may build a cache on demand and store the cache's length. A replica that received only the
        length would never build the cache.
        """
        changed = {
            key: value for key, value in self._summary(owner).items() if before.get(key, _MISSING) != value
        }
        plain = {key: value for key, value in changed.items() if _is_plain(value)}
        for key in changed.keys() - plain.keys():
            is_output = isinstance(vars(owner)[key], Tensor | list | dict)
            if name.startswith(LAYER) or (before.get(key) is None and not is_output):
                report("leaves out what may describe a cache:", (f"{name}.{one}" for one in plain))
                return {}
        return plain


class ModelAttributes(ChangedAttributes, Feature):
    """The changed attributes of a script's prepared models, or of the model of Hugging Face's Trainer.

    The script sets the mode of its models itself, and a prepared loader depends on that mode.
    """

    def __init__(self, parts: Callable[[], Iterable[object]]) -> None:
        """`parts` returns the models among other objects."""

        def owners() -> Iterator[tuple[str, Any]]:
            for number, model in enumerate(part for part in parts() if isinstance(part, nn.Module)):
                yield from layers_of(model, str(number)).items()

        super().__init__(owners, ("training",))

    def met(self, quorum: object, records: object, reduced: object) -> None:
        """Take the attributes at the first join as the initial ones, because the setup may still set some."""
        self.observe()

    def receive(self, state: Mapping[str, Mapping[str, Any]]) -> None:
        """Load a result of `save`, and pass its attributes on even if they return to their initial values."""
        self.observe()
        self.load(state)
        for name in state.keys() & self._initial.keys():
            self._initial[name][1].update(dict.fromkeys(state[name], _MISSING))


def layers_of(model: nn.Module, prefix: str = "") -> dict[str, nn.Module]:
    """Return the modules that have a path, by their names. A metric is left out, and counts for itself."""
    named = model.named_modules(prefix=prefix)
    return {LAYER + name: one for name, one in named if name and not hasattr(one, "distributed_available_fn")}


def _is_plain(value: Any) -> bool:
    return all(map(_is_plain, value)) if type(value) is tuple else type(value) in _SCALARS
