"""Tell the changes that training has made to a model's structure from the edits to the script.

A checkpoint records the structure at two moments: when its replica joined the job, and when it was written.
Training has made the differences between those two. The user has made the differences between the first one
and the structure with which the resumed script joins. A resume repeats the former and keeps the latter.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from typing import Any

import msgspec

from ftkit import migrations
from ftkit.errors import JobMismatch
from ftkit.runtime.state.digest import checksums
from ftkit.runtime.state.structure.specs import COMPILED, ModuleSpec, Structure, join, uncompiled

Facts = dict[str, dict[str, str]]
"""A structure in a form that is easy to compare. It maps an aspect and a name to a description."""

_CLASS = "module class"
_MODE = "eval mode"
_FROZEN = "requires_grad"
_TIE = "weight tying"
_BUFFER = "buffer"
_DERIVED = "pruning or parametrization"
_GROUPS = "parameter groups"
_STORED = "persistent"


def facts_of(description: Any) -> Facts:
    """Summarize a result of `Description.as_state`. The names do not depend on `torch.compile`."""
    structure = _decode(description)
    facts: Facts = {aspect: {} for aspect in (_CLASS, _MODE, _FROZEN, _TIE, _BUFFER, _DERIVED, _GROUPS)}
    names = _parameter_names(structure)
    values = description["values"]
    sums = dict(zip(values, checksums(values.values()), strict=True))
    for model, name, spec in _modules(structure):
        is_derived = "parametrizations" in name.split(".")
        facts[_DERIVED if is_derived else _CLASS][name] = spec.kind.partition(":")[2]
        if spec.hooks:
            facts[_DERIVED][name] = str([(hook.kind, hook.name) for hook in spec.hooks])
        if structure.models[model][0].training and not spec.training:
            facts[_MODE][name] = "eval"
        for key, number in spec.parameters.items():
            if number is not None and not structure.parameters[number].requires_grad:
                facts[_FROZEN][join(name, key)] = "frozen"
            if number is not None and names[number] != join(name, key):
                facts[_TIE][join(name, key)] = names[number]
        for key, buffer in spec.buffers.items():
            content = sums.get(join(model, spec.path, key)) if key in spec.non_persistent else _STORED
            facts[_BUFFER][join(name, key)] = f"{buffer and (buffer.shape, buffer.dtype)} {content}"
    for index, groups in enumerate(_group_names(structure)):
        facts[_GROUPS][f"optimizer {index}"] = str(zlib.crc32(str(groups).encode()))
    return facts


class StructureEdits:
    """The edits to a script's models and optimizers since a checkpoint was written.

    Args:
        saved: the checkpoint's description of the structure. Its key "start" holds the `Facts` with which the
            earlier script joined the job.
        live: this replica's description.
        start: the facts with which this script has joined the job.

    Raises:
        JobMismatch: the script has changed which tensors hold a weight, so the saved weights do not fit.
    """

    def __init__(self, saved: Any, live: Any, start: Facts) -> None:
        self._saved = saved
        self._theirs = _decode(saved)
        self._own = _decode(live)
        now = facts_of(saved)
        is_known = "start" in saved
        before = (
            msgspec.json.decode(saved["start"], type=Facts)
            if is_known
            else migrations.assumed_start(now, start)
        )
        apart = tuple(f"{name}." for name in self._theirs.models.keys() ^ self._own.models.keys())
        self.kept: dict[str, list[str]] = {aspect: [] for aspect in start}
        """For each aspect, the names for which the script's edit applies."""
        self.overridden: dict[str, list[str]] = {aspect: [] for aspect in start}
        """For each aspect, the names for which the checkpoint replaces what the script has asked for."""
        for aspect, own in start.items():
            for name in {**own, **now[aspect]}:
                old = before.get(aspect, {}).get(name)
                last = now[aspect].get(name)
                if own.get(name) == last or f"{name}.".startswith(apart):
                    continue
                # Resizing a persistent buffer would discard the numbers that the checkpoint has for it.
                is_stored = aspect == _BUFFER and all(_STORED in str(one) for one in (last, own.get(name)))
                if old == last and not is_stored:
                    self.kept[aspect].append(name)
                elif old != own.get(name) or not (is_known or aspect == _CLASS):
                    self.overridden[aspect].append(name)
            if aspect in (_DERIVED, _TIE) and self.kept[aspect]:
                raise JobMismatch(f"the script has changed the {aspect} of {self.kept[aspect][0]}")
        self.buffers = self.kept[_BUFFER]
        """The names of the buffers that the script has added, removed or changed."""
        self.groups = list(zip(_group_names(self._theirs), _group_names(self._own), strict=False))
        """The parameter names in each optimizer's groups: in the checkpoint, and after the resume."""
        for index, (theirs, _) in enumerate(self.groups):
            if f"optimizer {index}" not in self.kept[_GROUPS]:
                self.groups[index] = theirs, theirs

    def description(self) -> dict[str, Any]:
        """Return the checkpoint's description with the script's edits, for `Restoration`."""
        theirs = self._theirs
        values = dict(self._saved["values"])
        kept = {aspect: set(names) for aspect, names in self.kept.items()}
        own = {name: spec for _, name, spec in _modules(self._own)}
        for model, name, spec in _modules(theirs):
            if (mine := own.get(name)) is None:
                continue
            if name in kept[_MODE]:
                spec.training = mine.training
            for key, number in spec.parameters.items():
                if number is not None and join(name, key) in kept[_FROZEN]:
                    counterpart = self._own.parameters[mine.parameters.get(key) or 0]
                    theirs.parameters[number].requires_grad = counterpart.requires_grad
            edited = {key for key in (*spec.buffers, *mine.buffers) if join(name, key) in kept[_BUFFER]}
            sides = {key: mine if key in edited else spec for key in (*mine.buffers, *spec.buffers)}
            spec.buffers = {key: side.buffers[key] for key, side in sides.items() if key in side.buffers}
            spec.non_persistent = [*{*spec.non_persistent} - edited, *{*mine.non_persistent} & edited]
            for key in edited:
                values.pop(join(model, spec.path, key), None)
        for index, optimizer in enumerate(theirs.optimizers):
            if f"optimizer {index}" in kept[_GROUPS]:
                optimizer.kind = ""  # `Restoration` does not change an optimizer of another class.
        text = msgspec.json.encode(theirs).decode()
        return {**self._saved, "structure": text, "values": values, "ignores_compile": True}

    @property
    def compiles_differently(self) -> bool:
        """Whether the script applies `torch.compile` to other modules than the checkpoint's script did."""
        common = self._theirs.models.keys() & self._own.models.keys()
        theirs, own = (
            {(name, spec.path) for name in common for spec in one.models[name] if COMPILED in spec.children}
            for one in (self._theirs, self._own)
        )
        return theirs != own


def _decode(description: Any) -> Structure:
    return msgspec.json.decode(migrations.STRUCTURE.read(description)["structure"], type=Structure)


def _modules(structure: Structure) -> Iterator[tuple[str, str, ModuleSpec]]:
    """Yield each module's model, its full name and its description, without `torch.compile`'s wrappers."""
    for model, specs in structure.models.items():
        for spec in specs:
            if COMPILED not in spec.children:
                yield model, uncompiled(join(model, spec.path)), spec


def _parameter_names(structure: Structure) -> dict[int | None, str]:
    """Return the first name of each parameter index. Parameters outside the models are counted instead."""
    names: dict[int | None, str] = {}
    for _, name, spec in _modules(structure):
        for key, number in spec.parameters.items():
            names.setdefault(number, join(name, key))
    others = (number for number in range(len(structure.parameters)) if number not in names)
    return names | {number: str(count) for count, number in enumerate(others)}


def _group_names(structure: Structure) -> list[list[list[str]]]:
    names = _parameter_names(structure)
    return [[[names[number] for number in group] for group in one.groups] for one in structure.optimizers]
