"""Convert the launcher's messages and the ranks' output to JSON lines, for `log_format="json"`."""

from __future__ import annotations

from ftkit.telemetry.logs import Origin, parse_line

OWN_LABEL = "ftkit"
"""The label of the launcher's own messages."""

_positions: dict[str | None, tuple[int | None, int | None]] = {}
"""The quorum id and step that each replica has last logged. The key None stands for any replica."""


def as_json(launcher: Origin, label: str, text: str) -> str:
    """Return a line as JSON. `label` is `OWN_LABEL`, `<replica>` or `<replica>/<rank>`.

    A trainer writes JSON itself once it has created its `Manager`. Its earlier output, and the output of C
    libraries and child processes, is wrapped here.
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
