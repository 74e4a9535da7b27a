"""Tests of the export of events, against OTLP receivers on loopback."""

import contextlib
import http.server
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
import torch
from opentelemetry.proto.collector.logs.v1 import logs_service_pb2 as otlp
from opentelemetry.proto.collector.logs.v1 import logs_service_pb2_grpc as otlp_grpc

import ftkit
from ftkit.errors import ConfigError


@contextlib.contextmanager
def over_http(requests):
    class Receiver(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            assert self.path == "/v1/logs"
            body = self.rfile.read(int(self.headers["Content-Length"]))
            requests.append((otlp.ExportLogsServiceRequest.FromString(body), self.headers["team"]))
            self.send_response(200)
            self.end_headers()

    with http.server.HTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server.server_port
        server.shutdown()


@contextlib.contextmanager
def over_grpc(requests):
    class Receiver(otlp_grpc.LogsServiceServicer):
        def Export(self, request, context):
            requests.append((request, dict(context.invocation_metadata())["team"]))
            return otlp.ExportLogsServiceResponse()

    with ThreadPoolExecutor(1) as pool:
        server = grpc.server(pool)
        otlp_grpc.add_LogsServiceServicer_to_server(Receiver(), server)
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        yield port
        server.stop(None).wait()


def values(attributes):
    return {a.key: getattr(a.value, a.value.WhichOneof("value")) for a in attributes}


@pytest.mark.parametrize(("protocol", "receiver"), [("", over_http), ("grpc", over_grpc)])
def test_every_event_reaches_the_collector_that_the_standard_variables_name(protocol, receiver, monkeypatch):
    requests, events = [], []
    monkeypatch.setattr("ftkit.telemetry.otel._FLUSH_S", 60.0)
    with receiver(requests) as port:
        for name, value in {
            "FTKIT_OTEL": "1",
            "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{port}",
            "OTEL_EXPORTER_OTLP_PROTOCOL": protocol,
            "OTEL_EXPORTER_OTLP_HEADERS": "team=llm",
            "OTEL_SERVICE_NAME": "pretraining",
            "no_proxy": "127.0.0.1",
        }.items():
            monkeypatch.setenv(name, value)
        with ftkit.Manager(
            state={"model": torch.nn.Linear(2, 2)}, alone=True, job="j", replica_id="r"
        ) as manager:
            manager.on_event(events.append)
            for fails in (False, True, False):
                manager.start_step()
                if fails:
                    manager.report_error(RuntimeError("<b>bad</b> batch"))
                manager.should_commit()
    logs = [logs for request, _ in requests for logs in request.resource_logs]
    records = [record for found in logs for scope in found.scope_logs for record in scope.log_records]
    assert {team for _, team in requests} == {"llm"}
    assert values(logs[0].resource.attributes)["service.name"] == "pretraining"
    assert sorted(r.event_name for r in records) == sorted(f"ftkit.{event.kind}" for event in events)
    failed = next(record for record in records if record.event_name == "ftkit.failed_step")
    found = values(failed.attributes)
    assert [found[f"ftkit.{key}"] for key in ("job", "replica", "rank", "quorum", "step")] == [
        "j",
        "r",
        0,
        1,
        1,
    ]
    assert (failed.severity_text, "<b>bad</b> batch" in found["ftkit.detail.why"]) == ("WARN", True)


def test_a_missing_package_or_an_unknown_protocol_is_an_error_at_setup(monkeypatch):
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_PROTOCOL", "http/json")
    with pytest.raises(ConfigError, match="must be http/protobuf or grpc"):
        ftkit.Manager(alone=True, otel=True)
    monkeypatch.setitem(sys.modules, "opentelemetry.sdk.logs", None)
    with pytest.raises(ConfigError, match=r"ftkit\[otel\]"):
        ftkit.Manager(alone=True, otel=True)
