package io.github.concordattx;

import java.time.Duration;
import java.util.Objects;
import java.util.Set;

/**
 * How a route of a service treats the transactions of its callers. Start from {@link #DEFAULT}.
 *
 * @param incoming whether the route joins them
 * @param isolation the isolation level in the service's own databases
 * @param allowNoWork whether a POST, PUT, PATCH or DELETE may succeed although it has used no wrapped data source and
 *     made no call. Otherwise that fails the transaction, because the work has probably committed outside it
 * @param maxTimeout the longest that a caller can make the route hold locks: 1 ms to 60 s
 */
public record Route(Incoming incoming, Isolation isolation, boolean allowNoWork, Duration maxTimeout) {
    /** Accepts transactions of up to 60 s, and expects work. */
    public static final Route DEFAULT =
            new Route(Incoming.ACCEPT, Isolation.DEFAULT, false, Duration.ofMillis(Terms.MAX_TIMEOUT));

    private static final Set<String> WRITING_METHODS = Set.of("POST", "PUT", "PATCH", "DELETE");

    /** Whether a route joins its caller's transaction. */
    public enum Incoming {
        /** Joins a verified transaction, and also serves requests without one. */
        ACCEPT,
        /** Joins a verified transaction, and answers 400 without one. */
        REQUIRE,
        /** Answers 403 to a transaction. This suits a route that begins its own, and must decide it alone. */
        REFUSE
    }

    public Route {
        Objects.requireNonNull(incoming, "incoming");
        Objects.requireNonNull(isolation, "isolation");
        Transaction.checkTimeout("maxTimeout", maxTimeout);
    }

    boolean expectsWork(String method) {
        return !allowNoWork && (incoming == Incoming.REQUIRE || WRITING_METHODS.contains(method));
    }

    public Route withIncoming(Incoming value) {
        return new Route(value, isolation, allowNoWork, maxTimeout);
    }

    public Route withIsolation(Isolation value) {
        return new Route(incoming, value, allowNoWork, maxTimeout);
    }

    public Route withAllowNoWork(boolean value) {
        return new Route(incoming, isolation, value, maxTimeout);
    }

    public Route withMaxTimeout(Duration value) {
        return new Route(incoming, isolation, allowNoWork, value);
    }
}
