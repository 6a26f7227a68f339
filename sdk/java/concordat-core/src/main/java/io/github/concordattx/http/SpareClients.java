package io.github.concordattx.http;

import io.github.concordattx.Transport;
import java.net.http.HttpClient;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.function.Supplier;

/**
 * Provides {@link Transport.Message#newConnection new connections} for adapters based on {@code java.net.http}. A call
 * needs a new connection when a load balancer keeps routing the pooled connections to a replica that does not have the
 * run's hold.
 *
 * <p>The JDK's client forbids {@code Connection: close}, so the only way to force a new connection is to create another
 * client. Each client keeps a thread until it is garbage-collected, so this class creates at most 32 per second.
 *
 * <p><b>Unstable:</b> this is part of the API for adapters, which may change in any release before 1.0.
 *
 * @param <T> the type of the client or its wrapper
 */
public final class SpareClients<T> {
    private static final int LIMIT = 32;

    private final Supplier<T> factory;
    private final List<T> recent = new ArrayList<>();

    public SpareClients(Supplier<T> factory) {
        this.factory = factory;
    }

    /** Returns whether this is the JDK's own client. A copy of a wrapper would lose what it adds, such as credentials. */
    public static boolean canCopy(HttpClient client) {
        return client.getClass().getModule().equals(HttpClient.class.getModule());
    }

    /** Returns a new client that follows no redirects, with all the other settings that {@code client} reveals. */
    public static HttpClient copyWithoutRedirects(HttpClient client) {
        HttpClient.Builder builder = HttpClient.newBuilder()
                .sslContext(client.sslContext())
                .sslParameters(client.sslParameters())
                .version(client.version());
        client.cookieHandler().ifPresent(builder::cookieHandler);
        client.connectTimeout().ifPresent(builder::connectTimeout);
        client.proxy().ifPresent(builder::proxy);
        client.authenticator().ifPresent(builder::authenticator);
        client.executor().ifPresent(builder::executor);
        return builder.build();
    }

    /** Returns a new client or, once the rate limit is reached, a random client created in the last second. */
    public synchronized T next() {
        if (recent.size() == LIMIT) {
            return recent.get(ThreadLocalRandom.current().nextInt(LIMIT));
        }

        T client = factory.get();
        recent.add(client);
        CompletableFuture.delayedExecutor(1, TimeUnit.SECONDS, Runnable::run).execute(() -> forget(client));
        return client;
    }

    private synchronized void forget(T client) {
        recent.remove(client);
    }
}
