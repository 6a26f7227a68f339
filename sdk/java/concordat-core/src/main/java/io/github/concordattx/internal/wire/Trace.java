package io.github.concordattx.internal.wire;

import io.github.concordattx.Tracing;
import io.github.concordattx.Transport;
import java.util.Map;

/** The span of a transaction or request, with the headers that propagate it to other processes. */
public record Trace(Tracing tracing, Tracing.Span span, Map<String, String> ownHeaders) {
    public static final Trace NONE = start(Tracing.none(), "", null);

    public static Trace start(Tracing tracing, String name, Transport.Headers incoming) {
        Tracing.Span span = tracing.start(name, incoming);
        return new Trace(tracing, span, span.call(tracing::headers));
    }

    /** Returns the trace headers for a call. Falls back to this span if the calling thread has no current span. */
    public Map<String, String> headers() {
        Map<String, String> current = tracing.headers();
        return current.isEmpty() ? ownHeaders : current;
    }

    /**
     * Ends the span.
     *
     * @param failure the kind of the latest failure, such as DEADLOCK, or null. It is set even if a retry committed
     */
    public void end(String failure, boolean failed) {
        if (failure != null) {
            span.attribute("concordat.failure", failure);
        }
        span.end(failed);
    }
}
