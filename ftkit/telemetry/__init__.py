"""Write logs as JSON, and export events through OpenTelemetry."""
