"""Find the warnings of ftkit in a script's output that no injected fault explains.

A script formats its log as it likes, so a process first calls `mark`, which also prints each warning in one
known form. A keeper's log always names the level.
"""

import logging
import os
import re

_MARK = "ftkit has warned: "
_WARNING = re.compile(rf"(?:{_MARK}|keeper of \S+ (?:WARNING|ERROR): )(.*)")

ABOUT_FAULTS = re.compile(
    "|".join(
        [
            r"is dead: ",
            r"rank \d+ (is suspended|has resumed)",
            r"the step fails, because the script reports",
            r"resumed at step \d+ from the (checkpoint|snapshot)",
            r"was never completed, so it is ignored",
            r"the snapshot of step \d+ is not used: ",
            r"nothing is left to do: the others have finished",
            r"hangs: no progress for|has resumed, and joins the job again|the stacks of rank \d+",
            r"has waited \d+ s for its peers to reach a round",
            r"could not create the process group for the next quorum .* (while connecting|disconnected)",
            r"has waited \d+ s to average gradients with the other ranks",  # One of them hangs.
            r"the job has ended with .* UNTRAINED, because replicas were absent",
        ]
    )
)
"""The warnings that describe a fault or its cost."""
_SLOWNESS = re.compile(
    r"still waiting after \d+ s: \d+ of|setup has waited \d+ s for \d+ more|is (no longer )?a straggler"
)
"""The warnings that a replica is measurably slower than another, at its start or in its steps."""


def mark():
    """Print each later warning of ftkit in this process, whatever the script does to `logging`."""
    create = logging.getLogRecordFactory()

    def create_and_print(*arguments, **options):
        record = create(*arguments, **options)
        if record.levelno >= logging.WARNING and record.name.partition(".")[0] in ("ftkit", "transport"):
            os.write(2, f"\n{_MARK}{record.getMessage()}\n".encode())
        return record

    logging.setLogRecordFactory(create_and_print)


def false_alarms(output, *, has_faults):
    """Return the warnings in the output of a right script that should not be there."""
    found = [text for text in _WARNING.findall(output) if not _SLOWNESS.search(text)]
    return [text for text in found if not (has_faults and ABOUT_FAULTS.search(text))]
