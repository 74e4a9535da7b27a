"""Apply a trainer's settings for monitoring: JSON logs, and the export of events through OpenTelemetry."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial

from ftkit.config import Settings, launch_pipe
from ftkit.config.settings import given
from ftkit.keeper.status_pipe import StatusWriter
from ftkit.runtime.telemetry import Timeline, TimelineEvent
from ftkit.telemetry.logs import Origin, use_json
from ftkit.telemetry.otel import EventExporter


def choose_log_format(arguments: Mapping[str, object]) -> None:
    """Switch to JSON logs if the setting `log_format` asks for them.

    This runs before the settings are validated. An error about an invalid setting is then logged as JSON too.
    """
    if given("log_format", arguments) == "json":
        _use_json(Origin("trainer", given("job", arguments), given("replica_id", arguments)))


def start_reporting(
    settings: Settings,
    timeline: Timeline,
    position: Callable[[], tuple[int | None, int | None]],
    opened: ExitStack,
) -> None:
    """Start JSON logging and the OpenTelemetry export, each only if the settings enable it.

    `position` is a function that returns the current quorum id and step. Each JSON line includes both
    numbers.
    """
    if settings.log_format == "json":
        _use_json(Origin("trainer", settings.job, settings.replica_id, settings.group_rank, position))
    if not settings.group_rank:
        timeline.subscribers.append(partial(_tell_of_heal, settings.replica_id))
    if settings.otel:
        exporter = EventExporter(settings)
        opened.callback(exporter.close)
        timeline.subscribers.append(lambda e: exporter.export(e.kind, e.epoch, e.step, e.detail))


def remark(text: str) -> None:
    """Have the launcher print a line, if there is one. A script's log shows only warnings by default."""
    StatusWriter(*launch_pipe()).remark(text)


def _tell_of_heal(name: str, event: TimelineEvent) -> None:
    """Say where a replica's state has come from. A resume from a checkpoint says so itself."""
    if event.kind == "healed" and event.step:
        remark(f"{name}: received the state of step {event.step} from its peers")


def _use_json(origin: Origin) -> None:
    # Under a launcher, standard output is a log. Elsewhere it may be data that another program reads.
    use_json(origin, stdout=bool(launch_pipe()[0]))
    logger = logging.getLogger("ftkit")
    if not logging.root.handlers and logger.getEffectiveLevel() == logging.WARNING and not logger.level:
        logger.setLevel(logging.INFO)  # The script has not configured logging.
