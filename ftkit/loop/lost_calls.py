"""Give back a scheduler's call that was undone with a failed step, unless the repeated step makes it again.

A plain loop over `ftkit.DataLoader` does not declare its epochs. The code between a failed step and the next
batch may therefore hold the end of an epoch, which runs only once. `Script` undoes all of that code's effects
on the schedulers, so that the step is repeated with its own rate. The repeat then shows which calls belong to
the step. A call that the previous step has made too is not given back, because the failed step has only
repeated it, as under `if manager.current_step() % n == 0`.
"""

from __future__ import annotations

from typing import Any

from ftkit.loop.savepoint import Savepoint
from ftkit.loop.small_state import SmallState


class LostCalls:
    """The calls that were undone since the latest commit. A rate that is set by hand counts as a call."""

    def __init__(self, small: SmallState, undone: dict[str, Any]) -> None:
        self._small = small
        self._before_commit: Savepoint | None = None
        """The schedulers at the start of the latest committed step."""
        self.undone = undone
        """The replicated states from before and after the failed step, and what it has called."""

    def before_undo(self, mark: Savepoint) -> None:
        """Remember the schedulers, which are about to return to `mark`, if they have got an unusual call."""
        before = mark.export()
        now = self._small.savepoint(only_schedules=True).export()
        called = _differing(before, now)
        usual = _differing(self._before_commit.export(), before) if self._before_commit else set()
        if unusual := called - usual - {*self.undone.get("unusual", ())}:
            self.undone = {"before": before, "after": now, "unusual": sorted(unusual)}

    def note_commit(self, mark: Savepoint) -> None:
        """Record that the step which began at `mark` is committed. A further update has an empty mark."""
        self._before_commit = mark if mark.copies else self._before_commit
        self.undone = self.undone and self.undone | {"is_repeated": True}

    def give_back(self) -> None:
        """Apply the calls that the repeated step has not made. Call this when the script asks for a batch."""
        if not self.undone.get("is_repeated"):
            return
        undone = self.undone
        self.undone = {}
        before, after = undone["before"], undone["after"]
        now = self._small.savepoint(only_schedules=True).export()
        if {*undone["unusual"]} <= (called := _differing(before, now)):
            return
        # The script may call another scheduler only after a commit. Its factor applies on top.
        if guarded := called - _differing(before, after):
            after["items"] = {name: one for name, one in after["items"].items() if name not in guarded}
            for old, new, group in zip(before["groups"], now["groups"], after["groups"], strict=False):
                group["lr"] = group["lr"] * new["lr"] / old["lr"] if old["lr"] else new["lr"]
        self._small.adopt(after)


def _differing(one: dict[str, Any], other: dict[str, Any]) -> set[str]:
    """Return the names of the schedulers that differ between two small states, and "" if the rates do."""
    old, new = ({"": state["groups"], **state["items"]} for state in (one, other))
    return {name for name in old.keys() & new.keys() if not Savepoint().add(old[name]).equals(new[name])}
