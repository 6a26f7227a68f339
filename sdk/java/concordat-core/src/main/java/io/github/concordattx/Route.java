package io.github.concordattx;

import io.github.concordattx.internal.wire.Terms;
import java.time.Duration;
import java.util.Objects;

/**
 * Options that control how a route takes part in its callers' transactions. Start from {@link #ACCEPT}. A route without
 * options refuses transactions with status 403.
 *
 * @param incoming whether the route joins incoming transactions
 * @param isolation the isolation level in the service's own databases. Only a SERIALIZABLE route can join a
 *     serializable transaction. Requests without a transaction keep their usual level. PostgreSQL enforces
 *     serializability only among SERIALIZABLE transactions, so before you choose that level, make sure that all code
 *     that writes to the route's tables uses it. See {@link Transaction#isolation}
 * @param maxTimeout the longest time for which a caller can make the route hold locks, from 1 ms to 60 s
 * @param independent whether a request may share a database with other branches of its transaction, for example when
 *     two services use the same database. This is equivalent to calling {@link Concordat#independentCalls} at the start
 *     of the handler, and carries the same risks. The other branches must be independent too. A serializable
 *     transaction that calls such a route fails
 * @param discardDeclinedWrites whether a transaction may commit without the writes that the handler committed, or made
 *     through its own calls, before it responded with a 4xx status or, with Dubbo, threw an exception. Such writes are
 *     always rolled back. By default, the caller then receives the response, but cannot commit
 * @param readWaits whether a read on which a write depends waits for the undecided transactions that may have changed
 *     its result. This also applies to the route's requests without a transaction. Turn it off only if the handler locks
 *     the rows that it decides on, as with SELECT FOR UPDATE
 */
public record Route(
        Incoming incoming,
        Isolation isolation,
        Duration maxTimeout,
        boolean independent,
        boolean discardDeclinedWrites,
        boolean readWaits) {
    /** Accepts transactions, and limits their timeout to 60 s. */
    public static final Route ACCEPT =
            new Route(Incoming.ACCEPT, Isolation.DEFAULT, Duration.ofMillis(Terms.MAX_TIMEOUT), false, false, true);

    /** Whether a route joins its caller's transaction. */
    public enum Incoming {
        /** Joins a verified transaction, and also serves requests without one. */
        ACCEPT,
        /** Joins a verified transaction, and rejects requests without one with status 400. */
        REQUIRE,
        /**
         * Ignores the transaction header, so the request's work commits immediately. Use this for a route that only
         * handles gateway subrequests, such as nginx's auth_request, which carry a copy of the header.
         */
        IGNORE
    }

    public Route {
        Objects.requireNonNull(incoming, "incoming");
        Objects.requireNonNull(isolation, "isolation");
        Terms.checkTimeout("maxTimeout", maxTimeout);
    }

    public Route withIncoming(Incoming value) {
        return new Route(value, isolation, maxTimeout, independent, discardDeclinedWrites, readWaits);
    }

    public Route withIsolation(Isolation value) {
        return new Route(incoming, value, maxTimeout, independent, discardDeclinedWrites, readWaits);
    }

    public Route withMaxTimeout(Duration value) {
        return new Route(incoming, isolation, value, independent, discardDeclinedWrites, readWaits);
    }

    public Route withIndependent(boolean value) {
        return new Route(incoming, isolation, maxTimeout, value, discardDeclinedWrites, readWaits);
    }

    public Route withDiscardDeclinedWrites(boolean value) {
        return new Route(incoming, isolation, maxTimeout, independent, value, readWaits);
    }

    public Route withReadWaits(boolean value) {
        return new Route(incoming, isolation, maxTimeout, independent, discardDeclinedWrites, value);
    }
}
