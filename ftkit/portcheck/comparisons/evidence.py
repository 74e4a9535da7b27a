"""Find the observations that justify a fix. A difference alone has many possible causes."""

from __future__ import annotations

import math
from itertools import pairwise
from typing import NamedTuple

from ftkit.portcheck import advice
from ftkit.portcheck.findings import listed
from ftkit.portcheck.noise import error
from ftkit.portcheck.records import PortRun, Update

_STEADY = 1e-4
_CHANGED = 1e-3
"""The relative differences up to which a variable repeats without a fault, and from which it has changed."""


class LostVariables(NamedTuple):
    """The script's variables that differ after a fault, and are equal in two undisturbed runs."""

    counters: set[str]
    """The integers that grow in most updates."""
    others: set[str]

    @property
    def names(self) -> set[str]:
        """All of them."""
        return self.counters | self.others

    @property
    def fix(self) -> str:
        """The fix, if nothing else is known about the variables."""
        return advice.HIDDEN if self.others else advice.COUNTER if self.counters else ""

    @property
    def note(self) -> str:
        """The end of a sentence about a failure."""
        return f"; the fault has changed the script's {listed(self.names)}" if self.names else ""


def lost_variables(base: PortRun, run: PortRun, repeated: PortRun, until: float = math.inf) -> LostVariables:
    """Return the variables that differ up to the update `until`."""
    changed = set[str]()
    varying = set[str]()
    for key, usual in base.updates.items():
        for other, bound, found in ((run, _CHANGED, changed), (repeated, _STEADY, varying)):
            values = other.updates.get(key, usual).variables if usual.index <= until else {}
            found |= {
                name for name, one in values.items() if error(usual.variables.get(name, one), one) > bound
            }
    counters = {name for name in changed - varying if _counts(base.of_process(0), name)}
    return LostVariables(counters, changed - varying - counters)


def lacked_attributes(base: PortRun, run: PortRun, repeated: PortRun) -> str:
    """Return the names of the attributes that a restarted replica has not got back, as one text.

    An attribute that also differs without a fault, such as a time, does not count. That shows in `repeated`,
    or in the updates before the fault. Without either, nothing is named.
    """
    steady = [
        *(one for one in run.updates.values() if one.step < run.plan.fault_step),
        *(repeated.updates.values() if repeated is not base else ()),
    ]
    return listed(_differing(base, run.attempts[:1]) - _differing(base, steady)) if steady else ""


def _differing(base: PortRun, updates: list[Update]) -> set[str]:
    return {
        name
        for one in updates
        for name, usual in base.updates.get((one.index, one.process), one).attributes.items()
        if name not in one.attributes or error(usual, one.attributes[name]) > _STEADY
    }


def _counts(updates: list[Update], name: str) -> bool:
    values = [int(text) for one in updates if (text := str(one.variables.get(name))).isdecimal()]
    return "len(" not in name and 3 * sum(after > before for before, after in pairwise(values)) > len(updates)


def reads_unprepared_loader(base: PortRun) -> bool:
    """Return whether the script trains on the batches of a torch loader, and on none of ftkit's."""
    updates = base.of_process(0)
    return any(one.is_indexed or one.samples for one in updates) and not any(one.num_draws for one in updates)


def length_fix(base: PortRun) -> str:
    """Return the fix for a schedule of another length than the reference's, if the script shows a cause."""
    if base.plan.groups == 1:
        return ""
    if reads_unprepared_loader(base):
        return advice.LOADER
    return advice.LENGTH if any(one.has_old_length for one in base.updates.values()) else ""


def size_fix(ours: float, theirs: float, *factors: float) -> str:
    """Blame the world size if two numbers differ by one of its `factors`, or by the root of one."""
    powers = (factor**power for factor in factors if factor != 1 for power in (1, -1, 0.5, -0.5))
    return advice.WORLD_SIZE if any(math.isclose(ours, theirs * one, rel_tol=1e-3) for one in powers) else ""
