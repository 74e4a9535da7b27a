"""Know where the script is in its loops. `ftkit.loop` reports the events, and the runtime only reads."""

from __future__ import annotations


class Script:
    """The position of a script in its loops over epochs and steps."""

    def __init__(self) -> None:
        self.running: list[str] = []
        """The kinds of the running loops, from the outermost to the innermost."""
        self.num_commits = self.num_loops_left = 0
        self.left_alone_at: int | None = None
        self.completed_at: int | None = None
        self.stopped_at: int | None = None

    @property
    def is_running(self) -> bool:
        """Whether the script is inside `epochs` or `steps`."""
        return bool(self.running)

    def has_completed(self, step: int) -> bool:
        """Return whether a loop has run to its end at this step."""
        return not self.running and self.completed_at == step

    @property
    def has_stopped_early(self) -> bool:
        """Whether the script has left its loop, has asked whether it should save, and has not trained since.

        An exception closes the loop just as a `break` does, so only that question tells them apart.
        """
        return not self.running and self.stopped_at == self.num_commits

    @property
    def has_left_alone(self) -> bool:
        """Whether the script has left its loop in a rehearsal or a stale epoch, and has not trained since.

        The peers did not run that iteration, so they have not made the same decision.
        """
        return self.left_alone_at == self.num_commits
