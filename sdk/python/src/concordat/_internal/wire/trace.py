"""OpenTelemetry tracing (L15). Everything here is a no-op if OpenTelemetry is not installed."""

import importlib.util
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext

_INSTALLED = all(map(importlib.util.find_spec, ["opentelemetry", "opentelemetry.trace"]))
if _INSTALLED:
    from opentelemetry import propagate, trace


class Span:
    """A span whose parent is the current span or, failing that, the span named in the incoming request's headers."""

    def __init__(self, name: str, headers: Mapping[str, str] | None = None) -> None:
        self._span = None
        if _INSTALLED:
            has_parent = trace.get_current_span().get_span_context().is_valid
            parent = propagate.extract(headers) if headers and not has_parent else None
            self._span = trace.get_tracer("concordat").start_span(name, parent)

    def current(self) -> AbstractContextManager[object]:
        if self._span is None:
            return nullcontext()
        # Do not record exceptions, because their messages may contain application data.
        return trace.use_span(self._span, record_exception=False, set_status_on_exception=False)

    def end(self, failed: bool, **attributes: str | int) -> None:
        if self._span is None:
            return
        self._span.set_attributes({f"concordat.{name}": value for name, value in attributes.items() if value != ""})
        if failed:
            self._span.set_status(trace.StatusCode.ERROR)
        self._span.end()


def missing_trace_headers(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the trace propagation headers that the application's own instrumentation has not already added."""
    carrier: dict[str, str] = {}
    if _INSTALLED:
        propagate.inject(carrier)
    present = {name.lower() for name in headers}
    return {name: value for name, value in carrier.items() if name.lower() not in present}
