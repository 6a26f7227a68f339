package io.github.concordattx;

import io.github.concordattx.internal.support.ErrorNames;
import javax.net.ssl.SSLHandshakeException;

/**
 * The base class of this library's exceptions. Every subclass except {@link UnknownOutcome} and
 * {@link AlreadyCommitted} means that the transaction did not commit. JDBC methods wrap these exceptions in an
 * {@code SQLException}.
 *
 * <p>The <a href="https://github.com/concordat-tx/concordat/blob/main/docs/reference/errors.md">error reference</a>
 * gives the cause and remedy for each {@link #errorName name}.
 *
 * <p>The constructors are public for use in application tests. The id and the cause may be null. Unless
 * the type determines the name, it is taken from the end of the message.
 */
@SuppressWarnings("serial")
public abstract sealed class ConcordatException extends RuntimeException {
    static {
        ErrorNames.useSetter((exception, name) -> ((ConcordatException) exception).name = name);
    }

    private final String id;
    /** Null if the application has created the exception, and so has left the name in the message. */
    private String name;

    private String note;

    private ConcordatException(String id, String message, Throwable cause) {
        this(id, null, message, cause);
    }

    private ConcordatException(String id, String name, String message, Throwable cause) {
        super(id == null ? message : "transaction " + id + ": " + message, cause);
        this.id = id;
        this.name = name;
    }

    /** Returns the id of the transaction, or null if there is none. */
    public String id() {
        return id;
    }

    /**
     * Returns the stable name of the error, such as {@code second-call}. The message ends with it, in brackets.
     */
    public String errorName() {
        return parts().name();
    }

    /**
     * Sets a sentence to append to the message, for example to explain why the transaction was not retried. If it ends
     * with a name in brackets, that becomes the name of the error.
     */
    public void setNote(String sentence) {
        note = sentence;
    }

    @Override
    public String getMessage() {
        if (name == null && note == null) {
            return super.getMessage();
        }
        ErrorNames.Parts parts = parts();
        return ErrorNames.message(parts.name(), parts.text());
    }

    private ErrorNames.Parts parts() {
        String message = String.valueOf(super.getMessage());
        ErrorNames.Parts own = name == null ? ErrorNames.parse(message) : new ErrorNames.Parts(name, message);
        if (note == null) {
            return own;
        }
        ErrorNames.Parts added = ErrorNames.parse(note);
        return new ErrorNames.Parts(
                added.name().isEmpty() ? own.name() : added.name(), own.text() + ". " + added.text());
    }

    /**
     * The run failed in a way that a retry may fix: a lock timeout, a deadlock, a serialization failure, a lost connection
     * or hold, a database under maintenance, an exhausted resource such as a connection pool, or a refusal by the
     * cluster, for example after a database failover. A caller sees this exception only when it cannot retry any more.
     */
    public static final class Conflict extends ConcordatException {
        private final String participant;

        public Conflict(String id, String message, String participant, Throwable cause) {
            super(id, message, cause);
            this.participant = participant;
        }

        /** Returns the participant that caused the cluster to refuse the run, or the empty string. */
        public String participant() {
            return participant;
        }
    }

    /**
     * The function was never called, because a resource is exhausted and too many transactions with the same name are
     * waiting for it. A server should respond with status 503. This exception does not say whether an earlier call has
     * committed an id that the application chose.
     */
    public static final class Overloaded extends ConcordatException {
        public Overloaded(String id, String message) {
            super(id, message, null);
        }
    }

    /**
     * A run used one database in two separate requests, for example by calling a service twice. The usual remedy is
     * {@link Transaction#hold}.
     */
    public static final class SecondCall extends ConcordatException {
        public SecondCall(String id, String message, Throwable cause) {
            super(id, message, cause);
        }
    }

    /**
     * A call succeeded but returned no valid receipts, so the service may have committed its work outside the
     * transaction.
     */
    public static final class MissingReceipt extends ConcordatException {
        public MissingReceipt(String id, String message, Throwable cause) {
            super(id, message, cause);
        }
    }

    /** The run cannot commit. The message gives the reason, such as a timeout. Used when no other subclass applies. */
    public static final class RollbackOnly extends ConcordatException {
        public RollbackOnly(String id, String message, Throwable cause) {
            super(id, message, cause);
        }
    }

    /** The cluster decided to abort the transaction. */
    public static final class Aborted extends ConcordatException {
        private final String code;
        private final String participant;

        public Aborted(String id, String code, String participant, String message) {
            super(
                    id,
                    "aborted",
                    "aborted" + (participant.isEmpty() ? "" : " by " + participant) + ": " + code + ": " + message,
                    null);
            this.code = code;
            this.participant = participant;
        }

        /** Returns the reason code, such as {@code CONDITION}. */
        public String code() {
            return code;
        }

        /** Returns the participant that caused the abort, or the empty string. */
        public String participant() {
            return participant;
        }
    }

    /** A transaction with the id passed to {@link Transaction#id} has already committed. This call changed nothing. */
    public static final class AlreadyCommitted extends ConcordatException {
        public AlreadyCommitted(String id) {
            super(id, "already-committed", "another call has already committed this transaction id", null);
        }
    }

    /**
     * The caller could not determine whether the transaction committed. If {@link #reason} is null, the transaction
     * still commits or rolls back atomically, and you can look up the outcome with {@link Concordat#get}.
     */
    public static final class UnknownOutcome extends ConcordatException {
        private final String reason;

        public UnknownOutcome(String id, String reason, String message, Throwable cause) {
            super(id, nameFor(reason), reason == null ? message : reason + ": " + message, cause);
            this.reason = reason;
        }

        private static String nameFor(String reason) {
            return switch (reason) {
                case null -> "unknown-outcome";
                case "ONE_PHASE" -> "unknown-outcome-one-phase";
                default -> "unknown-outcome-heuristic";
            };
        }

        /**
         * Returns null if the cluster can report the outcome. Any other value means that you must inspect the data:
         *
         * <ul>
         *   <li>A reason that starts with {@code HEURISTIC}: a database lost a branch, or a branch was settled by hand.
         *       The transaction may have partially committed, and an operator must check it.
         *   <li>{@code ONE_PHASE}: the response to a {@link Transaction#onePhaseCommit one-phase commit} was lost. The
         *       cluster keeps no record of such commits.
         * </ul>
         */
        public String reason() {
            return reason;
        }
    }

    /** The operation requires a transaction, but the thread is not in one or its request has already ended. */
    public static final class NoTransaction extends ConcordatException {
        public NoTransaction(String id, String message) {
            super(id, message, null);
        }
    }

    /**
     * The cluster rejected a request or could not be reached. This does not say whether an earlier call has committed
     * an id that the application chose.
     */
    public static final class ClusterError extends ConcordatException {
        private final String reason;

        public ClusterError(String id, String reason, String message, Throwable cause) {
            super(id, nameFor(reason, cause), reason + ": " + message, cause);
            this.reason = reason;
        }

        /** An error has a cause only if it arose in this client, and not in a node. */
        private static String nameFor(String reason, Throwable cause) {
            if (cause instanceof SSLHandshakeException || (cause != null && "UNAUTHENTICATED".equals(reason))) {
                return "credentials";
            }
            return switch (reason) {
                case "NOT_FOUND" -> "not-found";
                case "NO_LEADER", "NOT_READY", "UNAVAILABLE" -> "no-leader";
                case null, default -> "cluster-error";
            };
        }

        /**
         * Returns the node's reason for the error, or its error code if it gave no reason. An example is
         * {@code NOT_FOUND}. Returns {@code UNAVAILABLE} if no node answered.
         */
        public String reason() {
            return reason;
        }
    }
}
