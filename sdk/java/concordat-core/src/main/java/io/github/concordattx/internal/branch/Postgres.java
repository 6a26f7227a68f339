package io.github.concordattx.internal.branch;

import io.github.concordattx.Isolation;
import io.github.concordattx.Work;
import io.github.concordattx.internal.support.Log;
import io.github.concordattx.internal.wire.Receipt;
import io.github.concordattx.internal.wire.ResponseHeader;
import io.github.concordattx.internal.wire.RunState;
import io.github.concordattx.internal.wire.Terms;
import java.lang.System.Logger.Level;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.function.Consumer;
import java.util.stream.Collectors;

/** A branch in PostgreSQL. It collects the library's statements, so that they share one round trip. */
final class Postgres extends Dialect {
    private static final String SUSPEND_SETTINGS = "SELECT concordat.suspend_settings()";
    private static final String RESTORE_SETTINGS = "SELECT concordat.restore_settings()";
    private static final String END_SHARED_READS = "CALL concordat.end_shared_reads()";
    private static final String RELEASE = "RELEASE SAVEPOINT ";
    /** The SQLSTATE with which begin_branch asks for remember_settings. */
    private static final String LISTS_SETTINGS = "YC006";

    private static final String NO_SUCH_SAVEPOINT = "3B001";
    /** The refusals of begin_branch, and the loss of the session, which ends the branch whichever statement it hits. */
    private static final List<String> ERRORS_OF_BEGIN = List.of("YC001", "YC002", "08003", "08006", "57P");

    private static final int BEGIN_PARAMETERS = 6;

    private record Begin(Isolation isolation, boolean independent) {}

    /** Sends the statements that begin a branch. */
    private interface BeginTrip<T> {
        T send(List<String> statements, Begin begin) throws SQLException;
    }

    private final List<String> pending = new ArrayList<>();

    /** The begin that waits for the first round trip, or null. */
    private Begin dueBegin;
    /** The begin is known to have succeeded. */
    private boolean begun;
    /** The error of a statement that has carried the begin, while it is unknown which of the two has failed; or else null. */
    private SQLException carrierError;

    /** The branch may be prepared, and its validation has not succeeded. */
    private boolean awaitsValidation;

    private boolean changedRows;
    /**
     * The database lists settings to compare, or a statement has named one to restore. Any other branch calls no routine
     * for settings but keep_settings.
     */
    private boolean tracksSettings;
    /** The statement that ends the settings of a local transaction that has committed, or null if none is due. */
    private String dueRestore;
    /** The text of a statement could take an advisory lock. Otherwise the routines do not look for one. */
    private boolean mayLock;
    /** The text of a statement has taken or released a session lock. */
    private boolean usedSessionLocks;
    /** The last result of the routine keep_locks. */
    private String keptLocks = "";
    /** A statement may have taken or released a session lock since then. */
    private boolean locksChanged;
    /** The locks that a borrowed connection had before the branch, or null until they are known. */
    private String exemptLocks;

    Postgres(Connection connection, Pool pool, RunState state) {
        super(Product.POSTGRES, connection, pool, state);
    }

    @Override
    void begin(Isolation isolation, boolean independent) throws SQLException {
        connection.setAutoCommit(false);
        dueBegin = new Begin(isolation, independent);
        exemptLocks = borrowed ? null : "";
    }

    @Override
    boolean needsPrepare(boolean watched) throws SQLException {
        restoreIfDue(); // The branch must be prepared with the role of the connection.

        Connection physical = connection.unwrap(Connection.class);
        Receipt last = pool.lastReceipts.get(physical);
        if (last != null && (changedRows || state.terms.serializable())) {
            receipt = last.derive(state);
            return true;
        }

        String text = forgettingReceiptsOnError(() ->
                query("SELECT concordat.name_branch(" + isPreparedEvenIfOnlyRead(watched) + ", " + mayLock + ")"));
        if (text != null) {
            setReceipt(text);
            pool.lastReceipts.put(physical, receipt);
        }
        return text != null;
    }

    @Override
    void prepare(long watchedUntil) throws SQLException {
        String mark = "CALL concordat.mark_branch('" + receipt + "', " + watchedUntil + ")";
        String prepare = "PREPARE TRANSACTION '" + receipt.branch() + "'";
        if (state.terms.serializable()) {
            long wait = Math.min(state.terms.lockTimeout(), state.timeLeft());
            String validate = "CALL concordat.validate_branch('" + receipt.branch() + "', " + wait + ")";
            awaitsValidation = true;
            end(mark, prepare, "BEGIN ISOLATION LEVEL SERIALIZABLE READ WRITE", validate, "ROLLBACK");
            awaitsValidation = false;
        } else {
            end(mark, prepare);
        }
        restoreSession();
    }

    @Override
    void commitOnePhase() throws SQLException {
        end("CALL concordat.allow_one_phase_commit()", "COMMIT");
    }

    /** This commits, because a ROLLBACK would undo the application's reset of a tenant's schema. */
    @Override
    void endRead() throws SQLException {
        end("CALL concordat.end_read_only_branch()", "COMMIT");
        restoreSession();
    }

    /** Sends the statements that end the transaction and keep its work. */
    private void end(String... statements) throws SQLException {
        if (usedSessionLocks) { // even if none is kept yet, because the last statement may have taken one
            pending.add("CALL concordat.transfer_locks('" + keptLocks + "', '" + exemptLocks + "')");
        }
        pending.addAll(List.of(statements));
        forgettingReceiptsOnError(this::flush);
    }

    /** After an error, the pool's receipts may all be outdated, and a retry may get another connection. */
    private <T> T forgettingReceiptsOnError(Work<T, SQLException> step) throws SQLException {
        try {
            return step.call();
        } catch (SQLException e) {
            pool.lastReceipts.clear();
            throw e;
        }
    }

    @Override
    void restoreSession() throws SQLException {
        connection.setAutoCommit(true);
    }

    @Override
    void rollback() throws SQLException {
        if (!begun || !usedSessionLocks) { // A lock may be older than the branch, as from a connect hook.
            run("ROLLBACK");
        } else {
            // The branch's locks must not stay in the pool. A pooler may give another round trip to another session.
            String unlock = exemptLocks.isEmpty()
                    ? "SELECT pg_catalog.pg_advisory_unlock_all()"
                    : "CALL concordat.release_locks('" + exemptLocks + "')";
            run(connection, "ROLLBACK", unlock);
        }
        restoreSession();

        if (awaitsValidation) {
            rollBackUnvalidated();
        }
    }

    /**
     * A branch whose validation has failed is prepared, and other serializable ones wait for it. Its receipt was never
     * sent, so it cannot commit, and the library need not leave its rollback to the agent.
     */
    private void rollBackUnvalidated() {
        try {
            settle(false);
        } catch (SQLException e) {
            Log.LOG.log(Level.DEBUG, "the prepare itself has failed, or the agent has been faster", e);
        }
    }

    @Override
    boolean isRefusalOfStandby(SQLException error) {
        return !begun && "0A000".equals(error.getSQLState());
    }

    @Override
    void settle(boolean commit) throws SQLException {
        run((commit ? "COMMIT" : "ROLLBACK") + " PREPARED '" + receipt.branch() + "'");
    }

    @Override
    List<String> protectedReads(Isolation level) throws SQLException {
        return ResponseHeader.parseParticipants(
                run("SELECT concordat.protected_reads(" + IsolationLevels.literal(level) + ")")
                        .get(0));
    }

    @Override
    String participant() {
        String known = super.participant();
        if (!known.isEmpty()) {
            return known;
        }

        try {
            if (pool.onlyParticipant == null) {
                pool.onlyParticipant =
                        run("SELECT concordat.participant_name()").get(0);
            }
        } catch (SQLException e) {
            Log.LOG.log(Level.DEBUG, "the report of this failure will name no participant", e);
        }
        return Objects.requireNonNullElse(pool.onlyParticipant, "");
    }

    @Override
    public void endCall() {
        if (!tracksSettings) {
            return;
        }

        if (RESTORE_SETTINGS.equals(dueRestore)) {
            dueRestore = null; // end_call includes it.
        }
        restoreIfDue();
        pending.add("CALL concordat.end_call()"); // It goes with the next call's savepoint, or with the prepare.
    }

    @Override
    String outcomeQuery(long watchedUntil) {
        return "SELECT concordat.branch_outcome('" + receipt.branch() + "', " + watchedUntil + ")";
    }

    @Override
    public void beforeStatement(SqlText text, boolean mayCarryBegin) throws SQLException {
        // A change for the session is undone only if another call follows.
        if (!text.localSettings().isEmpty()
                || (state.isHeldCall() && !text.sessionSettings().isEmpty())) {
            tracksSettings = true;
            pending.add("CALL concordat.save_settings('" + join(text.localSettings()) + "', '"
                    + join(text.sessionSettings()) + "')");
        }
        keepLocks(text); // If this has to ask the database, the begin goes with the question.

        boolean provenBeginIsDue = dueBegin != null && pool.provenLevels.contains(dueBegin.isolation);
        if (!mayCarryBegin || !provenBeginIsDue || text.changesSettings()) {
            flush();
        }
    }

    @Override
    <T> T execute(BeginCarrier<T> carrier, Consumer<Statement> running) throws SQLException {
        if (dueBegin == null) {
            return carrier.call();
        }

        try {
            return sendBegin(takePending(), (statements, begin) -> {
                // A space after the last semicolon would shift the position in the statement's errors.
                String prefix = String.join("; ", statements) + ";";
                PreparedStatement combined = carrier.combiner().prepareAfter(prefix, BEGIN_PARAMETERS);
                bindBegin(combined, begin);
                running.accept(combined);
                combined.execute();

                for (int i = 0; i < statements.size(); i++) {
                    combined.getMoreResults();
                }
                return carrier.result().call();
            });
        } catch (SQLException e) {
            carrierError = e;
            throw e;
        }
    }

    @Override
    boolean isErrorOfBegin(SQLException error) {
        return error.equals(carrierError)
                && ERRORS_OF_BEGIN.stream().anyMatch(String.valueOf(error.getSQLState())::startsWith);
    }

    /** Even a branch that tracks no settings needs this, because mark_branch compares role and search_path. */
    @Override
    public void keepSettings(SqlText text) {
        if (!text.sessionSettings().isEmpty()) {
            pending.add("CALL concordat.keep_settings('" + join(text.sessionSettings()) + "')");
        }
    }

    /** Asks the database before and after each statement that takes or releases a session lock. */
    private void keepLocks(SqlText text) throws SQLException {
        boolean changes = text.changesAdvisoryLocks();

        // Reading pg_locks is slow, so this waits for the first lock, which pg_locks could not tell from an older one.
        if (exemptLocks == null && (changes || text.has(SqlText.Form.TRANSACTION_LOCK))) {
            exemptLocks = query("SELECT concordat.exempt_locks()");
        }

        usedSessionLocks |= changes;
        mayLock |= changes || text.has(SqlText.Trait.WRITE);

        if (changes || locksChanged) {
            keptLocks = query("SELECT concordat.keep_locks('" + keptLocks + "', '" + exemptLocks + "')");
        }
        locksChanged = changes;
    }

    private static String join(Set<String> settings) {
        return settings.stream().filter(name -> !name.equals(SqlText.UNKNOWN)).collect(Collectors.joining(" "));
    }

    @Override
    void afterSuccess(SqlText text) {
        changedRows |= text.has(SqlText.Form.ROW_CHANGE);
    }

    @Override
    public boolean hasWritten() throws SQLException {
        return changedRows || query("SELECT pg_catalog.pg_current_xact_id_if_assigned()") != null;
    }

    @Override
    public void setSavepoint(String name) {
        restoreIfDue(); // This precedes the savepoint, whose rollback would bring the settings back.
        pending.add("SAVEPOINT " + name);
    }

    @Override
    public void releaseSavepoint(String name) {
        pending.add(RELEASE + name);
    }

    @Override
    public boolean canCancelRelease(String name) {
        return pending.equals(List.of(RELEASE + name));
    }

    @Override
    public void cancelRelease() {
        pending.clear();
        dueRestore = null;
    }

    @Override
    public boolean hasEverWritten() throws SQLException {
        return run("SELECT concordat.savepoint_has_written(0)::pg_catalog.text").contains("true");
    }

    @Override
    public boolean hasSubtransactions() {
        return true;
    }

    @Override
    public void rollbackTo(String name) throws SQLException {
        String rollback = "ROLLBACK TO SAVEPOINT " + name;
        if (carrierError != null && pending.isEmpty()) {
            rollBackCarrier(rollback);
        } else {
            pending.add(rollback);
            flush();
        }
    }

    /** The savepoint was sent between the begin and the statement, so it exists only if the begin has succeeded. */
    private void rollBackCarrier(String rollback) throws SQLException {
        try {
            run(rollback);
        } catch (SQLException e) {
            pool.provenLevels.clear();
            throw NO_SUCH_SAVEPOINT.equals(e.getSQLState()) ? carrierError : e;
        }
        carrierError = null;
        begun = true;
    }

    @Override
    public Work<Boolean, SQLException> watchWrites() {
        int depth = callDepth + 1;
        return () -> query("SELECT concordat.savepoint_has_written(" + depth + ")::pg_catalog.text")
                .equals("true");
    }

    @Override
    public boolean forbidWrites() {
        pending.add("SET LOCAL transaction_read_only = on");
        return true;
    }

    @Override
    public void applyReadOnlyDefault() {
        pending.add("SELECT pg_catalog.set_config('transaction_read_only', 'on', true)"
                + " WHERE pg_catalog.current_setting('default_transaction_read_only')::pg_catalog.bool");
    }

    @Override
    public void endLocalSettings() {
        if (tracksSettings) {
            dueRestore = RESTORE_SETTINGS;
        }
    }

    @Override
    public void endSharedReads() {
        if (tracksSettings) {
            dueRestore = END_SHARED_READS;
        }
    }

    @Override
    public Runnable suspendLocalSettings() throws SQLException {
        String state = tracksSettings ? query(SUSPEND_SETTINGS) : "";
        return state.isEmpty() ? () -> {} : () -> pending.add("CALL concordat.resume_settings('" + state + "')");
    }

    @Override
    public void hideLocalSettings() {
        if (tracksSettings) {
            pending.add(SUSPEND_SETTINGS);
        }
    }

    @Override
    public String setting(String name) throws SQLException {
        return name.equals(SqlText.UNKNOWN)
                ? null
                : query("SELECT coalesce(pg_catalog.current_setting('" + name + "', true), '')");
    }

    private void restoreIfDue() {
        if (dueRestore != null) {
            pending.add(dueRestore);
            dueRestore = null;
        }
    }

    /** Sends the pending statements and a query for one value. */
    private String query(String sql) throws SQLException {
        pending.add(sql);
        List<String> cells = flush();
        return cells.get(cells.size() - 1);
    }

    private List<String> takePending() {
        List<String> statements = List.copyOf(pending);
        pending.clear();
        return statements;
    }

    private List<String> flush() throws SQLException {
        List<String> statements = takePending();
        if (dueBegin != null) {
            return sendBegin(statements, this::runBegin);
        }
        if (!begun) { // The next statement could run outside a branch.
            throw new SQLException(
                    "the first statement has failed in the driver, so the branch may not have begun", carrierError);
        }
        return statements.isEmpty() ? List.of() : run(connection, statements.toArray(String[]::new));
    }

    /** Sends the begin that is due, and further statements in the same round trip. */
    private <T> T sendBegin(List<String> then, BeginTrip<T> trip) throws SQLException {
        Begin begin = dueBegin;
        dueBegin = null;
        boolean remembersSettings = pool.listsSettings;
        tracksSettings |= remembersSettings;

        List<String> statements = new ArrayList<>();
        if (begin.isolation != Isolation.DEFAULT) {
            statements.add("SET TRANSACTION ISOLATION LEVEL " + IsolationLevels.sql(begin.isolation));
        }
        if (remembersSettings) {
            statements.add("CALL concordat.remember_settings()");
        }
        statements.add("CALL concordat.begin_branch(?, ?, ?, ?, ?, " + SCHEMA_VERSION + ", ?)");
        statements.addAll(then);

        try {
            T result = trip.send(statements, begin);
            begun = true;
            pool.provenLevels.add(begin.isolation);
            return result;
        } catch (SQLException e) {
            if (remembersSettings || !asksForSettings(e)) {
                throw e;
            }
        }

        // No statement of the application has run yet, so it need not see this error.
        pool.listsSettings = true;
        run("ROLLBACK"); // Druid would ignore Connection.rollback, because it has seen no statement.
        dueBegin = begin;
        return sendBegin(then, trip);
    }

    /** A function of the application could raise the same SQLSTATE, and must not run twice. */
    private static boolean asksForSettings(SQLException error) {
        return LISTS_SETTINGS.equals(error.getSQLState()) && error.getMessage().contains("settings to compare");
    }

    /**
     * With parameters, most branches send the same text, so the driver can keep it prepared, and PostgreSQL need not
     * parse it again. The driver's own settings decide that, as for the application's statements, so a pooler works.
     */
    private List<String> runBegin(List<String> statements, Begin begin) throws SQLException {
        String text = String.join("; ", statements);
        try (PreparedStatement statement = connection.unwrap(Connection.class).prepareStatement(text)) {
            bindBegin(statement, begin);
            return cells(statement, statement.execute(), statements.size());
        }
    }

    private void bindBegin(PreparedStatement statement, Begin begin) throws SQLException {
        statement.setString(1, state.terms.name());
        statement.setInt(2, Math.toIntExact(state.timeLeft()));
        statement.setInt(3, (int) Math.min(state.terms.lockTimeout(), Terms.MAX_TIMEOUT));
        statement.setBoolean(4, begin.independent);
        statement.setString(5, pool.participant);
        statement.setLong(6, lockKey(state.terms.name()));
    }

    /** Computes what the routine lock_key would, to save the database that work. */
    private static long lockKey(String run) {
        try {
            byte[] hash = MessageDigest.getInstance("SHA-256").digest(run.getBytes(StandardCharsets.UTF_8));
            return ByteBuffer.wrap(hash).getLong();
        } catch (NoSuchAlgorithmException e) {
            throw new IllegalStateException("the JVM cannot compute SHA-256", e);
        }
    }
}
