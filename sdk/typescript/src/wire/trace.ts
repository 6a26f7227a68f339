// Creates tracing spans for transactions and requests, and propagates them in HTTP headers.
//
// OpenTelemetry is an optional dependency. Without it, or without a registered SDK, nothing here has an effect.

import type * as OpenTelemetry from "@opentelemetry/api";
import { VERSION } from "../support/globals.js";

let api: typeof OpenTelemetry | undefined;
try {
  api = require("@opentelemetry/api"); // bundlers accept a missing module inside `try`
} catch {}

export interface Span {
  /** Calls `work` with this span as the active span. */
  run<T>(work: () => T): T;
  end(attributes: Record<string, string | number | undefined>, failed: boolean): void;
}

/** Starts a span whose parent is the active span or, failing that, the one in the incoming request's headers. */
export function startSpan(name: string, header?: (name: string) => string | null | undefined): Span {
  if (!api) return { run: (work) => work(), end() {} };
  const { context, propagation, trace, SpanStatusCode } = api;

  let parent = context.active();
  if (header && !trace.getSpan(parent)) {
    parent = propagation.extract(parent, header, { get: (_, name) => header(name) ?? undefined, keys: () => [] });
  }
  const span = trace.getTracer("concordat", VERSION).startSpan(name, {}, parent);

  return {
    run: (work) => context.with(trace.setSpan(parent, span), work),
    end(attributes, failed) {
      if (!span.isRecording()) return;
      if (failed) span.setStatus({ code: SpanStatusCode.ERROR });
      span.setAttributes(attributes).end();
    },
  };
}

/** Returns the headers that propagate the active span, such as `traceparent`. */
export function traceHeaders(): Record<string, string> {
  const headers = {};
  api?.propagation.inject(api.context.active(), headers);
  return headers;
}
