package io.github.concordattx;

import java.util.Map;

/** Connects the library to a tracer, so that a single trace covers the caller, services, nodes and agents. */
public interface Tracing {
    /** Uses OpenTelemetry's global instance if its API is on the class path, and otherwise disables tracing. */
    static Tracing detect() {
        try {
            Class.forName("io.opentelemetry.api.OpenTelemetry", false, Tracing.class.getClassLoader());
            return OpenTelemetryTracing.global();
        } catch (ClassNotFoundException e) {
            return none();
        }
    }

    /** Returns tracing that records nothing, and adds no headers. */
    static Tracing none() {
        return new NoTracing();
    }

    /**
     * Starts a span. Its parent is this thread's current span or, if there is none, the span in the headers.
     *
     * @param incoming the headers of the request being served, or null
     */
    Span start(String name, Transport.Headers incoming);

    /** Returns the headers that propagate this thread's current span, or an empty map if there is no span. */
    Map<String, String> headers();

    /** A span that has started. */
    interface Span {
        /** Runs work with this span as the current span. Any thread may call this, even after the span has ended. */
        <T, E extends Throwable> T call(Work<T, E> work) throws E;

        /** Sets an attribute, whose value is a String or an Integer. */
        void attribute(String key, Object value);

        void end(boolean failed);
    }
}
