package io.github.concordattx.internal.branch;

import io.github.concordattx.Isolation;
import io.github.concordattx.Work;
import io.github.concordattx.internal.wire.Failure;
import io.github.concordattx.internal.wire.Holding;
import io.github.concordattx.internal.wire.Receipt;
import io.github.concordattx.internal.wire.RunState;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.function.Consumer;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** The SQL of one branch, on one connection. Only the dialects know which database it is; others ask how it behaves. */
public abstract sealed class Dialect permits Postgres, Mysql, TestModeDialect {
    public static final String ADVICE_FOR_NOTIFY =
            "let the receiver poll a table instead, as docs/guides/job-queues.md shows for job queues";

    /** A broken connection, an idle timeout, a lack of resources, an intervention, a system or an internal error. */
    private static final List<String> AFTER_COMMIT = List.of("08", "25P03", "53", "57", "58", "XX");

    /** The version of the database's routines that this library needs. */
    static final int SCHEMA_VERSION = 1;

    private static final String NOT_SET_UP =
            "the database is not set up for this user; run 'concordat database setup' with --app-user"
                    + " (for rotating users, see docs/operate/databases.md),"
                    + " or restart 'concordat dev' if you use that. If it is set up, the JDBC"
                    + " driver may route statements to other databases, as ShardingSphere's does. Such a driver cannot"
                    + " take part: connect with the database's own";
    private static final Pattern SECOND_CALL = Pattern.compile("second call to participant ([a-z0-9-]{1,64}):");

    /** The test mode also works with other databases. */
    enum Product {
        POSTGRES,
        MYSQL,
        OTHER
    }

    private final Product product;

    /** The connection as its pool has handed it out. */
    public final Connection connection;

    final Pool pool;
    /** In a hold, this is the latest call. */
    RunState state;
    /** The number of open savepoints with which the calls of a hold have begun. */
    int callDepth;
    /** Set once the name is known, which may be before the prepare. */
    Receipt receipt;
    /** The application had the connection before the run, and may hold session locks around it. Those must stay. */
    boolean borrowed;
    /** The session's read-only default may have changed. It applies when a transaction begins, and so not to a savepoint. */
    private boolean readOnlyMayDiffer;

    Dialect(Product product, Connection connection, Pool pool, RunState state) {
        this.product = product;
        this.connection = connection;
        this.pool = pool;
        this.state = state;
    }

    /** Only in test mode can the connection be in a transaction already. */
    static Dialect of(Connection connection, Pool pool, RunState state, boolean inTransaction) throws SQLException {
        String name = connection.getMetaData().getDatabaseProductName();
        Product product = switch (name) {
            case "PostgreSQL" -> Product.POSTGRES;
            case "MariaDB", "MySQL" -> Product.MYSQL;
            default -> Product.OTHER;
        };
        pool.knownAsPostgres = product == Product.POSTGRES;

        if (state.role == RunState.Role.TEST) {
            return new TestModeDialect(connection, pool, state, product, inTransaction);
        }

        return switch (product) {
            case POSTGRES -> new Postgres(connection, pool, state);
            case MYSQL -> new Mysql(connection, pool, state);
            case OTHER ->
                throw state.refuse(name + " cannot take part in a Concordat transaction. A test can use TestMode, or"
                        + " @ConcordatTestMode in Spring. If this work may commit alone, wrap it in Concordat.outside");
        };
    }

    // How the database behaves

    public final Syntax syntax() {
        return product == Product.MYSQL ? Syntax.MYSQL : Syntax.POSTGRES;
    }

    /** Returns whether a failed statement fails the whole transaction. Otherwise the database undoes only that statement. */
    public final boolean abortsAtFailure() {
        return product == Product.POSTGRES;
    }

    /** Returns whether a rollback also undoes changes of the session's settings. */
    public final boolean rollsBackSettings() {
        return product == Product.POSTGRES;
    }

    /** Returns whether a rollback to a savepoint releases the row locks that were taken since. */
    final boolean rollsBackRowLocks() {
        return product == Product.POSTGRES;
    }

    /** Returns whether the driver uses a cursor only in a transaction, and so ignores the fetch size outside one. */
    public final boolean streamsOnlyInTransactions() {
        return product == Product.POSTGRES;
    }

    /** Returns whether the driver sends a query to learn the connection's schema. */
    public final boolean queriesSchema() {
        return product != Product.MYSQL;
    }

    /** Returns the setting that JDBC's setSchema and setCatalog change. */
    public final String namespaceSetting() {
        return product == Product.MYSQL ? SqlText.CATALOG : "search_path";
    }

    /** Returns whether the snapshot at REPEATABLE READ begins with the first plain read, and so may follow a lock. */
    boolean takesSnapshotLate() {
        return false;
    }

    final boolean preventsLostUpdates(Isolation level) throws SQLException {
        if (level == Isolation.REPEATABLE_READ && product == Product.MYSQL) {
            return run(Mysql.SNAPSHOT_ISOLATION).contains("ON");
        }
        return IsolationLevels.isStricter(level, Isolation.READ_COMMITTED);
    }

    // The life of the branch

    abstract void begin(Isolation isolation, boolean independent) throws SQLException;

    /** Somebody will ask for the branch's outcome, or its reads must stay protected until the decision (L17). */
    final boolean isPreparedEvenIfOnlyRead(boolean watched) {
        return watched || state.terms.serializable();
    }

    /**
     * Returns whether the branch has written, or is prepared even if it only read. It then has a receipt. One of the next
     * three follows.
     */
    abstract boolean needsPrepare(boolean watched) throws SQLException;

    /** The argument is the end of the watch in milliseconds since 1970, or 0 if nobody will ask for the outcome. */
    abstract void prepare(long watchedUntil) throws SQLException;

    /** Commits a branch that needs a prepare, without one. It sends nothing after the commit. */
    abstract void commitOnePhase() throws SQLException;

    /** Ends a branch that needs no prepare. */
    abstract void endRead() throws SQLException;

    /**
     * Undoes what the begin has done to the session, after {@link #commitOnePhase} or {@link #rollback}. It frees any
     * session lock that the application has left, and reports that as an error.
     */
    void restoreSession() throws SQLException {}

    /** Ends a running branch. That always takes a round trip, as {@link OnePhase} requires. */
    abstract void rollback() throws SQLException;

    /** Commits or rolls back the prepared branch. */
    abstract void settle(boolean commit) throws SQLException;

    /** Returns the query for the outcome of the prepared branch, or null. The argument is that of {@link #prepare}. */
    String outcomeQuery(long watchedUntil) {
        return null;
    }

    /** Returns the statement that ends the branch's session after the driver has closed it, or null. */
    String killStatement() {
        return null;
    }

    /** After the branch has ended, returns the database's participants if this level has protected its reads. */
    List<String> protectedReads(Isolation level) throws SQLException {
        return List.of();
    }

    /** After the branch has ended, returns the name of its participant, or "" if that is unknown. */
    String participant() {
        return receipt != null ? receipt.participant() : Objects.requireNonNullElse(pool.participant, "");
    }

    // The calls of a hold

    public void setCallDepth(int savepoints) {
        callDepth = savepoints;
    }

    /** Returns whether {@link #endCall} can undo what a statement does to the session. */
    public final boolean canRestore(SqlText text) {
        return !text.sessionSettings().contains(SqlText.UNKNOWN)
                && !text.localSettings().contains(SqlText.UNKNOWN);
    }

    /** Gives the session the settings with which the branch began. The next call may be for another tenant. */
    public void endCall() throws SQLException {}

    // Statements of the application

    /** Before a {@link BeginCarrier}, this may leave the begin to {@link #execute}. */
    public abstract void beforeStatement(SqlText text, boolean mayCarryBegin) throws SQLException;

    /** Runs the statement, with the begin if that is due. The consumer then learns which JDBC statement to cancel. */
    <T> T execute(BeginCarrier<T> carrier, Consumer<Statement> running) throws SQLException {
        return carrier.call();
    }

    /** Returns whether the error of a statement counts as that of the begin which it has carried. */
    boolean isErrorOfBegin(SQLException error) {
        return false;
    }

    void afterSuccess(SqlText text) {}

    /** Follows a successful statement, so that its change of the session is not taken for that of a function. */
    public void keepSettings(SqlText text) {}

    /** Returns whether the branch may have written. */
    public abstract boolean hasWritten() throws SQLException;

    // Local transactions

    public boolean readOnlyMayDiffer() {
        return readOnlyMayDiffer;
    }

    /** Notes a statement that may change the session's read-only default. */
    public void watchReadOnlyDefault() {
        readOnlyMayDiffer = true;
    }

    /** Sets a savepoint, at the latest before the application's next statement. */
    public abstract void setSavepoint(String name) throws SQLException;

    public abstract void releaseSavepoint(String name) throws SQLException;

    public abstract void rollbackTo(String name) throws SQLException;

    /** Returns whether the release of a savepoint is the only thing that the library has not sent yet. */
    public boolean canCancelRelease(String name) {
        return false;
    }

    /** Keeps the savepoint of {@link #canCancelRelease} open, and its settings too. */
    public void cancelRelease() {}

    /** Asks whether the branch has written, even if that was rolled back. It sends nothing but the question. */
    public boolean hasEverWritten() throws SQLException {
        return hasWritten();
    }

    /** Returns whether a savepoint that writes costs the server a subtransaction, of which it caches only a few. */
    public boolean hasSubtransactions() {
        return false;
    }

    /** Returns the question whether anything has written since now. Ask it while the next savepoint is the outermost. */
    public abstract Work<Boolean, SQLException> watchWrites() throws SQLException;

    /** Makes writes fail until the innermost savepoint ends. Returns false if the database cannot do that. */
    public boolean forbidWrites() {
        return false;
    }

    /** If the database can forbid writes, does so in case the session's default is read-only. */
    public void applyReadOnlyDefault() {}

    /** If it cannot, returns whether the library must check that. */
    public boolean isReadOnlyByDefault() throws SQLException {
        return false;
    }

    /** Lets the SET LOCAL of the current local transaction end with its commit. */
    public void endLocalSettings() {}

    /** Takes the place of {@link #endLocalSettings} after reads that have shared a savepoint. No setting may have changed. */
    public void endSharedReads() {}

    /** Sets aside the SET LOCAL of the current local transaction, and returns the action that applies them again. */
    public Runnable suspendLocalSettings() throws SQLException {
        return () -> {};
    }

    /** Like {@link #suspendLocalSettings}, inside a savepoint that will be rolled back. It needs no round trip. */
    public void hideLocalSettings() {}

    /** Returns the value of a setting that {@link SqlText} has named, or null if it cannot be read. */
    public String setting(String name) throws SQLException {
        return name.equals(SqlText.CATALOG) ? connection.getCatalog() : null;
    }

    // Errors

    /** Returns the failure of the run that an error means, or null for an ordinary error. */
    final Failure classify(SQLException error) {
        for (Throwable t : error) {
            if (t instanceof SQLException e) {
                String code =
                        product == Product.MYSQL ? Integer.toString(e.getErrorCode()) : String.valueOf(e.getSQLState());
                Failure failure = switch (code) {
                    case "55P03", "1205", "3572" -> Failure.lockTimeout(e.getMessage(), error);
                    case "40P01", "1213", "1614" -> Failure.conflict(Failure.Kind.DEADLOCK, e.getMessage(), error);
                    case "40001", "1020" -> Failure.conflict(Failure.Kind.SERIALIZATION_FAILURE, e.getMessage(), error);
                    case "1613" -> Failure.conflict(Failure.Kind.OTHER_CONFLICT, e.getMessage(), error);
                    // The database has refused a COMMIT, or a statement that implies one.
                    case "YC003", "1399" ->
                        Failure.rollbackOnly(
                                "a statement has tried to commit, as DDL does; run it before or after the transaction: "
                                        + e.getMessage(),
                                error);
                    default -> null;
                };
                if (failure != null) {
                    return failure;
                }
            }
        }
        return null;
    }

    /** Returns whether a standby has refused to begin the branch at SERIALIZABLE. */
    boolean isRefusalOfStandby(SQLException error) {
        return false;
    }

    /** Returns the failure that an error of the library's own statement means. */
    final Failure classifyOwn(SQLException e) {
        String sqlState = String.valueOf(e.getSQLState());
        String message = String.valueOf(e.getMessage());
        Matcher secondCall = SECOND_CALL.matcher(message);
        boolean routineIsMissing = sqlState.equals("3F000")
                || sqlState.equals("42883")
                || e.getErrorCode() == 1370
                || (e.getErrorCode() == 1305 && message.contains("PROCEDURE"));

        if (sqlState.equals("YC002")) {
            state.markUnavailable();
        }

        if (sqlState.equals("53200")) { // All of max_prepared_transactions are in use.
            return Failure.conflict(Failure.Kind.OTHER_CONFLICT, message, e);
        } else if (sqlState.equals("YC001") && secondCall.find()) {
            // No hold can join the caller's branch with that of a service.
            String advice = state.role == RunState.Role.SERVICE
                    ? state.holding.adviceForSecondCall()
                    : Holding.adviceForSameDatabase();
            return Failure.secondCall(secondCall.group(1), "it could not see the work of the first. " + advice);
        } else if (state.terms.serializable() && (sqlState.equals("25006") || isRefusalOfStandby(e))) {
            // PostgreSQL's own hint would name a weaker level.
            message = "a serializable transaction prepares every branch, even one that only reads, which a read replica"
                    + " or a read-only session cannot do; use a pool of the primary that may write";
        } else if (routineIsMissing) {
            message = NOT_SET_UP + ": " + message;
        } else if (sqlState.equals("0A000") && message.contains("NOTIFY")) {
            message += ". A trigger or function has sent it; " + ADVICE_FOR_NOTIFY;
        } else if (sqlState.equals("0A000")) {
            message += ". Use an ordinary table or cursor."
                    + " Release a session lock that is still held before the request ends";
        }
        return Objects.requireNonNullElse(classify(e), Failure.rollbackOnly(message, e));
    }

    /**
     * Returns whether the database may have committed before this error. A driver's own error says nothing. And PostgreSQL
     * answers a cancellation that arrives during the commit with an error, if it then logs the statement's duration.
     */
    final boolean canFollowCommit(SQLException error) {
        String sqlState = Objects.requireNonNullElse(error.getSQLState(), "");
        boolean wrapsClientError = error.getCause() != null && !(error.getCause() instanceof SQLException);
        boolean lacksNumber = product == Product.MYSQL && error.getErrorCode() <= 0;
        if (sqlState.isEmpty() || wrapsClientError || lacksNumber) {
            return true;
        }

        return AFTER_COMMIT.stream().anyMatch(sqlState::startsWith)
                || Mysql.ENDS_SESSION.contains(error.getErrorCode());
    }

    /** Returns whether the connection still has the session in which the branch began, if its driver could replace it. */
    boolean hasFirstSession() {
        return true;
    }

    /** Returns whether this error itself says that the database has rolled the branch back. */
    final boolean reportsRollback(SQLException error) {
        return product == Product.MYSQL && Mysql.REPORTS_ROLLBACK.contains(error.getErrorCode());
    }

    // Helpers

    final void setReceipt(String text) throws SQLException {
        receipt = Receipt.parse(text);
        if (receipt == null) {
            throw new SQLException("the agent's routine returned the malformed receipt " + text);
        }
    }

    public final List<String> run(String sql) throws SQLException {
        return run(connection, sql);
    }

    /**
     * Runs statements of the library in one round trip, and returns the cells of their result sets. They bypass the
     * pool, whose filters are meant for the application's SQL: Druid's firewall takes them for an injection.
     */
    public static List<String> run(Connection pooled, String... statements) throws SQLException {
        try (Statement statement = pooled.unwrap(Connection.class).createStatement()) {
            statement.setEscapeProcessing(false);
            return cells(statement, statement.execute(String.join("; ", statements)), statements.length);
        }
    }

    /** Returns the cells of all results of a text that has so many statements. */
    static List<String> cells(Statement executed, boolean firstHasRows, int statements) throws SQLException {
        List<String> cells = new ArrayList<>();
        boolean rows = firstHasRows;

        // In PostgreSQL, the result of a CALL looks like the end of all results.
        for (int n = 0; n < statements || rows || executed.getUpdateCount() >= 0; n++) {
            if (rows) {
                ResultSet result = executed.getResultSet();
                while (result.next()) {
                    for (int i = 1; i <= result.getMetaData().getColumnCount(); i++) {
                        cells.add(result.getString(i));
                    }
                }
            }
            rows = executed.getMoreResults();
        }
        return cells;
    }
}
