package io.github.concordattx.internal.wire;

import io.github.concordattx.ConcordatException;
import java.lang.invoke.MethodHandles;

/**
 * Creates the library's exceptions. Their constructors are not public, and Java has no access level for the packages of
 * one library. So {@link ConcordatException} installs a factory here, as the JDK does for its own packages.
 */
public abstract class Errors {
    /** The reason of an unknown outcome that the cluster cannot resolve. */
    public static final String ONE_PHASE = "ONE_PHASE";

    private static volatile Errors factory;

    public static Errors factory() {
        try {
            MethodHandles.lookup().ensureInitialized(ConcordatException.class);
        } catch (IllegalAccessException e) {
            throw new LinkageError("ConcordatException is public", e);
        }
        return factory;
    }

    public static void install(Errors implementation) {
        factory = implementation;
    }

    public abstract ConcordatException conflict(String id, String message, String participant, Throwable cause);

    public abstract ConcordatException secondCall(String id, String message, Throwable cause);

    public abstract ConcordatException missingReceipt(String id, String message, Throwable cause);

    public abstract ConcordatException rollbackOnly(String id, String message, Throwable cause);

    public abstract ConcordatException aborted(String id, String code, String participant, String message);

    public abstract ConcordatException alreadyCommitted(String id);

    public abstract ConcordatException unknownOutcome(String id, Throwable cause);

    public abstract ConcordatException unknownOnePhaseOutcome(String id, Throwable cause);

    public abstract ConcordatException heuristic(String id, String heuristic);

    public abstract ConcordatException noTransaction(String id, String message);

    public abstract ConcordatException clusterError(String id, String reason, String message, Throwable cause);

    /** Appends a sentence to the message, and returns the same exception. */
    public abstract ConcordatException withAdvice(ConcordatException exception, String sentence);

    /** Returns the participant because of which the cluster has refused the run, or the empty string. */
    public abstract String participantOf(ConcordatException.Conflict conflict);
}
