"""The result types of a check: how much data it examined, and which guarantees were violated where."""

from __future__ import annotations

import msgspec

from ftkit.lab.journal import Line


class Violation(msgspec.Struct, frozen=True):
    """A violation of one of ftkit's guarantees, and the journal line that shows it."""

    where: str
    text: str


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one check: what it examined and which violations it found."""

    name: str
    looked_at: str
    """A text for the report that says how much was checked, such as "120 commits".

    If nothing was checked, the text gives the reason.
    """
    checked: bool = True
    violations: tuple[Violation, ...] = ()

    @property
    def ok(self) -> bool:
        """Whether the check had data to examine and found no violation."""
        return self.checked and not self.violations


class Check:
    """A collector for the violations that one check finds."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._violations: list[Violation] = []

    def complain(self, line: Line, text: str) -> None:
        """Record a violation together with the journal line that shows it."""
        self._violations.append(Violation(line.where, text))

    def outcome(self, count: int, of_what: str, nothing: str = "no step was committed") -> Outcome:
        """Finish the check and return its `Outcome`.

        `count` and `of_what` say how much was examined, for example 120 and "commits". `nothing` is the
        explanation to show if there was no data to examine.
        """
        checked = count > 0 or bool(self._violations)
        looked_at = f"{count} {of_what}" if checked else nothing
        return Outcome(
            name=self._name, looked_at=looked_at, checked=checked, violations=tuple(self._violations)
        )
