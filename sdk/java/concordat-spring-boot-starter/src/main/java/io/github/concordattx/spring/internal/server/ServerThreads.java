package io.github.concordattx.spring.internal.server;

import java.util.stream.Stream;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.core.env.Environment;

/**
 * Determines how many requests the embedded server can handle concurrently. The service needs this number to reserve a
 * thread for each hold, so that the call that releases the hold's locks can always be served.
 */
public final class ServerThreads {
    private static final int DEFAULT = 200;

    private ServerThreads() {}

    public static int count(Environment environment) {
        Binder binder = Binder.get(environment);
        if (binder.bind("spring.threads.virtual.enabled", Boolean.class).orElse(false)) {
            return Integer.MAX_VALUE;
        }

        return Stream.of("server.tomcat.threads.max", "server.jetty.threads.max", "server.undertow.threads.worker")
                .map(property -> binder.bind(property, Integer.class).orElse(0))
                .filter(count -> count > 0)
                .findFirst()
                .orElse(DEFAULT);
    }
}
