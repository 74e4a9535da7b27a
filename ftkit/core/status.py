"""Name what ranks tell each other outside the vote. `packing.py` explains how the fields are combined."""

from __future__ import annotations

from typing import NamedTuple


class GroupStatus(NamedTuple):
    """What the ranks of a replica group exchange before each phase, so that all of them act alike."""

    is_over: bool
    """Whether the quorum has ended."""
    is_leaving: bool
    is_step_lost: bool
    """Whether the current step cannot be finished in another quorum."""
    left_quorum: int
    """The id of the last quorum that the rank has left, or is about to leave."""
    max_quorum: int
    min_quorum: int
    min_version_epoch: int
    min_version_step: int
    is_new: bool
    """Whether the rank has not trained yet."""
    trains_since: int
    states_differ: bool
    has_waited: bool
    opinion: int
    """This field and the next two belong to `Dispute`."""
    clashed_on: int
    num_clashes: int
    is_out_of_step: int
    """This field and the next belong to `Iteration`."""
    has_begun: int


class Greeting(NamedTuple):
    """What the members of a new quorum exchange first. Three integers for each member follow it."""

    is_step_lost: bool
    states_differ: bool
    max_question: int
    min_question: int
    max_position: int
    """The position in the script's loop; see `Iteration`."""
    min_position: int
