package io.github.concordattx.internal.wire;

/**
 * Whether a request uses holds and, if not, why.
 *
 * <p>A run fails with a SecondCall error if it uses one database in two separate database transactions. A hold normally
 * prevents that, by keeping a service's transaction open between calls. Each constant carries the advice that the error
 * gives in its situation.
 */
public enum Holding {
    /**
     * The caller did not ask for holds. The advice covers both possible causes, because the library cannot tell whether
     * the database was first used by the same service.
     */
    NOT_ASKED("If both calls go to one service, set the hold option on the caller's transaction (in Java, hold(true) or"
            + " @ConcordatTransaction(hold = true)); every service in the call chain must allow holds. If two services,"
            + " or a service and the caller, use the same database, a hold does not help"),
    /** The caller asked for holds, but this service has disabled them. */
    TURNED_OFF("This service has max holds set to 0, so it cannot keep its transaction open. Raise maxHolds (in Spring,"
            + " concordat.service.max-holds). If another service or the caller uses the same database, that does not"
            + " help"),
    /**
     * Service A called B, and B is now calling A. This request cannot use A's hold, because A's first request is still
     * using it.
     */
    CALL_BACK("This call loops back to a service that is still waiting for its own outgoing call. Pass the data with"
            + " that call, or call this service after it has responded. Otherwise"),
    /** The request uses holds. */
    ON("If only this service uses that database, a client or proxy repeated a call: give it a longer timeout. If"
            + " another service, the caller or a second pool uses the same database");

    /** The libraries for all languages use this exact wording. */
    private static final String RISK = "can lose updates";

    /** The first part of the advice. {@link #withIndependence} completes its last sentence. */
    private final String remedy;

    Holding(String remedy) {
        this.remedy = remedy;
    }

    public String adviceForSecondCall() {
        return withIndependence(remedy);
    }

    public static String adviceForSameDatabase() {
        return withIndependence(
                "Two services, a service and the caller, or two pools use the same database, and they cannot share a"
                        + " database transaction, even with a hold");
    }

    /** Appends the last resort, which is to allow several branches in one database by declaring them independent. */
    static String withIndependence(String remedy) {
        return remedy + ": let one of them do the work. Independent branches block on each other's locks, cannot see"
                + " each other's writes, and " + RISK
                + "; declare both independent only if they share no rows and the transaction is not serializable, using"
                + " the route's independent option (in Spring, independent=true in concordat.routes; in a caller, call"
                + " Concordat.independentCalls() first)";
    }
}
