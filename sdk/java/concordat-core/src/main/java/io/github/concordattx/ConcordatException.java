package io.github.concordattx;

import io.github.concordattx.internal.wire.Errors;

/**
 * The exceptions of this library. After all but {@link UnknownOutcome} and {@link AlreadyCommitted}, nothing was
 * committed. JDBC methods throw them as the cause of an {@code SQLException}.
 */
@SuppressWarnings("serial")
public abstract sealed class ConcordatException extends RuntimeException {
    static {
        Errors.install(new Factory());
    }

    private final String id;
    private String advice;

    private ConcordatException(String id, String message, Throwable cause) {
        super(id == null ? message : "transaction " + id + ": " + message, cause);
        this.id = id;
    }

    /** Returns the id of the transaction, or null if there is none. */
    public String id() {
        return id;
    }

    @Override
    public String getMessage() {
        return advice == null ? super.getMessage() : super.getMessage() + ". " + advice;
    }

    /**
     * A lock timeout, deadlock, serialization failure or lost hold, or a run that the cluster has refused, as after a
     * database's failover. A caller gets this when no retry is left.
     */
    public static final class Conflict extends ConcordatException {
        /** The participant because of which the cluster has refused the run, or the empty string. */
        private final String participant;

        Conflict(String id, String message, String participant, Throwable cause) {
            super(id, message, cause);
            this.participant = participant;
        }
    }

    /** Two requests of one run used the same database. The usual remedy is {@link Transaction#hold}. */
    public static final class SecondCall extends ConcordatException {
        SecondCall(String id, String message, Throwable cause) {
            super(id, message, cause);
        }
    }

    /** A call succeeded without valid receipts, so the service may have committed its work alone. */
    public static final class MissingReceipt extends ConcordatException {
        MissingReceipt(String id, String message, Throwable cause) {
            super(id, message, cause);
        }
    }

    /** Something else forbids the commit, such as the timeout. The message says what. */
    public static final class RollbackOnly extends ConcordatException {
        RollbackOnly(String id, String message, Throwable cause) {
            super(id, message, cause);
        }
    }

    /** The cluster has logged ABORT. */
    public static final class Aborted extends ConcordatException {
        private final String code;
        private final String participant;

        Aborted(String id, String code, String participant, String message) {
            super(
                    id,
                    "aborted" + (participant.isEmpty() ? "" : " by " + participant) + ": " + code + ": " + message,
                    null);
            this.code = code;
            this.participant = participant;
        }

        /** Returns the code of the reason, such as {@code CONDITION}. */
        public String code() {
            return code;
        }

        /** Returns the participant that caused the abort, or the empty string. */
        public String participant() {
            return participant;
        }
    }

    /** Another call has committed the chosen id. This call has changed nothing. */
    public static final class AlreadyCommitted extends ConcordatException {
        AlreadyCommitted(String id) {
            super(id, "another call has already committed this id", null);
        }
    }

    /** The transaction commits or rolls back completely, and {@link Concordat#get} tells which; but see {@link #reason}. */
    public static final class UnknownOutcome extends ConcordatException {
        private final String reason;

        UnknownOutcome(String id, String reason, String message, Throwable cause) {
            super(id, reason == null ? message : reason + ": " + message, cause);
            this.reason = reason;
        }

        /**
         * Returns null, unless only the data can tell what has happened:
         *
         * <ul>
         *   <li>A reason that starts with {@code HEURISTIC}: a database has lost a branch, or somebody has settled one by
         *       hand. The work may be done in part, and an operator must check it.
         *   <li>{@code ONE_PHASE}: the answer to a {@link Transaction#onePhaseCommit one-phase commit} was lost, and the
         *       cluster has no record of it.
         * </ul>
         */
        public String reason() {
            return reason;
        }
    }

    /** The work needs a transaction, and the thread has none or its request has ended. */
    public static final class NoTransaction extends ConcordatException {
        NoTransaction(String id, String message) {
            super(id, message, null);
        }
    }

    /** The cluster rejected a request or could not be reached. */
    public static final class ClusterError extends ConcordatException {
        private final String reason;

        ClusterError(String id, String reason, String message, Throwable cause) {
            super(id, reason + ": " + message, cause);
            this.reason = reason;
        }

        /** Returns the node's reason or code, such as {@code NOT_FOUND}; {@code UNAVAILABLE} if no node answered. */
        public String reason() {
            return reason;
        }
    }

    /** Lets the internal packages call the constructors, which are not part of the API. */
    private static final class Factory extends Errors {
        @Override
        public ConcordatException conflict(String id, String message, String participant, Throwable cause) {
            return new Conflict(id, message, participant, cause);
        }

        @Override
        public ConcordatException secondCall(String id, String message, Throwable cause) {
            return new SecondCall(id, message, cause);
        }

        @Override
        public ConcordatException missingReceipt(String id, String message, Throwable cause) {
            return new MissingReceipt(id, message, cause);
        }

        @Override
        public ConcordatException rollbackOnly(String id, String message, Throwable cause) {
            return new RollbackOnly(id, message, cause);
        }

        @Override
        public ConcordatException aborted(String id, String code, String participant, String message) {
            return new Aborted(id, code, participant, message);
        }

        @Override
        public ConcordatException alreadyCommitted(String id) {
            return new AlreadyCommitted(id);
        }

        @Override
        public ConcordatException unknownOutcome(String id, Throwable cause) {
            return new UnknownOutcome(id, null, "the outcome is unknown; Concordat.get(id) tells it later", cause);
        }

        @Override
        public ConcordatException unknownOnePhaseOutcome(String id, Throwable cause) {
            String message =
                    "its one-phase commit has failed, but the database has not reported a rollback. The cluster"
                            + " cannot tell whether it has committed, because it has no record of it; check the data before you"
                            + " repeat the work";
            return new UnknownOutcome(id, ONE_PHASE, message, cause);
        }

        @Override
        public ConcordatException heuristic(String id, String heuristic) {
            String message = "a branch was lost or settled by hand, so the data may not match the outcome; an operator"
                    + " must check it";
            return new UnknownOutcome(id, heuristic, message, null);
        }

        @Override
        public ConcordatException noTransaction(String id, String message) {
            return new NoTransaction(id, message);
        }

        @Override
        public ConcordatException clusterError(String id, String reason, String message, Throwable cause) {
            return new ClusterError(id, reason, message, cause);
        }

        @Override
        public ConcordatException withAdvice(ConcordatException exception, String sentence) {
            exception.advice = sentence;
            return exception;
        }

        @Override
        public String participantOf(Conflict conflict) {
            return conflict.participant;
        }
    }
}
