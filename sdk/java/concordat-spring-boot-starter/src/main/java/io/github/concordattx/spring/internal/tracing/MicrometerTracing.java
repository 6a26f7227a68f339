package io.github.concordattx.spring.internal.tracing;

import io.github.concordattx.Tracing;
import io.github.concordattx.Transport;
import io.github.concordattx.Work;
import io.micrometer.observation.Observation;
import io.micrometer.observation.ObservationRegistry;
import io.micrometer.observation.transport.Kind;
import io.micrometer.observation.transport.ReceiverContext;
import io.micrometer.tracing.Tracer;
import io.micrometer.tracing.propagation.Propagator;
import java.util.HashMap;
import java.util.Map;
import java.util.Optional;
import org.springframework.beans.factory.BeanFactory;

/** Records transactions and requests as Micrometer observations, which the application's tracer turns into spans. */
public record MicrometerTracing(ObservationRegistry registry, Tracer tracer, Propagator propagator) implements Tracing {
    /** Returns an instance if the application has configured Micrometer Tracing. */
    public static Optional<Tracing> find(BeanFactory beans) {
        ObservationRegistry registry =
                beans.getBeanProvider(ObservationRegistry.class).getIfUnique();
        Tracer tracer = beans.getBeanProvider(Tracer.class).getIfUnique();
        Propagator propagator = beans.getBeanProvider(Propagator.class).getIfUnique();
        boolean isSetUp = registry != null && tracer != null && propagator != null;
        return isSetUp ? Optional.of(new MicrometerTracing(registry, tracer, propagator)) : Optional.empty();
    }

    @Override
    public Span start(String name, Transport.Headers incoming) {
        boolean entersProcess = incoming != null && tracer.currentSpan() == null;
        return new Started(
                Observation.start(name, () -> entersProcess ? receive(incoming) : new Observation.Context(), registry));
    }

    private static Observation.Context receive(Transport.Headers incoming) {
        ReceiverContext<Transport.Headers> context = new ReceiverContext<>(
                (headers, name) -> headers.values(name).stream().findFirst().orElse(null), Kind.SERVER);
        context.setCarrier(incoming);
        return context;
    }

    @Override
    public Map<String, String> headers() {
        Map<String, String> headers = new HashMap<>();
        io.micrometer.tracing.Span current = tracer.currentSpan();
        if (current != null) {
            propagator.inject(current.context(), headers, Map::put);
        }
        return headers;
    }

    private record Started(Observation observation) implements Span {
        @Override
        @SuppressWarnings("try")
        public <T, E extends Throwable> T call(Work<T, E> work) throws E {
            try (Observation.Scope scope = observation.openScope()) {
                return work.call();
            }
        }

        /** Uses a high-cardinality key, because transaction ids would otherwise each create a time series. */
        @Override
        public void attribute(String key, Object value) {
            observation.highCardinalityKeyValue(key, value.toString());
        }

        @Override
        public void end(boolean failed) {
            if (failed) {
                observation.error(new TransactionFailed());
            }
            observation.stop();
        }
    }

    /** A stand-in error. Micrometer needs an exception, but the real one could leak SQL values into the trace. */
    @SuppressWarnings("serial")
    private static final class TransactionFailed extends Exception {
        TransactionFailed() {
            super("see the attribute concordat.failure", null, false, false);
        }
    }
}
