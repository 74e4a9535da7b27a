"""Export a trainer's events as OpenTelemetry log records. This module needs the `otel` extra.

The SDK reads the standard `OTEL_*` variables, and sends the records from a background thread.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping
from importlib.metadata import entry_points
from typing import Any

from ftkit.config import Settings
from ftkit.config.settings import otel_variable
from ftkit.errors import ConfigError

_FLUSH_S = 3.0
"""How many seconds `close` waits for the queued events to be sent.

The limit keeps an unreachable OpenTelemetry collector from delaying the end of training for longer.
"""
_OTLP = {"http/protobuf": "otlp_proto_http", "grpc": "otlp_proto_grpc"}
_WARNINGS = frozenset(("abort", "bad_gradients", "drifted", "failed_step", "straggler", "checkpoint_failed"))


class EventExporter:
    """Sends the events of one rank to OpenTelemetry.

    The exporter creates its own `LoggerProvider`. It does not use or replace a provider that the training
    script has set up.
    """

    def __init__(self, settings: Settings) -> None:
        """Start the exporter, or raise ConfigError if a package is missing."""
        try:
            from opentelemetry.sdk.logs import LoggerProvider
            from opentelemetry.sdk.logs.export import BatchLogRecordProcessor
            from opentelemetry.sdk.resources import OTELResourceDetector, Resource
        except ImportError:
            raise ConfigError("the setting `otel` needs OpenTelemetry: pip install 'ftkit[otel]'") from None
        exporters = [_exporter(name.strip()) for name in otel_variable("LOGS_EXPORTER", "otlp").split(",")]
        self._where: dict[str, Any] = {
            "ftkit.job": settings.job,
            "ftkit.replica": settings.replica_id,
            "ftkit.rank": settings.group_rank,
        }
        resource = Resource.create({"service.name": "ftkit"}).merge(OTELResourceDetector().detect())
        self._provider = LoggerProvider(resource, shutdown_on_exit=False)
        for exporter in filter(None, exporters):
            self._provider.add_log_record_processor(BatchLogRecordProcessor(exporter))
        self._logger = self._provider.get_logger("ftkit")

    def export(self, kind: str, quorum_id: int, step: int, detail: Mapping[str, object]) -> None:
        """Queue one event without blocking."""
        from opentelemetry.logs import SeverityNumber

        severity = SeverityNumber.WARN if kind in _WARNINGS else SeverityNumber.INFO
        attributes = {f"ftkit.detail.{name}": _value(value) for name, value in detail.items()}
        self._logger.emit(
            timestamp=time.time_ns(),
            event_name=f"ftkit.{kind}",
            body=kind,
            severity_number=severity,
            severity_text=severity.name,
            attributes={**self._where, "ftkit.quorum": quorum_id, "ftkit.step": step, **attributes},
        )

    def close(self) -> None:
        """Send the queued events and stop."""
        thread = threading.Thread(target=self._provider.shutdown, name="ftkit-otel", daemon=True)
        try:
            thread.start()
        except RuntimeError:  # Python 3.12 starts no threads while it exits.
            self._provider.shutdown()
        else:
            thread.join(_FLUSH_S)


def _exporter(name: str) -> Any:
    """Create the OpenTelemetry log exporter with the given name.

    `name` is one entry of the comma-separated variable `OTEL_LOGS_EXPORTER`, such as `otlp`. For the name
    `none`, the result is None.
    """
    if name == "none":
        return None
    if name == "otlp":
        protocol = otel_variable("EXPORTER_OTLP_PROTOCOL", "http/protobuf")
        protocol = otel_variable("EXPORTER_OTLP_LOGS_PROTOCOL", protocol)
        if protocol not in _OTLP:
            raise ConfigError(f"OTEL_EXPORTER_OTLP_PROTOCOL must be http/protobuf or grpc, got {protocol}")
        name = _OTLP[protocol]
    for found in entry_points(group="opentelemetry_logs_exporter", name=name):
        return found.load()()
    raise ConfigError(
        f"the OpenTelemetry log exporter {name} is not installed; check OTEL_LOGS_EXPORTER, or run "
        "pip install 'ftkit[otel]'"
    )


def _value(value: object) -> Any:
    """Convert a value to a type that OpenTelemetry accepts as an attribute of a log record."""
    if isinstance(value, list | tuple | set | frozenset):
        return [_value(item) for item in value]
    if isinstance(value, bool | int | float):
        return value
    return str(value).encode(errors="replace").decode()  # One invalid character would lose the whole batch.
