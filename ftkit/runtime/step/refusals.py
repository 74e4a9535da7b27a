"""Stop the whole job before its next commit, when a check has found that the script trains wrongly.

A check may run on one rank only, on another thread, or within code whose exceptions the script catches. It
therefore raises nothing itself, and calls `Refusals.add`. The next vote carries the finding to all ranks,
which commit nothing and raise `ConfigError`. A launcher does not restart them, and they write no checkpoint.
"""

from __future__ import annotations

import logging
import re
from contextlib import suppress

from ftkit.errors import ConfigError, GroupError
from ftkit.process.exit_code import script_line
from ftkit.runtime.feature import Feature, Numbers
from ftkit.runtime.quorum.quorums import Quorums

logger = logging.getLogger(__name__)

_OF_ANOTHER_RANK = "another rank has found a mistake in the script, and its error says what to change"
_UNSENDABLE = (
    "a join or a resume would forget %s, because it holds something other than tensors, numbers, strings and "
    "containers of them. Convert that value there, or leave it out"
)


class Refusals(Feature):
    """Collects this rank's reasons to stop, and shares them through the vote."""

    def __init__(self, quorums: Quorums) -> None:
        self._quorums = quorums
        self._own: dict[str, str] = {}
        """Each reason, and the same text with the script's line."""
        self._agreed = ""
        self._unsendable: dict[str, object] = {}
        self._of_resume: set[str] = set()
        """The reasons that also stop a single replica."""
        self.follows_torchft = False
        """Whether the program is written for torchft, which would run it in spite of these findings."""

    @property
    def has_several_replicas(self) -> bool:
        """Whether the job is planned for several replicas, or has them now."""
        quorum = self._quorums.quorum
        return max(self._quorums.settings.planned_replicas, len(quorum.members) if quorum else 0) > 1

    def _stops(self, reason: str) -> bool:
        """A single replica trains as it would without ftkit, so it gets a warning until a peer joins it."""
        return (self.has_several_replicas or reason in self._of_resume) and not self.follows_torchft

    def _due(self) -> str:
        return "\n".join(text for reason, text in self._own.copy().items() if self._stops(reason))

    def add(self, reason: str) -> None:
        """Stop the job at its next vote. `reason` says what is wrong, and what to change."""
        if reason not in self._own:
            self._own[reason] = _with_line(reason)
            if not self._stops(reason):
                logger.warning("%s", reason)

    def add_for_resume(self, reason: str) -> None:
        """Call `add` for a state that would be forgotten, which also stops a single replica that resumes."""
        if self._quorums.settings.checkpoint_dir is not None:
            self._of_resume.add(reason)
        self.add(reason)

    def add_unsendable(self, what: str, description: object = None) -> None:
        """Call `add_for_resume` for a part of a framework's state that no heal or checkpoint can hold.

        A part whose `description` never changes is accepted, because each process builds it by itself.
        """
        if description is None or self._unsendable.setdefault(what, description) != description:
            self.add_for_resume(_UNSENDABLE % what)

    def stop(self, reason: str) -> bool:
        """Stop the job in the running vote, and return whether that is allowed.

        Call this from `Feature.approves`, with a finding that all ranks have read from the ballot.
        """
        self.add(reason)
        if self._stops(reason):
            self._agree()
        return self._stops(reason)

    def ballot(self) -> Numbers:
        """Return whether this rank has a reason to stop."""
        return Numbers(job=(bool(self._own and self._due()),))

    def approves(self, reduced: Numbers) -> bool:
        """Reject the step if any rank has a reason."""
        if reduced.job[0]:
            self._agree()
        return not reduced.job[0]

    def _agree(self) -> None:
        """Learn the peers' reasons. The exchange also keeps a rank from exiting before they have the vote."""
        own = self._due()
        theirs: list[bytes] = []
        with suppress(GroupError):
            theirs = self._quorums.connections.votes.all_gather(own.encode(errors="replace"))
        self._agreed = own or next((text.decode() for text in theirs if text), _OF_ANOTHER_RANK)

    def check(self) -> None:
        """Raise `ConfigError` if a vote has stopped the job."""
        if self._agreed:
            raise ConfigError(self._agreed)

    def check_end(self) -> None:
        """Raise `ConfigError` for a reason that no vote has carried, because training has ended."""
        if due := self._due():
            raise ConfigError(due)


def _with_line(reason: str) -> str:
    """Add the script's running line to a reason, unless that names a line itself."""
    line = "" if re.search(r" at \S+:\d+ ", reason) else script_line()
    return f"{reason}. The script was at {line}" if line else reason
