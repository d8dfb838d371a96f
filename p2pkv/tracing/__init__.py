"""OpenTelemetry tracing for the agent and the router. See ``docs/tracing.md``.

Only :mod:`.sdk` imports OpenTelemetry, and only in a process whose environment configures an exporter.
"""
