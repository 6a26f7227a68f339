package io.github.concordattx.internal.wire;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.internal.support.ErrorNames;
import java.sql.SQLException;
import java.util.Arrays;
import java.util.List;
import java.util.function.Supplier;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * The reason why a run cannot commit. A failure is recorded in addition to being thrown, so it takes effect even if the
 * application catches the exception. A service reports it in its response header, for example as "failed conflict
 * deadlock", and the caller decides from the failure's kind whether to retry.
 *
 * @param participant the database in which the failure occurred, or "" if unknown or not applicable
 * @param name the name of the error, or "" if an adapter has given none
 * @param text the explanation, without the name
 * @param cause the underlying exception, or null. If it has a name, that replaces {@code name}, except for a lost hold.
 */
public record Failure(Kind kind, String participant, String name, String text, Throwable cause) {
    /** Drivers put the severity or the connection's id before a routine's message, and details on further lines. */
    private static final Pattern ROUTINE_ERROR = Pattern.compile("(?:\\p{L}+: |\\(conn=\\d+\\) )?concordat: [^\\n]*");

    /** The name of any error about a lost session. */
    public static final String CONNECTION_LOST = "connection-lost";

    /** The name of a lock timeout that an error handler may have hidden. */
    public static final String SLOW_STATEMENT = "slow-statement";

    private static final String STALE_READ = "stale-read";
    /** Bounds the search, because a chain of causes may have a cycle. */
    private static final int MAX_CAUSES = 20;

    /**
     * The kinds of failure, named as they appear in diagnostic reports. If a request fails more than once, the failure
     * with the highest rank is kept. In a tie, the earlier one is kept.
     *
     * <p>Conflicts rank lowest, so that a retryable failure never hides a permanent one.
     */
    public enum Kind {
        OTHER_CONFLICT("conflict", 0),
        SERIALIZATION_FAILURE("conflict serialization", 0),
        LOST_HOLD("conflict lost-hold", 0),
        EXHAUSTED("conflict exhausted", 0),
        /** A branch lost its session before it sent a PREPARE or COMMIT. */
        UNAVAILABLE("conflict connection-lost", 0),
        DATABASE_INTERRUPTED("conflict interrupted", 0),
        DEADLOCK("conflict deadlock", 1),
        LOCK_TIMEOUT("conflict lock-timeout", 1),
        /** The run used one database in two separate database transactions. */
        SECOND_CALL("second-call", 2),
        /** A call succeeded without valid receipts, so its work may have committed outside the transaction. */
        MISSING_RECEIPT("missing-receipt", 3),
        /** Any other failure that a retry would not fix. */
        ROLLBACK_ONLY("rollback-only", 4);

        /** The text that follows "failed" in the response header. */
        private final String words;

        public final int rank;

        Kind(String words, int rank) {
            this.words = words;
            this.rank = rank;
        }

        /**
         * Parses a header value that reports a failure. An unknown kind is retryable only if it is labeled a conflict.
         */
        public static Kind parse(String value) {
            if (value.matches("failed second-call " + Receipt.PARTICIPANT)) {
                return SECOND_CALL;
            }
            return Arrays.stream(values())
                    .filter(kind -> kind != SECOND_CALL && value.equals("failed " + kind.words))
                    .findAny()
                    .orElse(value.startsWith("failed conflict ") ? OTHER_CONFLICT : ROLLBACK_ONLY);
        }

        /** Returns whether a retry may succeed. */
        public boolean isConflict() {
            return rank <= LOCK_TIMEOUT.rank;
        }

        /** Returns whether the run has lost a conflict over a lock, which decides the wait policy of later runs. */
        public boolean isLockConflict() {
            return this == DEADLOCK || this == LOCK_TIMEOUT;
        }
    }

    public Failure {
        String ofCause = nameOf(cause);
        if (!ofCause.isEmpty()) {
            text = unquoted(ofCause, text);
            name = kind == Kind.LOST_HOLD ? name : ofCause;
        }
    }

    /** Returns the text, followed by the name. */
    public String message() {
        return ErrorNames.message(name, text);
    }

    /** Removes a name from the text of a cause that is quoted, so that the message has it only once. */
    private static String unquoted(String name, String text) {
        return text.replace(ErrorNames.message(name, ""), "");
    }

    /**
     * Returns the name of the first error of the library or of a SQL routine in a chain of causes, or "". Any other
     * error has no name, whatever its text.
     */
    public static String nameOf(Throwable error) {
        Throwable cause = error;
        for (int i = 0; cause != null && i < MAX_CAUSES; i++, cause = cause.getCause()) {
            if (cause instanceof ConcordatException own) {
                return own.errorName();
            }
            Matcher routine = ROUTINE_ERROR.matcher(String.valueOf(cause.getMessage()));
            String name = cause instanceof SQLException && routine.lookingAt()
                    ? ErrorNames.parse(routine.group()).name()
                    : "";
            if (!name.isEmpty()) {
                return name;
            }
        }
        return "";
    }

    /** Returns a conflict that is named after its kind. */
    public static Failure conflict(Kind kind, String text, Throwable cause) {
        return namedConflict(nameFor(kind), kind, text, cause);
    }

    /** Returns a conflict that has a name of its own. */
    public static Failure namedConflict(String name, Kind kind, String text, Throwable cause) {
        String what = switch (kind) {
            case DEADLOCK -> "a branch was involved in a deadlock";
            case SERIALIZATION_FAILURE -> "a branch had a serialization failure";
            case LOST_HOLD -> "a service lost its hold on the transaction's earlier calls";
            case EXHAUSTED -> "a resource was exhausted";
            case UNAVAILABLE -> "a branch was lost with its connection";
            case DATABASE_INTERRUPTED -> "a database was briefly unavailable";
            case LOCK_TIMEOUT -> "a branch waited too long for a lock";
            default -> "the transaction had a conflict";
        };
        return new Failure(kind, "", name, what + ": " + text, cause);
    }

    private static String nameFor(Kind kind) {
        return switch (kind) {
            case OTHER_CONFLICT -> "conflict";
            case DEADLOCK -> "deadlock";
            case SERIALIZATION_FAILURE -> "serialization-failure";
            case LOST_HOLD -> "hold-lost";
            case EXHAUSTED -> "pool-exhausted";
            case UNAVAILABLE -> CONNECTION_LOST;
            case DATABASE_INTERRUPTED -> "database-interrupted";
            case LOCK_TIMEOUT -> "lock-timeout";
            case SECOND_CALL -> "second-call";
            case MISSING_RECEIPT -> "missing-receipt";
            case ROLLBACK_ONLY -> "service-failed";
        };
    }

    public static Failure exhausted(String name, String text, Throwable cause) {
        return namedConflict(name, Kind.EXHAUSTED, text, cause);
    }

    /** Returns the failure for a statement that took a whole lock timeout, which is {@code limit} ms. */
    public static Failure slowStatement(long limit) {
        String text = "a statement took as long as its lock timeout of " + limit
                + " ms, which an error handler in stored code may have caught";
        return new Failure(Kind.LOCK_TIMEOUT, "", SLOW_STATEMENT, text, null);
    }

    /** Returns the failure for a write that may depend on a read whose wait has ended undecided. */
    public static Failure staleRead(String table) {
        String text = "this request has read " + table + " while an earlier transaction's changes to it were undecided,"
                + " and must not write to it now: run the transaction again";
        return new Failure(Kind.LOCK_TIMEOUT, "", STALE_READ, text, null);
    }

    /**
     * Returns the failure to report in place of this one, which is a lost session. If the cluster knows that an agent
     * has terminated the session in order to end a lock wait, {@code reported} is DEADLOCK or LOCK_TIMEOUT.
     */
    public Failure explainedBy(String id, String reported, String where) {
        String place = where.isEmpty() ? "" : " in " + where;
        return switch (reported) {
            case "DEADLOCK" ->
                new Failure(
                        Kind.DEADLOCK,
                        where,
                        nameFor(Kind.DEADLOCK),
                        "the run was the victim of a deadlock" + place + "; see 'concordat tx explain " + id + "'",
                        cause);
            case "LOCK_TIMEOUT" ->
                new Failure(
                        Kind.LOCK_TIMEOUT,
                        where,
                        nameFor(Kind.LOCK_TIMEOUT),
                        "the run waited too long for a lock" + place,
                        cause);
            default -> this;
        };
    }

    public static Failure lostHold(String text, Throwable cause) {
        return conflict(Kind.LOST_HOLD, text, cause);
    }

    public static Failure rollbackOnly(String name, String text, Throwable cause) {
        return new Failure(Kind.ROLLBACK_ONLY, "", name, text, cause);
    }

    public static Failure missingReceipt(String text) {
        return new Failure(Kind.MISSING_RECEIPT, "", nameFor(Kind.MISSING_RECEIPT), text, null);
    }

    public static Failure payloadInSerializable() {
        return rollbackOnly(
                "not-serializable",
                "a serializable transaction cannot have a payload, because nothing would validate its reads."
                        + " Run SQL on a wrapped data source instead, or ask for a weaker level",
                null);
    }

    public static Failure independentInSerializable() {
        return rollbackOnly(
                "not-serializable",
                "a serializable transaction cannot have independent work, because two branches in one database cannot"
                        + " be ordered. Remove the declaration (the route's independent option, or"
                        + " Concordat.independentCalls), and let one service do all the work in that database, using"
                        + " the hold option if that requires several calls",
                null);
    }

    public static Failure secondCall(String participant, String explanation) {
        return new Failure(
                Kind.SECOND_CALL,
                participant,
                nameFor(Kind.SECOND_CALL),
                "second call to participant " + participant + ": " + explanation,
                null);
    }

    /**
     * Returns the failure that a service's response reports, which may be a refusal to join the transaction.
     * {@code source} is a description of the response, for use in the error message.
     */
    public static Failure reported(ResponseHeader header, String source, Supplier<String> body, Holding holding) {
        return described(header, source, body, holding).named(header.errorName());
    }

    private static Failure described(ResponseHeader header, String source, Supplier<String> body, Holding holding) {
        Kind kind = Kind.parse(header.value());
        String message = source + " with \"" + header.value() + "\"";
        if (kind.isConflict()) { // The application gets this response, so its body must stay unread.
            return header.reason().isEmpty()
                    ? conflict(kind, message, null).at(header.participant())
                    : new Failure(kind, header.participant(), nameFor(kind), message + ": " + header.reason(), null);
        }

        if (kind == Kind.SECOND_CALL) {
            // The header value is "failed second-call PARTICIPANT". The error message should explain how to avoid using
            // that database twice. Generic advice is usually enough. In the following cases, however, only the service
            // can see the cause, so its advice is preferred:
            // - The run uses holds.
            // - The service made calls of its own, or used several pools.
            boolean serviceKnowsMore = holding == Holding.ON || !header.leaf();
            String advice =
                    serviceKnowsMore && !header.reason().isEmpty() ? header.reason() : holding.adviceForSecondCall();
            return secondCall(header.value().split(" ", -1)[2], advice + " (" + source + ")");
        }

        String reason = header.reason().isEmpty() ? ResponseHeader.printable(body.get()) : header.reason();
        if (!reason.isEmpty()) {
            message += ": " + reason;
        }
        return new Failure(kind, header.participant(), nameFor(kind), message, null);
    }

    /**
     * Returns the failure to throw when the application attempts more work in a failed run. For a conflict, the result
     * omits the database error. If it included that error, a handler that retries its local transaction on
     * serialization failures would loop forever, because every attempt would fail in the same way.
     */
    Failure forLaterWork() {
        if (!isConflict() || cause == null) {
            return this;
        }

        String refusal = "this run already failed because of an earlier conflict. Let this exception propagate, so that"
                + " the caller can retry the whole transaction";
        return new Failure(kind, participant, name, refusal, null);
    }

    private Failure named(String errorName) {
        return errorName.isEmpty() ? this : new Failure(kind, participant, errorName, unquoted(errorName, text), cause);
    }

    /** Returns a copy that names the participant in which the failure occurred. */
    Failure at(String where) {
        return new Failure(kind, where, name, text, cause);
    }

    /**
     * Returns the response header that reports this failure.
     *
     * @param reads the databases that the request read at an isolation level that prevents lost updates; see
     *     {@link Receipts#protectedReads}
     */
    public ResponseHeader header(List<String> reads) {
        ResponseHeader header = kind == Kind.SECOND_CALL
                ? new ResponseHeader("failed " + kind.words + " " + participant, reads, "", List.of(), false)
                : new ResponseHeader("failed " + kind.words, reads, participant, List.of(), false);
        return header.withReason(name, text);
    }

    public boolean isConflict() {
        return kind.isConflict();
    }

    /** Returns the HTTP status to send if the handler reported success despite this failure. */
    public int status() {
        return isConflict() || kind == Kind.SECOND_CALL ? 409 : 500;
    }

    /** Creates the public exception. {@code thrown} is the application's exception, if any, and becomes the cause. */
    public ConcordatException toException(String id, Throwable thrown) {
        Throwable because = thrown != null ? thrown : cause;
        ConcordatException exception = switch (kind) {
            case SECOND_CALL -> new ConcordatException.SecondCall(id, text, because);
            case MISSING_RECEIPT -> new ConcordatException.MissingReceipt(id, text, because);
            case ROLLBACK_ONLY -> new ConcordatException.RollbackOnly(id, text, because);
            default -> new ConcordatException.Conflict(id, text, "", because);
        };
        return ErrorNames.named(name, exception);
    }
}
