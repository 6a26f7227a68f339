package io.github.concordattx;

/**
 * The exceptions of this library. After all but {@link UnknownOutcome} and {@link AlreadyCommitted}, nothing was
 * committed. JDBC methods throw them as the cause of an {@code SQLException}.
 *
 * <p>The <a href="https://github.com/concordat-tx/concordat/blob/main/docs/reference/errors.md">page of errors</a>
 * has the cause and remedy of each message.
 *
 * <p>An application may construct them for its own tests. In each constructor, the id and the cause may be null.
 */
@SuppressWarnings("serial")
public abstract sealed class ConcordatException extends RuntimeException {
    private final String id;
    private String note;

    private ConcordatException(String id, String message, Throwable cause) {
        super(id == null ? message : "transaction " + id + ": " + message, cause);
        this.id = id;
    }

    /** Returns the id of the transaction, or null if there is none. */
    public String id() {
        return id;
    }

    /** Sets a sentence that follows the message, such as why the transaction was not retried. */
    public void setNote(String sentence) {
        note = sentence;
    }

    @Override
    public String getMessage() {
        return note == null ? super.getMessage() : super.getMessage() + ". " + note;
    }

    /**
     * A lock timeout, deadlock, serialization failure or lost hold, or a run that the cluster has refused, as after a
     * database's failover. A caller gets this when no retry is left.
     */
    public static final class Conflict extends ConcordatException {
        private final String participant;

        public Conflict(String id, String message, String participant, Throwable cause) {
            super(id, message, cause);
            this.participant = participant;
        }

        /** Returns the participant because of which the cluster has refused the run, or the empty string. */
        public String participant() {
            return participant;
        }
    }

    /** Two requests of one run used the same database. The usual remedy is {@link Transaction#hold}. */
    public static final class SecondCall extends ConcordatException {
        public SecondCall(String id, String message, Throwable cause) {
            super(id, message, cause);
        }
    }

    /** A call succeeded without valid receipts, so the service may have committed its work alone. */
    public static final class MissingReceipt extends ConcordatException {
        public MissingReceipt(String id, String message, Throwable cause) {
            super(id, message, cause);
        }
    }

    /** Something else forbids the commit, such as the timeout. The message says what. */
    public static final class RollbackOnly extends ConcordatException {
        public RollbackOnly(String id, String message, Throwable cause) {
            super(id, message, cause);
        }
    }

    /** The cluster has logged ABORT. */
    public static final class Aborted extends ConcordatException {
        private final String code;
        private final String participant;

        public Aborted(String id, String code, String participant, String message) {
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
        public AlreadyCommitted(String id) {
            super(id, "another call has committed this id", null);
        }
    }

    /** The transaction commits or rolls back completely, and {@link Concordat#get} tells which; but see {@link #reason}. */
    public static final class UnknownOutcome extends ConcordatException {
        private final String reason;

        public UnknownOutcome(String id, String reason, String message, Throwable cause) {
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
        public NoTransaction(String id, String message) {
            super(id, message, null);
        }
    }

    /** The cluster rejected a request or could not be reached. */
    public static final class ClusterError extends ConcordatException {
        private final String reason;

        public ClusterError(String id, String reason, String message, Throwable cause) {
            super(id, reason + ": " + message, cause);
            this.reason = reason;
        }

        /** Returns the node's reason or code, such as {@code NOT_FOUND}; {@code UNAVAILABLE} if no node answered. */
        public String reason() {
            return reason;
        }
    }
}
