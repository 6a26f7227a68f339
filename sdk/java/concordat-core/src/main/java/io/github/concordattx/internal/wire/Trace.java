package io.github.concordattx.internal.wire;

import io.github.concordattx.Tracing;
import io.github.concordattx.Transport;
import java.util.Map;

/** The span of a transaction or request, and the headers that name it as the parent. */
public record Trace(Tracing tracing, Tracing.Span span, Map<String, String> ownHeaders) {
    public static final Trace NONE = start(Tracing.none(), "", null);

    public static Trace start(Tracing tracing, String name, Transport.Headers incoming) {
        Tracing.Span span = tracing.start(name, incoming);
        return new Trace(tracing, span, span.call(tracing::headers));
    }

    /** Returns the headers for a call. A thread that has the transaction but no span still joins the trace. */
    public Map<String, String> headers() {
        Map<String, String> current = tracing.headers();
        return current.isEmpty() ? ownHeaders : current;
    }

    /** The failure is a word of the report, or null. A transaction that commits after a retry has one too. */
    public void end(String failure, boolean failed) {
        if (failure != null) {
            span.attribute("concordat.failure", failure);
        }
        span.end(failed);
    }
}
