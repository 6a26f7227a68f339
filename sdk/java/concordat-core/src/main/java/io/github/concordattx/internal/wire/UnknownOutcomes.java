package io.github.concordattx.internal.wire;

import io.github.concordattx.ConcordatException.UnknownOutcome;

/** Creates the exceptions for the three cases in which a caller cannot report a definite outcome. */
public final class UnknownOutcomes {
    /** The reason code for a one-phase commit, whose outcome the cluster cannot resolve. */
    public static final String ONE_PHASE = "ONE_PHASE";

    private UnknownOutcomes() {}

    /** The cluster did not report the outcome in time, but can be asked again later. */
    public static UnknownOutcome unanswered(String id, Throwable cause) {
        return new UnknownOutcome(
                id,
                null,
                "the outcome is unknown; look it up with Concordat.get(id) before you repeat the work",
                cause);
    }

    /** The database did not report the outcome of a one-phase commit. */
    public static UnknownOutcome ofOnePhase(String id, Throwable cause) {
        String message = "the one-phase commit returned an error, but the database did not confirm a rollback. The"
                + " cluster cannot tell whether the transaction committed, because it keeps no record of one-phase"
                + " commits; check the data before you repeat the work";
        return new UnknownOutcome(id, ONE_PHASE, message, cause);
    }

    /** The cluster reached a decision, but a branch may have been lost or settled differently. */
    public static UnknownOutcome heuristic(String id, String heuristic) {
        String message = "a branch was lost or settled by hand, so the data may not match the outcome; an operator"
                + " must check it";
        return new UnknownOutcome(id, heuristic, message, null);
    }
}
