package io.github.concordattx.internal.branch;

import io.github.concordattx.Isolation;
import io.github.concordattx.Work;
import io.github.concordattx.internal.support.Log;
import io.github.concordattx.internal.wire.ResponseHeader;
import io.github.concordattx.internal.wire.RunState;
import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;

/** A branch in MariaDB or MySQL, which is an XA transaction. Its queries override the session's sql_select_limit. */
final class Mysql extends Dialect {
    /** Returns the sum of the session's write counters, or no row if one is missing. */
    private static final String WRITE_COUNTERS =
            "SELECT SUM(variable_value) FROM /*M! information_schema.session_status */"
                    + " /*!80000 performance_schema.session_status */"
                    + " WHERE variable_name IN ('Handler_write', 'Handler_update', 'Handler_delete') HAVING COUNT(*) = 3 LIMIT 1";

    /** Only MariaDB has this variable. In MySQL, SHOW VARIABLES would change the write counters. */
    static final String SNAPSHOT_ISOLATION =
            "/*M! SET STATEMENT sql_select_limit = 1 FOR SHOW VARIABLES LIKE 'innodb_snapshot_isolation' */"
                    + " /*!80000 SELECT 'OFF' LIMIT 1 */";

    /** The numbers of the errors for a killed connection, and for one that was idle for too long. */
    static final Set<Integer> ENDS_SESSION = Set.of(1927, 4031);

    /** Those for a deadlock, a read-only server, XA_RBROLLBACK, XA_RBTIMEOUT and XA_RBDEADLOCK. */
    static final Set<Integer> REPORTS_ROLLBACK = Set.of(1213, 1290, 1402, 1613, 1614);

    /** What qualifies the name of a routine. */
    private String routines = "";

    /** The session's default database before a call of a hold has switched it, or null. */
    private String catalogToRestore;

    private boolean lookedLikeWrite;
    /** Null until the first statement that looks like a read. */
    private List<String> initialCounters;
    /** Null if a statement has run since they were read. */
    private List<String> counters;

    Mysql(Connection connection, Pool pool, RunState state) {
        super(Product.MYSQL, connection, pool, state);
    }

    @Override
    boolean takesSnapshotLate() {
        return true;
    }

    private String xid() {
        return "'" + receipt.id() + ":" + receipt.run() + "','" + receipt.qualifier() + "'";
    }

    @Override
    void begin(Isolation isolation, boolean independent) throws SQLException {
        // The routines of the database bank are in concordat_bank. The application may later switch to a tenant's.
        String catalog = connection.getCatalog();
        routines = catalog == null || catalog.isEmpty() ? "" : "`concordat_" + catalog.replace("`", "``") + "`.";

        setReceipt(run(call("begin_branch", beginArguments(independent))).get(0));
        pool.onlyParticipant = receipt.participant();

        if (replaysTransactions()) {
            // Connector/J 3.4 also replays the last statement before the transaction. If that were begin_branch, the
            // new session would pass for the branch's own, and could commit the work a second time.
            run("DO 0");
        }
        if (isolation != Isolation.DEFAULT) {
            run("SET TRANSACTION ISOLATION LEVEL " + IsolationLevels.sql(isolation));
        }
        run("XA START " + xid());
        if (state.isHeldCall() || state.terms.serializable()) {
            // Otherwise the rollback of the first local transaction would end the locks and the snapshot of its reads.
            run(call("hold_branch", ""));
        }
    }

    /** Returns whether MariaDB's driver has that option. Its URL also shows those that were given as properties. */
    private boolean replaysTransactions() throws SQLException {
        if (pool.knownWithoutReplay) {
            return false;
        }

        String url = connection.getMetaData().getURL();
        boolean replays = url != null && url.contains("transactionReplay=true");
        pool.knownWithoutReplay = !replays && pool.isPlain(); // The driver may build the URL for each call.
        return replays;
    }

    private String beginArguments(boolean independent) {
        String participant = pool.participant == null ? "NULL" : "'" + pool.participant + "'";
        return "'" + state.terms.name() + "', " + state.timeLeft() + ", " + state.terms.lockTimeout() + ", "
                + independent + ", " + participant + ", " + SCHEMA_VERSION;
    }

    private String call(String routine, Object arguments) {
        return "CALL " + routines + "concordat_" + routine + "(" + arguments + ")";
    }

    @Override
    boolean needsPrepare(boolean watched) throws SQLException {
        return isPreparedEvenIfOnlyRead(watched) || hasWritten();
    }

    @Override
    void prepare(long watchedUntil) throws SQLException {
        end(call("mark_branch", watchedUntil), "XA END " + xid(), "XA PREPARE " + xid());
    }

    @Override
    void commitOnePhase() throws SQLException {
        run(call("allow_one_phase_commit", ""));
        run("XA END " + xid());
        run("XA COMMIT " + xid() + " ONE PHASE");
    }

    /** With transactionReplay, MariaDB's driver repeats a transaction in a new session, but not what preceded it. */
    @Override
    boolean hasFirstSession() {
        try {
            return run("SELECT CAST(@concordat_branch IS NOT NULL AS CHAR) LIMIT 1")
                    .contains("1");
        } catch (SQLException e) {
            Log.LOG.log(Level.DEBUG, "the session of the branch is gone", e);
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

    /** Runs the statements and then restores the session, stopping at the first error. MariaDB needs one round trip. */
    private void end(String... first) throws SQLException {
        List<String> statements = new ArrayList<>(List.of(first));
        statements.add(call("end_branch", borrowed));

        // MySQL's driver reports the product name MySQL for both servers.
        if (connection.getMetaData().getDatabaseProductVersion().contains("MariaDB")) {
            run("BEGIN NOT ATOMIC " + String.join("; ", statements) + "; END");
        } else {
            for (String statement : statements) {
                run(statement);
            }
        }
    }

    @Override
    void rollback() throws SQLException {
        if (receipt != null) {
            try {
                run("XA END " + xid());
            } catch (SQLException e) {
                Log.LOG.log(Level.TRACE, "XA END fails after a deadlock", e);
            }
            run("XA ROLLBACK " + xid());
        }
    }

    @Override
    void settle(boolean commit) throws SQLException {
        run((commit ? "XA COMMIT " : "XA ROLLBACK ") + xid());
    }

    /** A begin that is refused, as during a drain, returns no name. */
    @Override
    String participant() {
        String known = super.participant();
        return known.isEmpty() && pool.onlyParticipant != null ? pool.onlyParticipant : known;
    }

    @Override
    List<String> protectedReads(Isolation level) throws SQLException {
        return ResponseHeader.parseParticipants(
                run(call("protected_reads", IsolationLevels.literal(level))).get(0));
    }

    @Override
    public void endCall() throws SQLException {
        run(call("end_call", ""));
        counters = null; // A rollback may have changed them.

        if (catalogToRestore != null) {
            // A driver skips setCatalog if it has missed the application's USE, and must still learn of this one.
            run("USE `" + catalogToRestore.replace("`", "``") + "`");
            connection.setCatalog(catalogToRestore);
            catalogToRestore = null;
        }
    }

    @Override
    String outcomeQuery(long watchedUntil) {
        return call("branch_outcome", "'" + receipt.branch() + "', " + watchedUntil);
    }

    /** The server would go on with a statement, and keep its locks, after a socket timeout of the driver. */
    @Override
    String killStatement() {
        return receipt == null ? null : "KILL IS_USED_LOCK('" + receipt.qualifier() + "')";
    }

    @Override
    public void beforeStatement(SqlText text, boolean mayCarryBegin) throws SQLException {
        if (state.isHeldCall()
                && catalogToRestore == null
                && text.sessionSettings().contains(SqlText.CATALOG)) {
            catalogToRestore = run("SELECT DATABASE() LIMIT 1").get(0);
        }

        lookedLikeWrite |= text.has(SqlText.Trait.WRITE);
        if (!lookedLikeWrite && initialCounters == null) {
            initialCounters = counters();
        }
        counters = null;
    }

    @Override
    public boolean hasWritten() throws SQLException {
        return lookedLikeWrite || (initialCounters != null && hasWrittenSince(initialCounters));
    }

    @Override
    public Work<Boolean, SQLException> watchWrites() throws SQLException {
        List<String> before = counters();
        return () -> hasWrittenSince(before);
    }

    @Override
    public boolean isReadOnlyByDefault() throws SQLException {
        return run("SELECT /*M! @@tx_read_only */ /*!80000 @@transaction_read_only */ + 0 LIMIT 1")
                .contains("1");
    }

    /** A counter that cannot be read counts as a write. */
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
        // A savepoint costs less than the round trip that would release it, and a new one replaces its namesake.
    }

    @Override
    public void rollbackTo(String name) throws SQLException {
        run("ROLLBACK TO SAVEPOINT " + name);
    }
}
