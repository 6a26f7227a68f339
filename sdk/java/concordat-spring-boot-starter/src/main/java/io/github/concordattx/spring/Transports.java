package io.github.concordattx.spring;

import io.github.concordattx.http.SpareClients;
import java.util.function.Supplier;
import org.springframework.util.function.SingletonSupplier;

/**
 * A request factory or connector built by Spring Boot, plus the copies that transactional calls need.
 *
 * <p>One copy has redirects disabled, because the library must read the receipts in a redirect response. Spare copies
 * provide new connections. They are needed because a call must reach the replica that has the run's hold, and a load
 * balancer may have routed the pooled connections to other replicas.
 *
 * @param <T> the type of the factory or connector
 */
final class Transports<T> {
    /** The instance with the application's own settings, which is used outside runs. */
    final T configured;

    final boolean followsRedirects;
    /**
     * Supplies the copy without redirects. It is created on first use, and only if {@code configured} follows
     * redirects.
     */
    private final Supplier<T> twin;

    private final SpareClients<T> spares;

    /** {@code builder} must create a new instance with the same settings, but with redirects disabled. */
    Transports(T configured, boolean followsRedirects, Supplier<T> builder) {
        this.configured = configured;
        this.followsRedirects = followsRedirects;
        twin = followsRedirects ? SingletonSupplier.of(builder) : () -> configured;
        spares = new SpareClients<>(builder);
    }

    /** Returns whether "Connection: close" can force a new connection. Only the JDK's client forbids that header. */
    boolean canCloseConnections() {
        return !configured.getClass().getSimpleName().startsWith("JdkClientHttp");
    }

    /** Returns an instance that does not follow redirects, for a call inside a run. */
    T forRun(boolean newConnection) {
        return newConnection && !canCloseConnections() ? spares.next() : twin.get();
    }
}
