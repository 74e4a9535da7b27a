"""Track whether all members are at the same position in a training loop that has several steps per round.

A script may step one optimizer after another, as in a GAN. When a step is lost, some members may be inside it
while others are about to begin it. The former would continue with the next step and average the gradients of
different parameters. Members that are not at the top of their loop therefore run to the top without
committing.
"""

from __future__ import annotations

from collections.abc import Sequence


class Loop:
    """The position of one rank in the loop."""

    def __init__(self) -> None:
        self.place = 0
        """The position of the running or next step; 0 is the top, where joining replicas begin."""
        self.astray = False
        """Whether the peers are at another position, so no step counts until this rank is at the top."""
        self.is_ahead = False
        """Whether this rank must wait for another rank of its group that is still in a lost step."""
        self._has_begun = False
        """Whether the step at `place` has begun, even if it is already lost."""
        self.has_top = False
        """Whether the script returns to a first step; otherwise all positions are equivalent."""

    def begin(self) -> None:
        """Record that a step begins."""
        self._has_begun = True

    def end(self, following: int) -> None:
        """Record that the step has ended, with or without a vote; `following` is the next position."""
        self.place, self._has_begun = following, False
        self.astray = self.astray and following > 0

    def greeting(self) -> list[int]:
        """Return the numbers to send to the members; their elementwise maximum is passed to `met`."""
        position = 2 * self.place + self._has_begun if self.has_top else 0
        return [position, -position]

    def met(self, greetings: Sequence[int]) -> None:
        """Compare the positions of all members after the rendezvous."""
        last, first = greetings
        self.astray = last != -first and (self.place > 0 or self._has_begun)

    def group_status(self) -> list[int]:
        """Return the numbers to send within the group; their maximum is passed to `apply_group_status`."""
        return [int(self.astray), int(self._has_begun)]

    def apply_group_status(self, words: Sequence[int]) -> None:
        """Run the same steps as the other ranks of the group, which share collectives such as FSDP's."""
        astray, has_begun = words
        self.astray, self.is_ahead = bool(astray), has_begun > self._has_begun
