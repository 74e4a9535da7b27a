"""Put an earlier bug back, and search for it with the arguments of `scripts/fault_points.py`.

python -m tests.generated.points.planted lost-epoch --front plain --sample 40 --seconds 600

Each bug has trained a wrong model in an earlier commit. The code has changed since, so a bug removes whatever
prevents that result today.
"""

from __future__ import annotations

import inspect
import runpy
import sys
import textwrap
from pathlib import Path

from ftkit.core.iteration import Iteration
from ftkit.core.rank import Rank
from ftkit.core.script import Script
from ftkit.data.feed import Feed
from ftkit.data.samples.cursor import Cursor
from ftkit.loop.driver import Loops
from ftkit.loop.lost_calls import LostCalls
from ftkit.runtime.quorum import locked_rank
from ftkit.runtime.step.passes import Passes

SEARCH = Path(__file__).parents[3] / "scripts/fault_points.py"


def edit(owner: type, method: str, right: str, wrong: str) -> None:
    function, planted = getattr(owner, method), {}
    function = getattr(function, "fget", function)
    source = textwrap.dedent(inspect.getsource(function))
    assert right in source, (
        f"{owner.__name__}.{method} has changed, so the bug must be planted in another way"
    )
    exec(source.replace(right, wrong), function.__globals__, planted)
    setattr(owner, method, planted[method])


def leave_between_two_updates() -> None:
    """A preemption saves a GAN's first update alone, and the resume skips the second (fixed in a7452443)."""
    edit(Rank, "ballot", "self.leaving and self.loop.is_at_top", "self.leaving")
    locked_rank.LockedRank.ballot = locked_rank._locked(Rank.ballot)
    edit(Rank, "leaves_now", "if not self.loop.is_at_top:", "if False:")
    edit(Iteration, "cut_short", "self.fail()", "pass")


def count_a_filler_in_later_updates() -> None:
    """A rank without a lane is idle only in the first update of a batch (fixed in 25efd991)."""
    edit(Passes, "begin", "self.has_lanes &= self.turns.following > 0", "self.has_lanes = False")


def keep_the_draws_of_an_undone_iteration() -> None:
    """`ftkit.DataLoader` is not in the savepoint, so an optimizer misses a batch (fixed in ff5a131e)."""
    edit(Feed, "on_commit", "self.iterations.enlist(", "self.enlist(")
    Feed.enlist = lambda self, end, holders: self.iterations.enlist(end, holders)
    Cursor.enlist = lambda self, end, holders: end(True)


def keep_the_end_of_an_undone_epoch() -> None:
    """The data loop stays ended although its last batch is undone (fixed in df4a424b)."""
    edit(Script, "return_to", "self._move(Stage(stage), set(ended), self._to_pass)", "self.keep()")


def keep_the_rate_of_a_failed_step() -> None:
    """A loop over `ftkit.DataLoader` repeats the samples with the next rate (fixed in e4023d58)."""
    edit(Loops, "note_scheduler", "self._has_scheduler = True", "pass")


def lose_the_call_of_an_epoch() -> None:
    """A loop over `ftkit.DataLoader` undoes an epoch's call with its failed last step, as 0.7.0 did."""
    edit(LostCalls, "give_back", "self._small.adopt(after)", "pass")


BUGS = {
    "half-saved": leave_between_two_updates,
    "counted-filler": count_a_filler_in_later_updates,
    "missed-batch": keep_the_draws_of_an_undone_iteration,
    "lost-epoch": keep_the_end_of_an_undone_epoch,
    "early-rate": keep_the_rate_of_a_failed_step,
    "lost-call": lose_the_call_of_an_epoch,
}

if __name__ == "__main__":
    BUGS[sys.argv.pop(1)]()
    runpy.run_path(str(SEARCH), run_name="__main__")
