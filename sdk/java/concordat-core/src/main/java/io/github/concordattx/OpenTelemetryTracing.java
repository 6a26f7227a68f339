package io.github.concordattx;

import io.opentelemetry.api.GlobalOpenTelemetry;
import io.opentelemetry.api.OpenTelemetry;
import io.opentelemetry.api.trace.SpanKind;
import io.opentelemetry.api.trace.StatusCode;
import io.opentelemetry.context.Context;
import io.opentelemetry.context.Scope;
import io.opentelemetry.context.propagation.TextMapGetter;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.function.Supplier;

/** Traces through OpenTelemetry. Only this class needs {@code opentelemetry-api}, which is an optional dependency. */
public final class OpenTelemetryTracing implements Tracing {
    private final Supplier<OpenTelemetry> instance;

    private OpenTelemetryTracing(Supplier<OpenTelemetry> instance) {
        this.instance = instance;
    }

    /** Returns a {@link Tracing} that uses the given OpenTelemetry instance instead of the global one. */
    public static Tracing of(OpenTelemetry instance) {
        Objects.requireNonNull(instance, "instance");
        return new OpenTelemetryTracing(() -> instance);
    }

    /**
     * Looks up the global instance on each use. Calling {@code GlobalOpenTelemetry.get()} before the application has
     * configured OpenTelemetry would install a no-op instance.
     */
    static Tracing global() {
        return new OpenTelemetryTracing(GlobalOpenTelemetry::get);
    }

    @Override
    public Span start(String name, Transport.Headers incoming) {
        OpenTelemetry telemetry = instance.get();
        boolean entersProcess = incoming != null && !hasCurrentSpan();
        Context parent = entersProcess
                ? telemetry.getPropagators().getTextMapPropagator().extract(Context.current(), incoming, new Getter())
                : Context.current();

        io.opentelemetry.api.trace.Span span = telemetry
                .getTracer(Tracing.class.getPackageName())
                .spanBuilder(name)
                .setParent(parent)
                .setSpanKind(entersProcess ? SpanKind.SERVER : SpanKind.INTERNAL)
                .startSpan();
        return new Started(span, parent.with(span));
    }

    @Override
    public Map<String, String> headers() {
        Map<String, String> headers = new HashMap<>();
        if (hasCurrentSpan()) {
            instance.get().getPropagators().getTextMapPropagator().inject(Context.current(), headers, Map::put);
        }
        return headers;
    }

    private static boolean hasCurrentSpan() {
        return io.opentelemetry.api.trace.Span.current().getSpanContext().isValid();
    }

    private record Started(io.opentelemetry.api.trace.Span span, Context context) implements Span {
        @Override
        @SuppressWarnings("try")
        public <T, E extends Throwable> T call(Work<T, E> work) throws E {
            try (Scope scope = context.makeCurrent()) {
                return work.call();
            }
        }

        @Override
        public void attribute(String key, Object value) {
            if (value instanceof Integer number) {
                span.setAttribute(key, number.longValue());
            } else {
                span.setAttribute(key, value.toString());
            }
        }

        @Override
        public void end(boolean failed) {
            span.setStatus(failed ? StatusCode.ERROR : StatusCode.UNSET).end();
        }
    }

    private static final class Getter implements TextMapGetter<Transport.Headers> {
        @Override
        @SuppressWarnings("deprecation") // Older versions of the API require this method.
        public Iterable<String> keys(Transport.Headers headers) {
            return List.of();
        }

        @Override
        public String get(Transport.Headers headers, String name) {
            return headers.values(name).stream().findFirst().orElse(null);
        }
    }
}
