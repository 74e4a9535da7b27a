"""Name the packages with which the real torchft runs. It needs an older OpenTelemetry than ftkit's extra."""

DEPENDENCIES = (
    *("importlib-metadata==8.7.0", "zipp==4.1.2", "opentelemetry-semantic-conventions==0.60b1"),
    *(f"opentelemetry-{name}==1.39.1" for name in ("api", "sdk", "proto")),
    *(f"opentelemetry-exporter-otlp-proto-{name}==1.39.1" for name in ("common", "http")),
)
NIGHTLY = ("torchft-nightly==2026.10.26", "parameterized==0.9.0", *DEPENDENCIES)
