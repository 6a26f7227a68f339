package io.github.concordattx.spring;

import io.github.concordattx.http.SpareClients;
import java.util.function.Supplier;
import org.springframework.util.function.SingletonSupplier;

/**
 * A request factory or connector that Spring Boot has built, and its variations for the calls of a run.
 *
 * @param <T> the factory's or connector's type
 */
final class Transports<T> {
    final T configured;
    final boolean followsRedirects;
    private final Supplier<T> twin;
    private final SpareClients<T> spares;

    /** The builder returns a new one with the same settings, except that it follows no redirects. */
    Transports(T configured, boolean followsRedirects, Supplier<T> builder) {
        this.configured = configured;
        this.followsRedirects = followsRedirects;
        twin = followsRedirects ? SingletonSupplier.of(builder) : () -> configured;
        spares = new SpareClients<>(builder);
    }

    /** The JDK's client forbids the header "Connection: close", which makes any other open a new connection. */
    boolean canCloseConnections() {
        return !configured.getClass().getSimpleName().startsWith("JdkClientHttp");
    }

    /** Returns one that follows no redirects: the run would commit without the work that came before an unseen one. */
    T forRun(boolean newConnection) {
        return newConnection && !canCloseConnections() ? spares.next() : twin.get();
    }
}
