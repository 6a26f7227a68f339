package io.github.concordattx.internal.wire;

import io.github.concordattx.ConcordatException.UnknownOutcome;

/** Creates the exceptions for the three cases in which a caller cannot report a definite outcome. */
public final class UnknownOutcomes {
    /** The reason code for a one-phase commit, whose outcome the cluster cannot resolve. */
    public static final String ONE_PHASE = "ONE_PHASE";

    private UnknownOutcomes() {}

    /** The cluster did not report the outcome in time, but can be asked again later. */
    public static UnknownOutcome unanswered(String id, Throwable cause) {
        return new UnknownOutcome(id, null, "the outcome is unknown; Concordat.get(id) tells it later", cause);
    }

    /** The database did not report the outcome of a one-phase commit. */
    public static UnknownOutcome ofOnePhase(String id, Throwable cause) {
        String message = "its one-phase commit has failed, but the database has not reported a rollback. The cluster"
                + " cannot tell whether it has committed, because it has no record of it; check the data before you"
                + " repeat the work";
        return new UnknownOutcome(id, ONE_PHASE, message, cause);
    }

    /** The cluster reached a decision, but a branch may have been lost or settled differently. */
    public static UnknownOutcome heuristic(String id, String heuristic) {
        String message = "a branch was lost or settled by hand, so the data may not match the outcome; an operator"
                + " must check it";
        return new UnknownOutcome(id, heuristic, message, null);
    }
}
