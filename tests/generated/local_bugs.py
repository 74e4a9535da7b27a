"""Put an earlier bug of local training back into each replica, to show that the search finds it.

GENERATED_BUG=no-sharded-state python scripts/generate.py --pairs --local
"""

from __future__ import annotations

from ftkit.data.samples.loader import DataLoader
from ftkit.local.checkpoints import InnerState
from ftkit.local.rounds import FragmentRound
from ftkit.local.script_state import ScriptState
from ftkit.runtime.activity.lateness import Lateness
from tests.generated.points.planted import edit

BUGS = {
    # A joiner silently keeps its own state if the model is sharded.
    "no-sharded-state": (ScriptState, "receive", "= lent", "= None if self.sharded else lent"),
    # A joiner counts its peer's iteration a second time.
    "counted-twice": (ScriptState, "reach", "pending.objects.restore()", "pass"),
    # The peers wait for a stuck replica without a limit.
    "endless-wait": (Lateness, "check", "progress.note_overdue(since)", "pass"),
    # A resume skips the rest of the saved iteration, and thus one step of the script's scheduler.
    "late-scheduler": (InnerState, "_has_counters", "return bool(others)", "return False and bool(others)"),
    # `loader.epoch` counts the samples that are only reserved.
    "early-epoch": (DataLoader, "_reached", "self._cursor.reached", "self._cursor.place.position"),
    # Each member takes the outer step with its own learning rate.
    "own-outer-rate": (FragmentRound, "apply", "rates=self._agreed_rates", "rates=self.rates"),
}
"""A class, its method, and the right and the wrong text in that method."""


def plant(name: str) -> None:
    edit(*BUGS[name])
