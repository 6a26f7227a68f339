package io.github.concordattx.internal.wire;

import io.github.concordattx.ConcordatException.UnknownOutcome;

/** The three ways in which a caller can be left without an outcome. */
public final class UnknownOutcomes {
    /** The reason of an unknown outcome that the cluster cannot resolve. */
    public static final String ONE_PHASE = "ONE_PHASE";

    private UnknownOutcomes() {}

    /** The cluster has not told the outcome yet, and will. */
    public static UnknownOutcome unanswered(String id, Throwable cause) {
        return new UnknownOutcome(id, null, "the outcome is unknown; Concordat.get(id) tells it later", cause);
    }

    /** The database has not told the outcome of a one-phase commit. */
    public static UnknownOutcome ofOnePhase(String id, Throwable cause) {
        String message = "its one-phase commit has failed, but the database has not reported a rollback. The cluster"
                + " cannot tell whether it has committed, because it has no record of it; check the data before you"
                + " repeat the work";
        return new UnknownOutcome(id, ONE_PHASE, message, cause);
    }

    /** The cluster has decided, but a branch may not have followed. */
    public static UnknownOutcome heuristic(String id, String heuristic) {
        String message = "a branch was lost or settled by hand, so the data may not match the outcome; an operator"
                + " must check it";
        return new UnknownOutcome(id, heuristic, message, null);
    }
}
