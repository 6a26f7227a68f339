package io.github.concordattx.internal.branch;

import io.github.concordattx.Isolation;
import io.github.concordattx.Work;
import io.github.concordattx.internal.branch.ErrorTable.Step;
import io.github.concordattx.internal.support.Log;
import io.github.concordattx.internal.wire.Failure;
import io.github.concordattx.internal.wire.ResponseHeader;
import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.List;

/**
 * Implements a branch as an XA transaction in MariaDB or MySQL: XA START, the application's statements, XA END and XA
 * PREPARE.
 *
 * <p>A branch that wrote nothing can usually skip the prepare. However, even a SELECT may call a function that writes,
 * so this class checks whether the session's write counters (Handler_write and related status variables) have changed.
 *
 * <p>The library's queries specify their own row limit, so that the session's sql_select_limit cannot hide their
 * results.
 *
 * <p>Some queries use executable comments to serve both databases: only MariaDB executes a comment marked {@code M!},
 * and only MySQL executes one marked {@code !80000}.
 */
final class Mysql extends Dialect {
    /** Selects the sum of the session's write counters. It returns no row if any counter is unavailable. */
    private static final String WRITE_COUNTERS =
            "SELECT CAST(SUM(variable_value) AS CHAR) FROM /*M! information_schema.session_status */"
                    + " /*!80000 performance_schema.session_status */"
                    + " WHERE variable_name IN ('Handler_write', 'Handler_update', 'Handler_delete') HAVING COUNT(*) = 3 LIMIT 1";

    /** Shows the counts of the session's write statements, including those inside stored functions and procedures. */
    private static final String STATEMENT_COUNTERS =
            "SHOW SESSION STATUS WHERE Variable_name REGEXP '^Com_(insert|update|delete|replace|load)'";

    /** The size of that result: nine names and values. SHOW accepts no LIMIT, so sql_select_limit may truncate it. */
    private static final int STATEMENT_COUNTER_CELLS = 18;

    /**
     * Reads innodb_snapshot_isolation, which exists only in MariaDB. On MySQL, the query selects a constant instead,
     * because SHOW VARIABLES would change the write counters there.
     */
    static final String SNAPSHOT_ISOLATION =
            "/*M! SET STATEMENT sql_select_limit = 1 FOR SHOW VARIABLES LIKE 'innodb_snapshot_isolation' */"
                    + " /*!80000 SELECT 'OFF' LIMIT 1 */";

    /** The prefix that qualifies routine names with their database, such as {@code `concordat_bank`.}. */
    private String routines = "";

    /** The default database to restore when a call in a hold ends, or null if the call has not switched databases. */
    private String catalogToRestore;

    /** The server does not list a session's locks, so the library goes by the names in a statement. */
    private StoredCode storedCode = StoredCode.NONE;

    /** The session's isolation level, from begin_branch. A driver's own record of it can be out of date. */
    private Isolation sessionLevel;

    /** The result of {@link #SNAPSHOT_ISOLATION}, from begin_branch until the transaction starts. Otherwise null. */
    private String snapshotIsolation;

    /**
     * The baseline for detecting hidden writes, or null if it has not been recorded yet. It holds the write counters as
     * they were just before the first statement that looked like a read.
     */
    private List<String> initialCounters;
    /** The cached write counters, or null if a statement may have changed them. */
    private List<String> counters;

    /** The counts of write statements before the first read that may have used a temporary table, or null. */
    private List<String> initialStatements;
    /** Whether the driver may have left part of a result unread on the connection; see {@link #afterError}. */
    private boolean mayBeStreaming;

    /** Whether the session had auto-commit off before the branch, although the driver reported it as on. */
    private boolean autoCommitWasOffInSql;

    /** Whether MySQL has prepared the branch, so that this session has no part in it any more. */
    private boolean isLeftToAgent;

    Mysql(Connection connection, Pool pool, Call call, Effects effects) throws SQLException {
        super(Product.MYSQL, connection, pool, call, effects);
    }

    @Override
    public boolean takesSnapshotLate() {
        return true;
    }

    @Override
    long lockTimeout() {
        return sessionLocks.hasEarlierState ? Math.max(call.run.terms.lockWait() / 1000, 1) * 1000 : 0;
    }

    /** Without an agent, nothing else limits a write. So any other branch has a timeout that outlasts its run. */
    @Override
    void limitLockWaits() throws SQLException {
        long seconds = lockTimeout() > 0 ? lockTimeout() / 1000 : Math.ceilDiv(call.run.timeLeft(), 1000) + 1;
        run("SET SESSION innodb_lock_wait_timeout = CAST(LEAST(@@innodb_lock_wait_timeout, " + seconds
                + ") AS UNSIGNED)," + " lock_wait_timeout = CAST(LEAST(@@lock_wait_timeout, " + seconds
                + ") AS UNSIGNED)");
    }

    @Override
    Isolation knownSessionLevel() {
        return sessionLevel;
    }

    @Override
    boolean hasSnapshotIsolation() throws SQLException {
        return snapshotIsolation == null ? super.hasSnapshotIsolation() : snapshotIsolation.equals("ON");
    }

    /** Returns the XA transaction id as SQL: the run as its global part, followed by the branch qualifier. */
    private String xid() {
        return "'" + receipt.id() + ":" + receipt.run() + "','" + receipt.qualifier() + "'";
    }

    @Override
    void begin(boolean independent) throws SQLException {
        while (true) {
            try {
                tryToBegin(independent);
                return;
            } catch (SQLException e) {
                if (!call.maintenance.mayOutwait(e)) {
                    throw e;
                }
            }
            call.maintenance.pause();
        }
    }

    private void tryToBegin(boolean independent) throws SQLException {
        // Unlike MariaDB's driver, Connector/J does not notice if SQL changes the mode.
        autoCommitWasOffInSql = hadAutoCommit
                && !connection.getMetaData().getDriverName().startsWith("MariaDB")
                && run("SELECT @@autocommit + 0 LIMIT 1").contains("0");

        // A driver in auto-commit mode assumes that no transaction is open, and may move to another session between two
        // statements. In manual-commit mode it stays. If it loses the session and reconnects, nothing commits there.
        if (hadAutoCommit) {
            connection.setAutoCommit(false);
        }

        // Concordat's stored routines are in a separate database that is named after the application's (for example,
        // concordat_bank for bank). Resolve the name now, because the application may switch to a tenant's database
        // later.
        String database = database();
        routines = database == null || database.isEmpty() ? "" : "`concordat_" + database.replace("`", "``") + "`.";

        String[] result = run(callOf("begin_branch_4", beginArguments(independent)))
                .get(0)
                .split("\t", 5);
        setReceipt(result[0]);
        sessionLevel = Isolation.valueOf(result[1].replace('-', '_'));
        snapshotIsolation = result[2];
        counters = result[3].isEmpty() ? null : List.of(result[3]);
        storedCode = result.length == 4 ? StoredCode.NONE : StoredCode.parse(result[4], pool.storedCode);
        pool.storedCode = storedCode;
        pool.writers = new LockTest(routines, isMariadb());
        pool.onlyParticipant = receipt.participant();

        if (replaysTransactions()) {
            // Send a no-op, so that the driver never replays begin_branch.
            //
            // With transactionReplay, the MariaDB driver recovers from a lost connection by replaying the transaction
            // in a new session. The library detects this because the new session lacks a variable that begin_branch
            // sets. However, version 3.4 of the driver also replays the statement that preceded the transaction. If
            // that statement were begin_branch, the new session would look like the original, and the work could be
            // committed twice.
            run("DO 0");
        }
    }

    @Override
    public StoredCode storedCode() {
        return storedCode;
    }

    /** At SERIALIZABLE, a read takes its own locks. For an independent branch, the lock could be its own run's. */
    @Override
    boolean canWait(Isolation level, boolean independent) {
        return level != Isolation.SERIALIZABLE && !independent;
    }

    @Override
    void waitBeforeStart(ReadWait wait) throws SQLException {
        try {
            new LockTest(routines, isMariadb()).await(connection, wait, () -> call.run.failure() == null);
        } catch (SQLException e) {
            afterError(e);
            throw e;
        }
        initialCounters = null; // The test may have used temporary tables.
        counters = null;
    }

    /** MySQL counts the rows of such a table as written, so from here on the library counts statements. */
    @Override
    public void beforeTemporaryTable() throws SQLException {
        if (initialStatements == null && !isMariadb()) {
            initialStatements = hasWritten() ? List.of() : run(STATEMENT_COUNTERS);
        }
    }

    @Override
    boolean hasNothingToLose() throws SQLException {
        if (initialStatements == null) {
            return !hasWritten();
        }
        return initialStatements.size() >= STATEMENT_COUNTER_CELLS
                && run(STATEMENT_COUNTERS).equals(initialStatements);
    }

    @Override
    void undoStart() throws SQLException {
        run("XA END " + xid());
        run("XA ROLLBACK " + xid());
        if (initialStatements != null) {
            initialStatements = null;
            initialCounters = null;
            counters = null;
        }
    }

    @Override
    void start(Isolation isolation) throws SQLException {
        snapshotIsolation = null; // The application can change it.
        if (isolation != Isolation.DEFAULT) {
            run("SET TRANSACTION ISOLATION LEVEL " + IsolationLevels.sql(isolation));
        }
        run("XA START " + xid());
        if (call.run.isHeldCall() || call.run.terms.serializable()) {
            // A held or serializable branch must keep its read locks and snapshot when it rolls back to a savepoint.
            // InnoDB releases both if the savepoint was set before the transaction first accessed a table. hold_branch
            // therefore accesses a table now, before any savepoint exists.
            run(callOf("hold_branch", ""));
        }
    }

    /**
     * Returns whether MariaDB's transactionReplay option is on. Checking the URL is sufficient, because the URL that
     * the driver reports also includes options that were set as properties.
     */
    private boolean replaysTransactions() throws SQLException {
        if (pool.knownWithoutReplay) {
            return false;
        }

        String url = connection.getMetaData().getURL();
        boolean replays = url != null && url.contains("transactionReplay=true");
        // Cache the result, because the driver may rebuild the URL on every call.
        pool.knownWithoutReplay = !replays && pool.isPlain();
        return replays;
    }

    private String beginArguments(boolean independent) {
        String participant = pool.participant == null ? "NULL" : "'" + pool.participant + "'";
        return "'" + call.run.terms.name() + "', " + call.run.timeLeft() + ", " + call.run.terms.lockWait() + ", "
                + independent + ", " + participant + ", '" + waitPolicy() + "', " + call.run.terms.began();
    }

    private String callOf(String routine, Object arguments) {
        return "CALL " + routines + "concordat_" + routine + "(" + arguments + ")";
    }

    @Override
    boolean needsPrepare(boolean watched) throws SQLException {
        return isPreparedEvenIfOnlyRead(watched) || effects.namedLockingCode || hasWritten();
    }

    /** Writes the marker row that will prove a commit, and prepares the XA transaction. */
    @Override
    void prepare(long watchedUntil) throws SQLException {
        String[] statements = {callOf("mark_branch_2", watchedUntil), "XA END " + xid(), "XA PREPARE " + xid()};
        if (maySettle()) {
            end(statements);
            return;
        }

        for (String statement : statements) {
            run(statement);
        }
        isLeftToAgent = true;
        end();
    }

    @Override
    void commitOnePhase() throws SQLException {
        run(callOf("allow_one_phase_commit_2", ""));
        run("XA END " + xid());
        run("XA COMMIT " + xid() + " ONE PHASE");
    }

    /**
     * Returns whether the connection still has the session that began the branch. With transactionReplay, the MariaDB
     * driver can replay the transaction in a new session, where the user variable set by begin_branch is missing.
     */
    @Override
    boolean hasFirstSession() {
        try {
            return run("SELECT CAST(@concordat_branch IS NOT NULL AS CHAR) LIMIT 1")
                    .contains("1");
        } catch (SQLException e) {
            Log.LOG.log(Level.DEBUG, "the branch's session is gone", e);
            return false;
        }
    }

    @Override
    void endRead() throws SQLException {
        rollback();
        restoreSession();
    }

    @Override
    void restoreSession() throws SQLException {
        end();
    }

    @Override
    void restoreAutoCommit() throws SQLException {
        super.restoreAutoCommit();
        if (autoCommitWasOffInSql) {
            run("SET autocommit = 0");
        }
    }

    /**
     * Executes the statements and restores the session, stopping at the first error. On MariaDB, this takes a single
     * round trip.
     */
    private void end(String... first) throws SQLException {
        List<String> statements = new ArrayList<>(List.of(first));
        statements.add(callOf("end_branch_2", sessionLocks.mayPrecedeBranch));

        if (isMariadb()) {
            run("BEGIN NOT ATOMIC " + String.join("; ", statements) + "; END");
        } else {
            for (String statement : statements) {
                run(statement);
            }
        }
    }

    @Override
    void rollback() throws SQLException {
        if (receipt != null && !isLeftToAgent) {
            try {
                run("XA END " + xid());
            } catch (SQLException e) {
                Log.LOG.log(Level.TRACE, "XA END failed, as expected after a deadlock", e);
            }
            try {
                run("XA ROLLBACK " + xid());
            } catch (SQLException e) {
                if (!SqlError.isOutsideXa(e)) {
                    throw e;
                }

                // Either the prepare succeeded and end_branch then failed, or this is a new session. In a new session,
                // the application's statements may be pending, and turning auto-commit on would commit them.
                run("ROLLBACK");
                if (maySettle()) {
                    settle(false);
                }
            }
        }
    }

    /** MySQL can crash after a session that has sent XA START commits or rolls back a prepared branch. */
    @Override
    boolean maySettle() throws SQLException {
        return isMariadb();
    }

    @Override
    void settle(boolean commit) throws SQLException {
        String statement = (commit ? "XA COMMIT " : "XA ROLLBACK ") + xid();

        // MariaDB settles a prepared branch only in auto-commit mode.
        if (hadAutoCommit) {
            connection.setAutoCommit(true);
            run(statement);
        } else {
            run("SET autocommit = 1"); // After setAutoCommit, the pool would reset the mode to its own default.
            try {
                run(statement);
            } finally {
                run("SET autocommit = 0");
            }
        }
    }

    /**
     * Returns the participant's name, falling back to the last name seen on this pool. The database returns no name if
     * it refuses to begin the branch, for example during a drain.
     */
    @Override
    String participant() {
        String known = super.participant();
        return known.isEmpty() && pool.onlyParticipant != null ? pool.onlyParticipant : known;
    }

    /** Returns the participants that the run must no longer write to; see {@link Dialect#protectedReads}. */
    @Override
    List<String> protectedReads(Isolation level) throws SQLException {
        if (level == Isolation.REPEATABLE_READ && !isMariadb()) {
            return List.of();
        }
        return ResponseHeader.parseParticipants(
                run(callOf("protected_reads", IsolationLevels.literal(level))).get(0));
    }

    /** Restores the session at the end of a call in a hold, so that the next call does not inherit its changes. */
    @Override
    public void endCall() throws SQLException {
        run(callOf("end_call", ""));
        counters = null; // A rollback may have changed the counters.

        if (catalogToRestore != null) {
            // Both USE and setCatalog are needed. A driver that did not notice the application's USE treats setCatalog
            // as a no-op, while USE alone could leave the driver's cached name out of date.
            run("USE `" + catalogToRestore.replace("`", "``") + "`");
            if (callsDatabaseSchema()) {
                connection.setSchema(catalogToRestore);
            } else {
                connection.setCatalog(catalogToRestore);
            }
            catalogToRestore = null;
        }
    }

    @Override
    String outcomeQuery(long watchedUntil) {
        return callOf("branch_outcome", "'" + receipt.branch() + "', " + watchedUntil);
    }

    /**
     * Returns the statement that kills the branch's session. After a socket timeout in the driver, the server would
     * otherwise keep executing the application's statement and holding its locks.
     */
    @Override
    String killStatement() {
        // The branch's session holds a named lock, for which IS_USED_LOCK returns the session's connection id.
        return receipt == null ? null : "KILL IS_USED_LOCK('" + receipt.qualifier() + "')";
    }

    @Override
    public void beforeStatement(SqlText text, Work<?, SQLException> method) throws SQLException {
        if (call.run.isHeldCall()
                && catalogToRestore == null
                && text.sessionSettings().contains(SqlText.CATALOG)) {
            catalogToRestore = run("SELECT DATABASE() LIMIT 1").get(0);
        }

        effects.sentWrite |= text.has(SqlText.Trait.WRITE);
        effects.namedLockingCode |= !effects.sentWrite && storedCode.locks(text.sql());

        // Take the baseline for detecting hidden writes before the first statement that looks like a read.
        if (!effects.sentWrite && initialCounters == null) {
            initialCounters = counters();
        }
        counters = null;
    }

    @Override
    public void beforeExecution(Statement statement) throws SQLException {
        mayBeStreaming = mayBeStreaming || statement.getFetchSize() > 0;
    }

    @Override
    public List<String> run(String sql) throws SQLException {
        try {
            List<String> cells = super.run(sql);
            mayBeStreaming = false; // The driver had to read any earlier result to reach this one.
            return cells;
        } catch (SQLException e) {
            afterError(e);
            throw e;
        }
    }

    /**
     * Closes the connection if an error has ended the session, because the driver may have opened another one. Also
     * closes it, and fails the run, if an error has left the driver out of sync with the server.
     *
     * <p>If a result is still streaming, the MariaDB driver first sends the next command, and then reads the rest of
     * that result. If the result ends in an error, the driver throws it as the new command's error, and never reads the
     * new command's response. From then on, every command receives the response to the one before it. A failed prepare
     * could appear to succeed, and the pool's next user would receive the rows of another query.
     *
     * <p>The exception does not say which command it belongs to, so this method sends a query whose result it knows.
     */
    @Override
    void afterError(SQLException error) {
        if (SqlError.hasEndedSession(error)) {
            closeForGood();
            return;
        }
        if (!mayBeStreaming) {
            return;
        }
        mayBeStreaming = false;
        if (isInSync()) {
            return;
        }

        Failure conflict = SqlError.failureOf(error, Step.STATEMENT, this);
        if (conflict != null) {
            call.run.fail(conflict);
        }
        call.run.failUnlessFailed("ignored-error", "reading a result failed: " + error.getMessage(), error);
        try {
            connection.abort(Runnable::run);
        } catch (SQLException e) {
            Log.LOG.log(Level.DEBUG, "cannot abort a connection", e);
        }
    }

    /** Closes the physical connection. After an abort, Connector/J's autoReconnect would open it again. */
    private void closeForGood() {
        try {
            connection.unwrap(Connection.class).close();
        } catch (SQLException e) {
            Log.LOG.log(Level.DEBUG, "cannot close a connection", e);
        }
    }

    private boolean isInSync() {
        try {
            return super.run("SELECT 'in sync' LIMIT 1").equals(List.of("in sync"));
        } catch (SQLException | RuntimeException e) { // The driver may be unable to decode another command's response.
            Log.LOG.log(Level.DEBUG, "the connection is out of sync", e);
            return false;
        }
    }

    @Override
    public boolean hasWritten() throws SQLException {
        return effects.sentWrite || (initialCounters != null && hasWrittenSince(initialCounters));
    }

    /**
     * MySQL's row counters include writes to a query's internal temporary tables, so a pure read can look like a write.
     * That would wrongly fail a read-only transaction, so its probe counts statements instead.
     */
    @Override
    public Work<Boolean, SQLException> watchWrites(boolean readOnly) throws SQLException {
        if (readOnly && !isMariadb()) {
            List<String> statements = run(STATEMENT_COUNTERS);
            if (statements.size() >= STATEMENT_COUNTER_CELLS) {
                return () -> !run(STATEMENT_COUNTERS).equals(statements);
            }
        }

        List<String> before = counters();
        return () -> hasWrittenSince(before);
    }

    @Override
    public boolean isReadOnlyByDefault() throws SQLException {
        return run("SELECT /*M! @@tx_read_only */ /*!80000 @@transaction_read_only */ + 0 LIMIT 1")
                .contains("1");
    }

    /** Compares the write counters, and assumes a write if they cannot be read. */
    private boolean hasWrittenSince(List<String> before) throws SQLException {
        return before.isEmpty() || !counters().equals(before);
    }

    private List<String> counters() throws SQLException {
        if (counters == null) {
            counters = run(WRITE_COUNTERS);
        }
        return counters;
    }

    @Override
    public void setSavepoint(String name) throws SQLException {
        run("SAVEPOINT " + name);
    }

    @Override
    public void releaseSavepoint(String name) {
        // Skip the release to save a round trip. The next savepoint with the same name replaces this one.
    }

    @Override
    public void rollbackTo(String name) throws SQLException {
        run("ROLLBACK TO SAVEPOINT " + name);
    }
}
