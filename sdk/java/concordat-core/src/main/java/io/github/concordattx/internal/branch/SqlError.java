package io.github.concordattx.internal.branch;

import io.github.concordattx.internal.branch.ErrorTable.Kind;
import io.github.concordattx.internal.branch.ErrorTable.Row;
import io.github.concordattx.internal.branch.ErrorTable.Step;
import io.github.concordattx.internal.support.ErrorNames;
import io.github.concordattx.internal.wire.Failure;
import io.github.concordattx.internal.wire.Holding;
import io.github.concordattx.internal.wire.RunState;
import java.net.SocketTimeoutException;
import java.sql.SQLException;
import java.sql.SQLTimeoutException;
import java.util.Arrays;
import java.util.Objects;
import java.util.Set;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * Interprets database errors. An ordinary error, such as a constraint violation, is left for the application to handle.
 * Conflicts and unsupported operations, which {@link ErrorTable} lists, fail the whole run even if the application
 * ignores them. No other class looks at a SQLSTATE or an error number.
 */
public final class SqlError {
    public static final String ADVICE_FOR_NOTIFY =
            "have the receiver poll a table instead, as described in docs/guides/job-queues.md for job queues";

    private static final String WARNING = "01";
    private static final String NO_DATA = "02";
    private static final String CONNECTION_EXCEPTION = "08";
    private static final String NO_CONNECTION = "08003";
    private static final String CONNECTION_FAILURE = "08006";
    private static final String PROTOCOL_VIOLATION = "08P01";
    private static final String NOT_SUPPORTED = "0A000";
    private static final String READ_ONLY = "25006";
    private static final String IN_FAILED_TRANSACTION = "25P02";
    private static final String IDLE_TIMEOUT = "25P03";
    /** MariaDB's driver reports this after it has reconnected. */
    private static final String RECONNECTED = "25S03";

    private static final String NO_SUCH_SAVEPOINT = "3B001";
    private static final String NO_SUCH_SCHEMA = "3F000";
    private static final String SYNTAX_OR_ACCESS_RULE = "42";
    private static final String INSUFFICIENT_PRIVILEGE = "42501";
    private static final String UNDEFINED_FUNCTION = "42883";
    private static final String INSUFFICIENT_RESOURCES = "53";
    private static final String OPERATOR_INTERVENTION = "57";
    private static final String SESSION_ENDED_BY_SERVER = "57P";
    private static final String SYSTEM_ERROR = "58";
    private static final String INTERNAL_ERROR = "XX";
    private static final String OF_ROUTINE = "YC";

    private static final int XAER_OUTSIDE = 1400;
    /** The connection was killed, has broken, or was idle for too long. */
    private static final Set<Integer> ENDS_SESSION = Set.of(1927, 2006, 2013, 4031);
    /** A deadlock, a read-only server, XA_RBROLLBACK, XA_RBTIMEOUT and XA_RBDEADLOCK. */
    private static final Set<Integer> REPORTS_ROLLBACK = Set.of(1213, 1290, 1402, 1613, 1614);

    /** How MariaDB and MySQL report that NOWAIT has met a lock. */
    private static final Set<Integer> DENIES_LOCK = Set.of(1205, 3572);
    /** A procedure does not exist, or the user may not execute it. */
    private static final Set<Integer> LACKS_ROUTINE = Set.of(1305, 1370);

    private static final Pattern SECOND_CALL = Pattern.compile("second call to participant ([a-z0-9-]{1,64}):");

    private SqlError() {}

    /** Returns whether the error's SQLSTATE begins with one of the prefixes. */
    private static boolean hasState(SQLException error, String... prefixes) {
        String state = error.getSQLState();
        return state != null && Arrays.stream(prefixes).anyMatch(state::startsWith);
    }

    /** Returns whether the error has one of the SQLSTATEs of Concordat's routines. */
    static boolean isOfRoutine(SQLException error) {
        return hasState(error, OF_ROUTINE);
    }

    /** Returns whether a statement tried to write in a read-only transaction or savepoint. */
    public static boolean isWriteInReadOnly(SQLException error) {
        return hasState(error, READ_ONLY);
    }

    /** Returns whether a statement was refused because an earlier one had aborted the transaction. */
    static boolean isAborted(SQLException error) {
        return hasState(error, IN_FAILED_TRANSACTION);
    }

    /**
     * Returns whether the database rejected a statement for its syntax, or for a name that does not exist. A missing
     * privilege does not count, because row-level security declines requests with that error.
     */
    static boolean isInvalidSql(SQLException error) {
        return hasState(error, SYNTAX_OR_ACCESS_RULE) && !hasState(error, INSUFFICIENT_PRIVILEGE);
    }

    /** Returns whether the driver rejected the result of a statement that succeeded, as when executeUpdate gets rows. */
    public static boolean isUnexpectedResult(SQLException error) {
        return hasState(error, WARNING, NO_DATA);
    }

    static boolean isLockDenied(SQLException error) {
        return DENIES_LOCK.contains(error.getErrorCode());
    }

    /** Returns whether the call of a routine has failed because this user has no such routine. */
    public static boolean lacksRoutine(SQLException error) {
        return hasState(error, NO_SUCH_SCHEMA, UNDEFINED_FUNCTION) || LACKS_ROUTINE.contains(error.getErrorCode());
    }

    /** Returns whether PostgreSQL did not find a savepoint. */
    static boolean isUnknownSavepoint(SQLException error) {
        return hasState(error, NO_SUCH_SAVEPOINT);
    }

    /** Returns whether the session is in a local transaction or, in MariaDB, merely in manual-commit mode. */
    static boolean isOutsideXa(SQLException error) {
        return error.getErrorCode() == XAER_OUTSIDE;
    }

    /** Returns whether the error says that the connection is gone, or that the server is closing it. */
    static boolean hasEndedSession(SQLException error) {
        return hasState(error, CONNECTION_EXCEPTION, IDLE_TIMEOUT, RECONNECTED, SESSION_ENDED_BY_SERVER)
                || ENDS_SESSION.contains(error.getErrorCode());
    }

    /** Returns whether the session is gone. A wrong number of parameters is a protocol violation that it survives. */
    static boolean isLoss(SQLException error, Dialect dialect) {
        return hasState(error, PROTOCOL_VIOLATION) ? dialect.isClosed() : dialect.hasLostSession(error);
    }

    /** Returns whether the driver has stopped waiting because of a timeout that the application has set. */
    static boolean isDriverTimeout(SQLException error) {
        for (Throwable link : error) {
            if (link instanceof SQLTimeoutException || link instanceof SocketTimeoutException) {
                return true;
            }
        }
        return false;
    }

    static SQLException noConnection() {
        return new SQLException(
                ErrorNames.message(Failure.CONNECTION_LOST, "the branch has no connection"), NO_CONNECTION);
    }

    /**
     * Returns whether a PostgreSQL branch has failed to begin, even if an application statement shared the round trip.
     * Either begin_branch rejected the branch, or the session was lost.
     */
    static boolean preventsBegin(SQLException error, Dialect dialect) {
        Kind kind = ErrorTable.classify(error, Step.BEGIN, dialect).kind();
        return kind == Kind.SECOND_CALL
                || kind == Kind.NOT_READY
                || kind == Kind.MAINTENANCE
                || hasState(error, NO_CONNECTION, CONNECTION_FAILURE, SESSION_ENDED_BY_SERVER);
    }

    /**
     * Returns whether a one-phase commit may have taken effect despite this error. An error that originates in the
     * driver says nothing about what the server did. A query cancellation is also inconclusive, because PostgreSQL can
     * finish the commit and notice the cancellation only while logging the statement's duration.
     */
    static boolean canFollowCommit(SQLException error, Dialect dialect) {
        boolean lacksState = Objects.requireNonNullElse(error.getSQLState(), "").isEmpty();
        boolean wrapsClientError = error.getCause() != null && !(error.getCause() instanceof SQLException);
        boolean lacksNumber = dialect.numbersErrors() && error.getErrorCode() <= 0;
        return lacksState
                || wrapsClientError
                || lacksNumber
                || hasEndedSession(error)
                || hasState(error, INSUFFICIENT_RESOURCES, OPERATOR_INTERVENTION, SYSTEM_ERROR, INTERNAL_ERROR);
    }

    /** Returns whether the error itself says that the database has rolled the branch back. */
    static boolean reportsRollback(SQLException error, Dialect dialect) {
        return dialect.numbersErrors() && REPORTS_ROLLBACK.contains(error.getErrorCode());
    }

    /** Maps a database error to a failure of the run, or to null if the application may handle it and continue. */
    static Failure failureOf(SQLException error, Step step, Dialect dialect) {
        for (Throwable link : error) {
            if (link instanceof SQLException e) {
                Row row = ErrorTable.classify(e, step, dialect);
                String message = row.describe(e);
                Failure failure = switch (row.kind()) {
                    case CONFLICT, MAINTENANCE, OUTDATED_RECEIPT -> Failure.conflict(row.conflict(), message, error);
                    case EXHAUSTED -> Failure.exhausted(row.name(), message, error);
                    case ROLLBACK_ONLY, NOT_SET_UP -> Failure.rollbackOnly(row.name(), message, error);
                    case SECOND_CALL -> secondCall(message, dialect.call.run);
                    case ORDINARY, NOT_READY, LISTED_SETTINGS, SCOPED_SETTINGS -> null;
                };
                if (failure != null) {
                    return failure;
                }
            }
        }
        return null;
    }

    /** Returns null if the message names no participant, and so does not come from a routine. */
    private static Failure secondCall(String message, RunState run) {
        Matcher participant = SECOND_CALL.matcher(message);
        if (!participant.find()) {
            return null;
        }

        // A service can usually avoid a second branch by using a hold. A caller needs different advice, because it
        // cannot share a branch that a service is holding.
        String advice =
                run.role == RunState.Role.SERVICE ? run.holding.adviceForSecondCall() : Holding.adviceForSameDatabase();
        return Failure.secondCall(participant.group(1), "it could not see the work of the first call. " + advice);
    }

    /** Maps an error from the library's own SQL to a failure of the run. */
    static Failure explain(SQLException error, Step step, Dialect dialect) {
        RunState run = dialect.call.run;
        if (ErrorTable.classify(error, step, dialect).kind() == Kind.NOT_READY) {
            run.markUnavailable();
        }

        // A standby rejects SERIALIZABLE when the branch begins, and a read-only session cannot write the marker.
        boolean isStandby = step == Step.BEGIN && hasState(error, NOT_SUPPORTED);
        if (run.terms.serializable() && (isStandby || isWriteInReadOnly(error))) {
            // Replace the message, because PostgreSQL's hint recommends a weaker isolation level.
            return Failure.rollbackOnly(
                    "not-serializable",
                    "a serializable transaction prepares every branch, even one that only reads, which a read replica"
                            + " or a read-only session cannot do; use a read-write pool on the primary",
                    error);
        }

        Failure listed = failureOf(error, step, dialect);
        if (listed != null) {
            return listed;
        }
        return dialect.hasLostSession(error)
                ? Failure.rollbackOnly(Failure.CONNECTION_LOST, error.getMessage(), error)
                : Failure.rollbackOnly("cannot-prepare", error.getMessage(), error);
    }
}
