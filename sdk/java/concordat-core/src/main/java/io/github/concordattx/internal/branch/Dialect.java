package io.github.concordattx.internal.branch;

import io.github.concordattx.Isolation;
import io.github.concordattx.Work;
import io.github.concordattx.internal.support.ErrorNames;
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

/**
 * Issues the database-specific SQL for one branch on one connection. Other classes never check which database is in
 * use; they ask the dialect about specific behaviors instead.
 *
 * <p>The methods cover the branch's lifecycle, as well as the savepoints and settings that emulate the application's
 * own (local) transactions. Much of the SQL calls stored routines that Concordat installs in the database. A dialect
 * may defer its SQL and send it with a later statement, to save round trips.
 */
public abstract sealed class Dialect permits Postgres, Mysql, TestMode {
    /**
     * Local transactions take these names in turn. A round trip can fail before it has replaced the previous savepoint.
     * With one name, the rollback would then undo the previous transaction. With two, it fails.
     */
    static final List<String> TRANSACTION_SAVEPOINTS = List.of("concordat_a", "concordat_b");

    /** The database product. {@code OTHER} is allowed only in test mode. */
    enum Product {
        POSTGRES,
        MYSQL,
        OTHER;

        static Product named(String name) {
            return switch (name) {
                case "PostgreSQL" -> POSTGRES;
                case "MariaDB", "MySQL" -> MYSQL;
                default -> OTHER;
            };
        }

        Syntax syntax() {
            return this == MYSQL ? Syntax.MYSQL : Syntax.POSTGRES;
        }
    }

    private final Product product;

    /** The connection as returned by the pool, including the pool's wrapper. Only {@link Maintenance} replaces it. */
    public volatile Connection connection;

    final Pool pool;
    final Effects effects;
    final TrackedSettings settings = new TrackedSettings();
    final SessionLocks sessionLocks = new SessionLocks();
    /** In a hold, this is the most recent call. */
    Call call;

    /** The driver's auto-commit mode before the branch, which is restored before the connection is returned. */
    final boolean hadAutoCommit;
    /** An index into {@link #TRANSACTION_SAVEPOINTS}. */
    private int lastTransactionSavepoint = 1;
    /** The number of open savepoints that mark the start of a call in a hold. */
    int callDepth;

    public final Subtransactions subtransactions = new Subtransactions();
    /** The branch's receipt. It is set as soon as the branch's name is known, which may be before the prepare. */
    Receipt receipt;

    Dialect(Product product, Connection connection, Pool pool, Call call, Effects effects) throws SQLException {
        this.product = product;
        this.connection = connection;
        this.pool = pool;
        this.call = call;
        this.effects = effects;
        hadAutoCommit = connection.getAutoCommit();
    }

    /** Returns the dialect for a connection. {@code inTransaction} can be true only in test mode. */
    static Dialect of(Connection connection, Pool pool, Call call, Effects effects, boolean inTransaction)
            throws SQLException {
        String name = connection.getMetaData().getDatabaseProductName();
        Product product = Product.named(name);
        pool.knownAsPostgres = product == Product.POSTGRES;

        KnownPools.statementRouter(connection).ifPresent(plugin -> {
            throw call.run.refuse(
                    "cannot-wrap",
                    "the AWS JDBC wrapper's " + plugin + " moves a connection between servers, but a branch"
                            + " must stay on the primary. Give transactions a pool without that plugin. The plugins"
                            + " readWriteSplitting and srw, which follow setReadOnly, can stay");
        });
        if (call.run.role == RunState.Role.TEST) {
            return new TestMode(connection, pool, call, effects, product, inTransaction);
        }

        return switch (product) {
            case POSTGRES -> new Postgres(connection, pool, call, effects);
            case MYSQL -> new Mysql(connection, pool, call, effects);
            case OTHER ->
                throw call.run.refuse(
                        "cannot-wrap",
                        name + " cannot take part in a Concordat transaction. A test can use TestMode, or"
                                + " @ConcordatTestMode in Spring. If this work may commit independently, wrap it in"
                                + " Concordat.outside");
        };
    }

    // Database behavior

    public final Syntax syntax() {
        return product.syntax();
    }

    public static Syntax syntaxOf(Connection connection) throws SQLException {
        return Product.named(connection.getMetaData().getDatabaseProductName()).syntax();
    }

    /** Returns whether a failed statement aborts the whole transaction, rather than being undone on its own. */
    public final boolean abortsAtFailure() {
        return product == Product.POSTGRES;
    }

    /** Returns whether an error is identified by its number, because many errors share one SQLSTATE. */
    final boolean numbersErrors() {
        return product == Product.MYSQL;
    }

    /** Returns whether a rollback also undoes changes to session settings. */
    public final boolean rollsBackSettings() {
        return product == Product.POSTGRES;
    }

    /** Returns whether a rollback to a savepoint releases the row locks acquired after that savepoint. */
    final boolean rollsBackRowLocks() {
        return product == Product.POSTGRES;
    }

    /** Returns whether the driver uses a cursor only in a transaction, and so ignores the fetch size outside one. */
    public final boolean streamsOnlyInTransactions() {
        return product == Product.POSTGRES;
    }

    /** Returns whether the driver also applies setReadOnly in auto-commit mode. */
    public final boolean appliesReadOnlyInAutoCommit() {
        return product == Product.MYSQL;
    }

    /** Returns whether a savepoint removes an older one with the same name, instead of hiding it. */
    public final boolean replacesSavepoints() {
        return product == Product.MYSQL;
    }

    /** Returns whether the driver sends a query to learn the connection's schema. */
    public final boolean queriesSchema() {
        return product != Product.MYSQL;
    }

    /** Returns the setting that JDBC's setSchema and setCatalog change. */
    public final String namespaceSetting() {
        return product == Product.MYSQL ? SqlText.CATALOG : "search_path";
    }

    /**
     * Returns whether REPEATABLE READ delays its snapshot until the first nonlocking read. If so, a transaction that
     * locks a row first and reads afterwards expects to see everything committed before it acquired the lock.
     */
    public boolean takesSnapshotLate() {
        return false;
    }

    /** Returns the session's isolation level if the begin has found it, and otherwise null. */
    Isolation knownSessionLevel() {
        return null;
    }

    final Isolation sessionLevel() throws SQLException {
        Isolation known = knownSessionLevel();
        return known == null ? IsolationLevels.fromJdbc(connection.getTransactionIsolation()) : known;
    }

    /** Returns whether REPEATABLE READ prevents lost updates in a session of MariaDB or MySQL. */
    boolean hasSnapshotIsolation() throws SQLException {
        return run(Mysql.SNAPSHOT_ISOLATION).contains("ON");
    }

    /**
     * Returns whether a branch that begins with an auto-commit statement runs at READ COMMITTED instead. Such statements
     * expect a snapshot each, which one transaction provides only at that level. A level that prevents lost updates is
     * kept, because the application may rely on that.
     */
    final boolean mayLowerLevel(Isolation sessionLevel) throws SQLException {
        return sessionLevel == Isolation.REPEATABLE_READ && !(isMariadb() && preventsLostUpdates(sessionLevel));
    }

    /** Checks the version string, because MySQL's driver reports the product name as MySQL even for MariaDB. */
    final boolean isMariadb() throws SQLException {
        return connection.getMetaData().getDatabaseProductVersion().contains("MariaDB");
    }

    final boolean preventsLostUpdates(Isolation level) throws SQLException {
        if (level == Isolation.REPEATABLE_READ && product == Product.MYSQL) {
            return hasSnapshotIsolation();
        }
        return IsolationLevels.isStricter(level, Isolation.READ_COMMITTED);
    }

    // Branch lifecycle

    /**
     * Announces the branch. If the run already has a branch in this database, the database refuses the new one, unless
     * {@code independent} is set. Follow this call with {@link #start}.
     */
    abstract void begin(boolean independent) throws SQLException;

    /** Starts the database transaction. */
    abstract void start(Isolation isolation) throws SQLException;

    /** Rolls back a transaction that has only read, before another {@link #start}; see {@link #takesSnapshotLate}. */
    void undoStart() throws SQLException {}

    /** Returns false if the branch may have written since {@link #start}. */
    boolean hasNothingToLose() throws SQLException {
        return !hasWritten();
    }

    /** Precedes a plain read that may fill an internal temporary table, so that {@link #hasNothingToLose} can tell. */
    public void beforeTemporaryTable() throws SQLException {}

    /** Returns whether a read can wait in a branch at this level. */
    boolean canWait(Isolation level, boolean independent) {
        return false;
    }

    /** Waits directly before {@link #start}, in a database that cannot do so in {@link #execute}. */
    void waitBeforeStart(ReadWait wait) throws SQLException {}

    /** Returns what {@link #begin} has learned about the database's stored code. */
    public StoredCode storedCode() {
        return StoredCode.NONE;
    }

    /** Returns whether {@link #begin} has deferred its SQL, and that SQL is not yet known to have succeeded. */
    boolean isBeginUnconfirmed() {
        return false;
    }

    /**
     * Returns whether the branch must be prepared even if it wrote nothing. This is true in two cases.
     *
     * <p>First, a service with commit or rollback callbacks polls one of its branches to learn the run's outcome. That
     * branch is said to be <em>watched</em>, and it can be polled only if it is prepared.
     *
     * <p>Second, in a serializable run, the database must keep tracking the branch's reads until the decision is made
     * (rule L17 in docs/design/serializable.md).
     */
    final boolean isPreparedEvenIfOnlyRead(boolean watched) {
        return watched || call.run.terms.serializable();
    }

    /**
     * Returns whether the branch must be prepared, in which case its receipt is set. Follow this call with
     * {@link #prepare}, {@link #commitOnePhase} or {@link #endRead}.
     */
    abstract boolean needsPrepare(boolean watched) throws SQLException;

    /** Like {@link #needsPrepare}, for a branch that ends with a commit either way. */
    boolean needsOnePhaseCommit() throws SQLException {
        return needsPrepare(false);
    }

    /**
     * Prepares the branch.
     *
     * @param watchedUntil when polling for the outcome will stop, in epoch milliseconds, or 0 if there is no polling
     */
    abstract void prepare(long watchedUntil) throws SQLException;

    /** Commits the branch directly instead of preparing it. The commit must be the last statement sent. */
    abstract void commitOnePhase() throws SQLException;

    /** Returns false if the driver may have reconnected, replacing the session in which the branch began. */
    boolean hasFirstSession() {
        return true;
    }

    /** Ends a branch that needs no prepare. */
    abstract void endRead() throws SQLException;

    /**
     * Reverts the session changes made by {@link #begin}. Call it after {@link #commitOnePhase} or {@link #rollback}.
     * If the application left a session lock behind, this releases the lock and throws.
     */
    void restoreSession() throws SQLException {}

    /** Returns the connection to the auto-commit mode that its driver had before the branch. */
    void restoreAutoCommit() throws SQLException {
        if (connection.getAutoCommit() != hadAutoCommit) {
            connection.setAutoCommit(hadAutoCommit);
        }
    }

    /**
     * Rolls back an unprepared branch.
     *
     * <p>Implementations must always contact the server. When a one-phase commit fails, {@link OnePhase} rolls the
     * branch back. If that rollback succeeds, it concludes that the server did not crash during the commit.
     */
    abstract void rollback() throws SQLException;

    /** Returns whether the library may call {@link #settle}, instead of leaving that to the agent. */
    boolean maySettle() throws SQLException {
        return true;
    }

    /** Commits or rolls back the prepared branch. */
    abstract void settle(boolean commit) throws SQLException;

    /**
     * Returns the query for the prepared branch's outcome, or null. {@code watchedUntil} must be the value that was
     * passed to {@link #prepare}.
     */
    String outcomeQuery(long watchedUntil) {
        return null;
    }

    /** Returns the SQL that kills the branch's server session after the driver has disconnected, or null. */
    String killStatement() {
        return null;
    }

    /**
     * Returns the participants that the run must no longer write to. Call this after the branch ends.
     *
     * <p>Suppose that the branch read a balance at an isolation level that prevents lost updates. That protection ends
     * with the branch. If the run then wrote a new balance in another branch, it could overwrite a concurrent update.
     *
     * @return all participant names under which this database is registered. The list is empty if {@code level} does
     *     not prevent lost updates in this database, because there is then no protection to lose
     */
    List<String> protectedReads(Isolation level) throws SQLException {
        return List.of();
    }

    /** After the branch has ended, returns the name of its participant, or "" if that is unknown. */
    String participant() {
        return receipt != null ? receipt.participant() : Objects.requireNonNullElse(pool.participant, "");
    }

    // Holds

    public int callDepth() {
        return callDepth;
    }

    public void setCallDepth(int savepoints) {
        callDepth = savepoints;
    }

    /**
     * Returns whether {@link #endCall} can undo a statement's changes to settings. It can do so only if the names of
     * all the changed settings are known.
     */
    public final boolean canRestore(SqlText text) {
        return !text.sessionSettings().contains(SqlText.UNKNOWN)
                && !text.localSettings().contains(SqlText.UNKNOWN);
    }

    /**
     * Restores the settings that the session had when the branch began. The hold's next call must not inherit any
     * changes, because it may be for another tenant.
     */
    public void endCall() throws SQLException {}

    // Application statements

    /**
     * Sends any SQL that must precede a statement. If {@code method} is a {@link Carrier} or an {@link AwaitedRead}, that
     * SQL may be deferred, so that {@link #execute} can send it in the same round trip.
     */
    public abstract void beforeStatement(SqlText text, Work<?, SQLException> method) throws SQLException;

    /**
     * Executes the statement, after its wait and any SQL that has been deferred. {@code running} receives each JDBC
     * statement that takes the place of the application's, so that it can be cancelled.
     */
    <T> T execute(Work<T, SQLException> method, Statement statement, Consumer<Statement> running) throws SQLException {
        return method.call();
    }

    /**
     * Returns whether an error from a combined statement came from beginning the branch, rather than from the
     * application's SQL.
     */
    boolean isErrorOfBegin(SQLException error) {
        return false;
    }

    /** Called just before the driver executes an application statement, with no library SQL in between. */
    public void beforeExecution(Statement statement) throws SQLException {}

    /** Called after the driver has thrown an exception, and before anything else is sent on the connection. */
    void afterError(SQLException error) {}

    /** Returns whether the session is gone after this error. A pool may report that without a SQLSTATE. */
    final boolean hasLostSession(SQLException error) {
        return SqlError.hasEndedSession(error) || isClosed();
    }

    final boolean isClosed() {
        try {
            return isLost(connection);
        } catch (SQLException closed) {
            return true;
        }
    }

    /**
     * Records the session settings that a successful statement changed, so that they are not mistaken for changes made
     * inside one of the application's stored functions.
     */
    public void keepSettings(SqlText text) {}

    /** Returns the run's wait policy, or "checked" if the agent must not end the session because of a lock wait. */
    final String waitPolicy() {
        return sessionLocks.hasEarlierState ? "checked" : call.run.terms.waits().word();
    }

    /**
     * Returns the lock timeout that the begin sets in the database, in milliseconds. It is 0 for most branches, which
     * have none that fires within their run.
     */
    long lockTimeout() {
        return 0;
    }

    /** Applies the branch's lock timeout again, unless the session's is shorter. */
    void limitLockWaits() throws SQLException {}

    /** Returns whether the branch may have written. */
    public abstract boolean hasWritten() throws SQLException;

    // Local transactions

    /**
     * Returns whether the library has sent SQL since this method was last called. In MariaDB and MySQL, that overwrites
     * values such as ROW_COUNT().
     */
    public boolean getAndClearSentOwnSql() {
        boolean sent = call.sentOwnSql;
        call.sentOwnSql = false;
        return sent;
    }

    public boolean readOnlyMayDiffer() {
        return settings.readOnlyMayDiffer;
    }

    /** Notes whether a statement may change the session's read-only default. */
    public void watchReadOnlyDefault(SqlText text) {
        // In MariaDB and MySQL, the scanner reports every setting as unknown.
        boolean isRuledOut = product == Product.MYSQL && !text.has(SqlText.Form.NAMES_READ_ONLY);
        settings.readOnlyMayDiffer |= text.mayChangeReadOnlyDefault() && !isRuledOut;
    }

    /** Returns the name for the savepoint with which the next local transaction starts or resumes. */
    public final String nextTransactionSavepoint() {
        lastTransactionSavepoint = 1 - lastTransactionSavepoint;
        return TRANSACTION_SAVEPOINTS.get(lastTransactionSavepoint);
    }

    /** Sets a savepoint. Sending it may be deferred until the application's next statement. */
    public abstract void setSavepoint(String name) throws SQLException;

    public abstract void releaseSavepoint(String name) throws SQLException;

    public abstract void rollbackTo(String name) throws SQLException;

    /**
     * Returns whether reads may share a savepoint, and the release of this one is the only deferred SQL.
     * If so, the release can be cancelled, and
     * the next query can reuse the savepoint without an extra round trip.
     */
    public boolean canCancelRelease(String name) {
        return false;
    }

    /** Cancels the deferred release, keeping the savepoint and its settings. See {@link #canCancelRelease}. */
    public void cancelRelease() {}

    /** Takes the baseline for {@link #sharedReadsHaveWritten}, directly before a savepoint is set. */
    public void beginSharedReads() {}

    /** Returns whether a shared savepoint that was just rolled back contained a write, given its reads' text. */
    public boolean sharedReadsHaveWritten(String reads) throws SQLException {
        return hasWritten();
    }

    /**
     * Asks whether the current request has written or locked a row. Returns {@code assumed} if the database cannot tell.
     * The counters of MySQL, for example, include the temporary tables of a read.
     */
    public boolean verifyWrites(boolean assumed) throws SQLException {
        return assumed;
    }

    /** Returns whether the server's small subtransaction cache needs an entry for each savepoint with writes. */
    public boolean hasSubtransactions() {
        return false;
    }

    /**
     * Returns a probe that asks the database whether the branch has written since this method was called. The SQL text
     * alone cannot show that, because a SELECT may call a stored function that writes.
     *
     * <p>Set a savepoint immediately after calling this method. In PostgreSQL, the probe is valid only while that
     * savepoint is the outermost one. (In a hold, each call also starts with a savepoint, but those savepoints do not
     * count.)
     *
     * @param readOnly whether the probe is for a read-only transaction, which a false alarm would fail
     */
    public abstract Work<Boolean, SQLException> watchWrites(boolean readOnly) throws SQLException;

    /** Makes writes fail until the innermost savepoint ends. Returns false if the database cannot do that. */
    public boolean forbidWrites() {
        return false;
    }

    /** Like {@link #forbidWrites}, for a query that the application has not declared read-only. */
    public boolean forbidHiddenWrites() {
        return false;
    }

    /** Follows that query, if it has succeeded. An error handler can keep the query itself from failing. */
    public void checkNoWrites() {}

    /** Forbids writes if the session defaults to read-only, on databases that support {@link #forbidWrites}. */
    public void applyReadOnlyDefault() {}

    /** Returns whether the session defaults to read-only, on databases where the library must enforce that itself. */
    public boolean isReadOnlyByDefault() throws SQLException {
        return false;
    }

    /**
     * Runs the deferred triggers of earlier local transactions, if the next statement will change the settings that
     * they need. Call it before the savepoint of that statement's transaction is set.
     */
    public void runEarlierTriggers(SqlText next) {}

    /** Runs the current local transaction's deferred triggers and reverts its SET LOCAL values, as a commit would. */
    public void endLocalSettings() {}

    /**
     * Called instead of {@link #endLocalSettings} when consecutive queries have shared one savepoint to save round
     * trips. If one of the queries changed a setting, the change may have leaked into the later ones, so the run fails.
     */
    public void endSharedReads() {}

    /** Suspends the current local transaction's SET LOCAL values, and returns an action that reapplies them. */
    public Runnable suspendLocalSettings() throws SQLException {
        return () -> {};
    }

    /**
     * Suspends the current local transaction's SET LOCAL values without fetching them, which saves a round trip
     * compared with {@link #suspendLocalSettings}. Use it only if the values are never needed again, or if a rollback
     * to an earlier savepoint will restore them.
     */
    public void hideLocalSettings() {}

    /** Returns the value of a setting named in a {@link SqlText}, or null if it cannot be read. */
    public String setting(String name) throws SQLException {
        return name.equals(SqlText.CATALOG) ? database() : null;
    }

    /** Returns the setting that determines where a string ends, or null if the driver cannot tell. */
    public final String modeForStrings() throws SQLException {
        if (syntax() == Syntax.MYSQL) {
            return run("SELECT @@SESSION.sql_mode LIMIT 1").get(0);
        }

        // The server reports each change to the driver. A query could begin a transaction before the branch does.
        Connection physical = connection.unwrap(Connection.class);
        try {
            return (String) physical.getClass()
                    .getMethod("getParameterStatus", String.class)
                    .invoke(physical, "standard_conforming_strings");
        } catch (ReflectiveOperationException otherDriver) {
            return null;
        }
    }

    /** Returns the default database as the driver knows it, or null if there is none. */
    final String database() throws SQLException {
        return callsDatabaseSchema() ? connection.getSchema() : connection.getCatalog();
    }

    /**
     * Returns whether the driver presents a database as a schema, as with databaseTerm=SCHEMA in Connector/J and
     * useCatalogTerm=SCHEMA in MariaDB's driver. Otherwise, those drivers report no schema.
     */
    final boolean callsDatabaseSchema() throws SQLException {
        return product == Product.MYSQL && connection.unwrap(Connection.class).getSchema() != null;
    }

    // Helpers

    /**
     * Returns whether the physical connection is closed. This asks the driver directly, because the pool may not know:
     * the library's statements bypass the pool, so it never sees their errors.
     */
    static boolean isLost(Connection connection) throws SQLException {
        return connection.unwrap(Connection.class).isClosed();
    }

    final void setReceipt(String text) throws SQLException {
        receipt = Receipt.parse(text);
        if (receipt == null) {
            throw new SQLException(
                    ErrorNames.message("internal-error", "the agent's routine returned the malformed receipt " + text));
        }
    }

    public List<String> run(String sql) throws SQLException {
        call.sentOwnSql = true;
        return run(connection, sql);
    }

    /**
     * Executes library SQL in one round trip, and returns the cells of all result sets. It bypasses the pool's filters,
     * which are meant for application SQL. Druid's firewall, for example, would flag the library's statements as SQL
     * injection.
     */
    public static List<String> run(Connection pooled, String... statements) throws SQLException {
        try (Statement statement = pooled.unwrap(Connection.class).createStatement()) {
            statement.setEscapeProcessing(false);
            return cells(statement, statement.execute(String.join("; ", statements)), statements.length);
        }
    }

    /** Returns the cells of all result sets, given the number of SQL statements that were executed together. */
    static List<String> cells(Statement executed, boolean firstHasRows, int statements) throws SQLException {
        List<String> cells = new ArrayList<>();
        boolean rows = firstHasRows;

        // In PostgreSQL, the result of a CALL looks like the end of all results, so read at least one result per
        // statement.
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
