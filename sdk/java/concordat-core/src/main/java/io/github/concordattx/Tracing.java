package io.github.concordattx;

import java.util.Map;

/** Connects the library to a tracer, so that one trace runs from the caller through services and nodes to the agents. */
public interface Tracing {
    /** Returns tracing through OpenTelemetry's global instance if its API is on the class path, and otherwise none. */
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
     * Starts a span. Its parent is this thread's current span, or else the one that the headers name.
     *
     * @param incoming the headers of the request that the span serves, or null
     */
    Span start(String name, Transport.Headers incoming);

    /** Returns the headers that carry this thread's current span to another process. Without a span there are none. */
    Map<String, String> headers();

    /** A span that has started. */
    interface Span {
        /** Runs work with this span as the current one. Any thread may call it, also after the end. */
        <T, E extends Throwable> T call(Work<T, E> work) throws E;

        /** Sets an attribute, whose value is a String or an Integer. */
        void attribute(String key, Object value);

        void end(boolean failed);
    }
}
