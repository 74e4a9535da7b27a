"""Convert the launcher's messages and the ranks' output to JSON lines, for `log_format="json"`."""

from __future__ import annotations

from ftkit.telemetry.logs import Origin, parse_line

OWN_LABEL = "ftkit"
"""The label of the launcher's own messages."""

_positions: dict[str | None, tuple[int | None, int | None]] = {}
"""Maps each replica id to the quorum id and the step number in that replica's latest log line.

These values are added to plain text lines when they are converted to JSON. The key None holds the latest
values from any replica.
"""


def as_json(launcher: Origin, label: str, text: str) -> str:
    """Convert one line of output to a JSON log record.

    `label` tells where the line comes from. It is `OWN_LABEL` for the launcher, and `<replica>` or
    `<replica>/<rank>` for a training process.

    A training process logs JSON by itself once it has created its `Manager`. Such lines are returned
    unchanged. Its earlier output is plain text and needs converting. So does the output of C libraries and
    child processes.
    """
    name, _, rank = label.partition("/")
    if label == OWN_LABEL:
        subject = text.partition(" ")[0].removesuffix(":")
        origin = Origin(launcher.source, launcher.job, subject if subject in _positions else None)
    elif (fields := parse_line(text)) is None:
        origin = Origin("trainer", launcher.job, name, int(rank or 0))
        _positions.setdefault(name, (None, None))
    else:
        if fields["quorum"]:
            _positions[name] = _positions[None] = fields["quorum"], fields["step"]
        return text
    origin.position = lambda: _positions.get(origin.replica, (None, None))
    return origin.line(text)
