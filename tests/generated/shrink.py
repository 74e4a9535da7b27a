"""Reduce a failing spec to a small one that fails in the same way."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import fields, replace

from tests.generated.spec import Fault, Spec, changed


def shrink(spec: Spec, fails: Callable[[Spec], bool]) -> Spec:
    """Return a failing spec from which no single simplification fails. Each try costs a whole job."""
    tried = {spec}

    def attempt(simplifications: list[Callable[[Spec], Spec]]) -> None:
        """Apply all simplifications at once, or else each half of them. Most features are innocent."""
        nonlocal spec
        candidate = spec
        for simplify in simplifications * 2:  # One feature may be needed only by another.
            candidate = simplify(candidate)
        if candidate == spec:
            return
        is_new = candidate not in tried
        tried.add(candidate)
        if is_new and fails(candidate):
            spec = candidate
        elif half := len(simplifications) // 2:
            attempt(simplifications[:half])
            attempt(simplifications[half:])

    before = None
    while spec != before:
        before = spec
        attempt([*_simplifications(spec)])
    return spec


def _simplifications(spec: Spec) -> Iterator[Callable[[Spec], Spec]]:
    for field in fields(spec):
        name, value = field.name, getattr(spec, field.name)
        if isinstance(value, tuple):
            for item in value:
                yield lambda one, name=name, item=item: _without(one, name, item)
        elif name == "loader":
            yield lambda one: one if one.loader == "sampler" else changed(one, loader="sequential")
        elif value != field.default:
            yield lambda one, name=name, default=field.default: changed(one, **{name: default})
    for fault in spec.faults:
        if fault.absence > 1:
            yield lambda one, fault=fault: _with_short_absence(one, fault)


def _without(spec: Spec, name: str, item: object) -> Spec:
    return changed(spec, **{name: tuple(other for other in getattr(spec, name) if other != item)})


def _with_short_absence(spec: Spec, fault: Fault) -> Spec:
    return changed(
        spec, faults=tuple(replace(one, absence=1) if one == fault else one for one in spec.faults)
    )
