package io.github.concordattx;

import io.github.concordattx.internal.wire.Terms;
import java.time.Duration;
import java.util.Objects;

/**
 * How a route of a service takes part in the transactions of its callers. Start from {@link #ACCEPT}. A route without
 * such options refuses transactions with status 403.
 *
 * @param incoming whether the route joins them
 * @param isolation the isolation level in the service's own databases. Only a route with SERIALIZABLE joins a
 *     serializable transaction. Ordinary requests keep their level, so in PostgreSQL, move every writer of the route's
 *     tables to SERIALIZABLE before you declare it. See {@link Transaction#isolation}
 * @param maxTimeout the longest that a caller can make the route hold locks: 1 ms to 60 s
 * @param independent whether a request may run beside other work of its transaction in the same database, as when two
 *     services share one. It is like calling {@link Concordat#independentCalls} first in the handler, and has the same
 *     risks. The other work must declare it too. Such a route fails a serializable transaction
 */
public record Route(Incoming incoming, Isolation isolation, Duration maxTimeout, boolean independent) {
    /** Accepts transactions of up to 60 s. */
    public static final Route ACCEPT =
            new Route(Incoming.ACCEPT, Isolation.DEFAULT, Duration.ofMillis(Terms.MAX_TIMEOUT), false);

    /** Whether a route joins its caller's transaction. */
    public enum Incoming {
        /** Joins a verified transaction, and also serves requests without one. */
        ACCEPT,
        /** Joins a verified transaction, and answers 400 without one. */
        REQUIRE,
        /**
         * Serves every request as if it had no transaction, so its work commits at once. It is for a route that only
         * handles a gateway's subrequests, such as those of nginx's auth_request, which carry a copy of the header.
         */
        IGNORE
    }

    public Route {
        Objects.requireNonNull(incoming, "incoming");
        Objects.requireNonNull(isolation, "isolation");
        Terms.checkTimeout("maxTimeout", maxTimeout);
    }

    public Route withIncoming(Incoming value) {
        return new Route(value, isolation, maxTimeout, independent);
    }

    public Route withIsolation(Isolation value) {
        return new Route(incoming, value, maxTimeout, independent);
    }

    public Route withMaxTimeout(Duration value) {
        return new Route(incoming, isolation, value, independent);
    }

    public Route withIndependent(boolean value) {
        return new Route(incoming, isolation, maxTimeout, value);
    }
}
