package io.github.concordattx;

import java.util.Map;

/** The no-op implementation behind {@link Tracing#none}. The same object serves as every span. */
final class NoTracing implements Tracing, Tracing.Span {
    @Override
    public Span start(String name, Transport.Headers incoming) {
        return this;
    }

    @Override
    public Map<String, String> headers() {
        return Map.of();
    }

    @Override
    public <T, E extends Throwable> T call(Work<T, E> work) throws E {
        return work.call();
    }

    @Override
    public void attribute(String key, Object value) {}

    @Override
    public void end(boolean failed) {}
}
