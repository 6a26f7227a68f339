package io.github.concordattx.internal.branch;

import io.github.concordattx.Isolation;
import io.github.concordattx.Work;
import io.github.concordattx.internal.branch.ErrorTable.Step;
import io.github.concordattx.internal.branch.TrackedSettings.SettingsList;
import io.github.concordattx.internal.support.ErrorNames;
import io.github.concordattx.internal.support.Log;
import io.github.concordattx.internal.wire.Receipt;
import io.github.concordattx.internal.wire.ResponseHeader;
import io.github.concordattx.internal.wire.Terms;
import io.github.concordattx.internal.wire.Waits;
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
import java.util.HexFormat;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.function.Consumer;
import java.util.regex.Pattern;
import java.util.stream.Collectors;
import java.util.stream.Stream;

/**
 * Implements a branch in PostgreSQL. To save round trips, the library's own statements are queued in {@code pending},
 * and sent as one batch when a result is needed or the application executes a statement. If they are only savepoints,
 * they can share that statement's round trip (see {@link Carrier}).
 *
 * <p>A branch is an ordinary transaction that ends with PREPARE TRANSACTION. Most of the logic lives in the routines
 * that Concordat installs in the database, such as begin_branch and keep_locks. The <em>opening statements</em>, BEGIN
 * and the call to begin_branch, are deferred too, and can share a round trip with the application's first statement.
 *
 * <p>Two kinds of session state need special care. The application's local transactions are savepoints, and a SET LOCAL
 * survives the release of a savepoint, so Concordat's routines save and restore such settings. Session-level advisory
 * locks must last until the global commit, so other routines transfer them to the prepared transaction.
 */
final class Postgres extends Dialect {
    /** The revision of the routines that this library needs. */
    private static final int REVISION = 9;

    private static final String SUSPEND_SETTINGS = "SELECT concordat.suspend_settings()";
    private static final String EXEMPT_LOCKS = "SELECT concordat.exempt_locks()";
    private static final String RESTORE_SETTINGS = "SELECT concordat.restore_settings()";
    private static final String END_SHARED_READS = "CALL concordat.end_shared_reads()";
    private static final String SAVEPOINT = "SAVEPOINT ";
    private static final String RELEASE = "RELEASE SAVEPOINT ";
    private static final List<String> STARTS =
            TRANSACTION_SAVEPOINTS.stream().map(SAVEPOINT::concat).toList();
    private static final List<String> ENDS =
            TRANSACTION_SAVEPOINTS.stream().map(RELEASE::concat).toList();
    private static final String FORBID_WRITES = "SET LOCAL transaction_read_only = on";
    /** The number of bind parameters in the call to begin_branch. */
    private static final int BEGIN_PARAMETERS = 8;

    private record Begin(Isolation isolation, boolean independent) {}

    /** Sends queued statements. {@code begin} is null unless the opening statements are among them. */
    private interface Trip<T> {
        T send(List<String> statements, Begin begin) throws SQLException;
    }

    private final List<String> pending = new ArrayList<>();

    /** The arguments for the opening statements, or null once those have been sent. */
    private Begin pendingBegin;

    private boolean independent;
    /** Whether the opening statements are known to have succeeded. */
    private boolean begun;
    /**
     * The error from a round trip that combined the opening statements with the application's first statement, or null.
     * It is kept until the library knows which of the two failed.
     */
    private SQLException carrierError;

    /** Whether the receipt was built from an earlier one, and so may be outdated. */
    private boolean hasDerivedReceipt;
    /** Whether a prepare has been attempted but the branch has not yet passed its serializability check. */
    private boolean awaitsValidation;

    /** The queued SQL that reverts a committed local transaction's settings, or null. */
    private String pendingRestore;

    Postgres(Connection connection, Pool pool, Call call, Effects effects) throws SQLException {
        super(Product.POSTGRES, connection, pool, call, effects);
    }

    @Override
    void begin(boolean independent) throws SQLException {
        connection.setAutoCommit(false);
        this.independent = independent;
        pool.writers = AwaitWriters.INSTANCE;
    }

    @Override
    void start(Isolation isolation) throws SQLException {
        pendingBegin = new Begin(isolation, independent);
        if (sessionLocks.isMarked) {
            sessionLocks.exempt = query(EXEMPT_LOCKS);
            if (sessionLocks.exempt.isEmpty()) {
                SessionLocks.unmark(connection);
            }
        }
    }

    /** Waiting cannot refresh a snapshot that exists already. */
    @Override
    boolean canWait(Isolation level, boolean independent) {
        return !IsolationLevels.isStricter(level, Isolation.READ_COMMITTED);
    }

    @Override
    boolean isBeginUnconfirmed() {
        return !begun;
    }

    @Override
    boolean needsPrepare(boolean watched) throws SQLException {
        return needsReceipt(watched, true);
    }

    @Override
    boolean needsOnePhaseCommit() throws SQLException {
        return needsReceipt(false, false);
    }

    private boolean needsReceipt(boolean watched, boolean checksNotifications) throws SQLException {
        queueRestore(); // Prepare under the connection's own role, not one left by SET LOCAL.

        // If the branch will certainly be prepared, save a round trip by deriving its receipt from the last one issued
        // on this connection. mark_branch later validates the derived receipt.
        Receipt last = pool.lastReceipts.get(connection.unwrap(Connection.class));
        if (last != null && (effects.changedRows || call.run.terms.serializable())) {
            receipt = last.derive(call.run);
            hasDerivedReceipt = true;
            return true;
        }
        pending.add(nameBranch(isPreparedEvenIfOnlyRead(watched)) + ", concordat.notifying_code()");
        List<String> cells = forgettingReceiptsOnError(this::flush);
        return keepReceipt(cells.get(cells.size() - 2))
                || (checksNotifications && mayHaveNotified(cells.getLast()) && askForReceipt());
    }

    /**
     * The commit of a branch that only read would deliver a notification that stored code has sent. A branch that may
     * have reached such code is therefore prepared, which PostgreSQL refuses if a notification is pending.
     */
    private boolean mayHaveNotified(String notifyingCode) {
        Pattern notifying = StoredCode.compile(notifyingCode, pool.notifyingCode);
        pool.notifyingCode = notifying;
        return notifying != null && effects.texts.mayMatch(notifying);
    }

    /** Asks for a receipt even if the branch has only read. */
    private boolean askForReceipt() throws SQLException {
        return keepReceipt(forgettingReceiptsOnError(() -> query(nameBranch(true))));
    }

    /** Returns the call of name_branch, which returns a receipt, or NULL if the branch needs no prepare. */
    private String nameBranch(boolean evenIfOnlyRead) {
        // Unless a statement could have taken an advisory lock, the routine skips the search for locks.
        boolean mayLock = sessionLocks.areUsed || effects.sentWrite;
        return "SELECT concordat.name_branch(" + evenIfOnlyRead + ", " + mayLock + ")";
    }

    private boolean keepReceipt(String text) throws SQLException {
        if (text != null) {
            setReceipt(text);
            pool.lastReceipts.put(connection.unwrap(Connection.class), receipt);
        }
        return text != null;
    }

    /** If mark_branch rejects a derived receipt, this returns to a savepoint and asks for a current one. */
    @Override
    void prepare(long watchedUntil) throws SQLException {
        queueTransferOfLocks();
        if (hasDerivedReceipt) {
            pending.add("SAVEPOINT concordat_mark");
        }
        try {
            markAndPrepare(watchedUntil);
        } catch (SQLException e) {
            if (!hasDerivedReceipt || kindOf(e, Step.PREPARE) != ErrorTable.Kind.OUTDATED_RECEIPT) {
                throw e;
            }
            run("ROLLBACK TO SAVEPOINT concordat_mark");
            askForReceipt();
            markAndPrepare(watchedUntil);
        }
        restoreSession();
    }

    /**
     * Writes the marker row that will prove a commit, and prepares the transaction. In a serializable run, a short
     * follow-up transaction then checks the prepared branch for conflicts with other serializable branches.
     */
    private void markAndPrepare(long watchedUntil) throws SQLException {
        String mark = "CALL concordat.mark_branch('" + receipt + "', " + watchedUntil + ")";
        String prepare = "PREPARE TRANSACTION '" + receipt.branch() + "'";
        if (call.run.terms.serializable()) {
            long wait = Math.min(call.run.terms.lockWait(), call.run.timeLeft());
            String validate = "CALL concordat.validate_branch('" + receipt.branch() + "', " + wait + ")";
            awaitsValidation = true;
            end(mark, prepare, "BEGIN ISOLATION LEVEL SERIALIZABLE READ WRITE", validate, "ROLLBACK");
            awaitsValidation = false;
        } else {
            end(mark, prepare);
        }
    }

    @Override
    void commitOnePhase() throws SQLException {
        queueTransferOfLocks();
        end("CALL concordat.allow_one_phase_commit()", "COMMIT");
    }

    /**
     * Ends a branch that wrote nothing. This uses COMMIT, because ROLLBACK would undo the application's changes to
     * session settings, such as resetting search_path before it closes the connection.
     */
    @Override
    void endRead() throws SQLException {
        queueTransferOfLocks();
        end("CALL concordat.end_read_only_branch()", "COMMIT");
        restoreSession();
    }

    /**
     * Converts the branch's session-level advisory locks to transaction-level locks. This is needed even if no lock is
     * being kept yet, because the last statement may have taken one.
     */
    private void queueTransferOfLocks() {
        if (sessionLocks.areUsed) {
            pending.add("CALL concordat.transfer_locks(" + lockArguments() + ")");
        }
    }

    private String lockArguments() {
        return "'" + sessionLocks.kept + (sessionLocks.exempt.isEmpty() ? "" : "', '" + sessionLocks.exempt) + "'";
    }

    /** Sends the given statements, which must end the transaction by preparing or committing it. */
    private void end(String... statements) throws SQLException {
        pending.addAll(List.of(statements));
        forgettingReceiptsOnError(this::flush);
    }

    /**
     * Runs a step, and clears the pool's entire receipt cache if the step fails. The failure may be due to a database
     * restart or failover, which makes every cached receipt stale.
     */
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
        if (!begun || !sessionLocks.areUsed) { // Keep any earlier locks, such as those taken by a connect hook.
            run("ROLLBACK");
        } else {
            // Release the branch's session locks before the connection returns to the pool. Send the unlock together
            // with the ROLLBACK, because a connection pooler could route a separate statement to a different session.
            String unlock = sessionLocks.exempt.isEmpty()
                    ? "SELECT pg_catalog.pg_advisory_unlock_all()"
                    : "CALL concordat.release_locks('" + sessionLocks.exempt + "')";
            run(connection, "ROLLBACK", unlock);
        }
        restoreSession();

        if (awaitsValidation) {
            rollBackUnvalidated();
        }
    }

    /**
     * Rolls back a branch that was prepared but failed its serializability check. This is not left to the agent,
     * because other serializable branches may be waiting for this one. It is safe because the receipt was never sent,
     * so the branch cannot commit.
     */
    private void rollBackUnvalidated() {
        try {
            settle(false);
        } catch (SQLException e) {
            Log.LOG.log(Level.DEBUG, "either the prepare failed, or the agent rolled back first", e);
        }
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
            Log.LOG.log(Level.DEBUG, "cannot identify the participant for this failure", e);
        }
        return Objects.requireNonNullElse(pool.onlyParticipant, "");
    }

    @Override
    public void endCall() {
        if (!settings.isTracking) {
            return;
        }

        if (RESTORE_SETTINGS.equals(pendingRestore)) {
            pendingRestore = null; // end_call restores the settings too.
        }
        queueRestore();
        pending.add("CALL concordat.end_call()"); // Sent with the next call's savepoint, or with the prepare.
    }

    @Override
    String outcomeQuery(long watchedUntil) {
        return "SELECT concordat.branch_outcome('" + receipt.branch() + "', " + watchedUntil + ")";
    }

    @Override
    public void runEarlierTriggers(SqlText next) {
        if (settings.hasCommit && namesSettings(next)) {
            queueRestore();
            pending.add("CALL concordat.end_earlier_transactions('" + changedSettings(next) + "')");
        }
    }

    private static String changedSettings(SqlText text) {
        return (String.join(" ", text.localSettings()) + " " + String.join(" ", text.sessionSettings())).strip();
    }

    private static boolean namesSettings(SqlText text) {
        return !text.localSettings().isEmpty() || !text.sessionSettings().isEmpty();
    }

    @Override
    public void beforeStatement(SqlText text, Work<?, SQLException> method) throws SQLException {
        if (effects.changedRows) {
            effects.texts.giveUp();
        } else {
            effects.texts.add(text.sql());
        }

        // Before the statement changes any settings, save their values so that they can be restored.
        if (namesSettings(text)) {
            settings.isTracking = true;
            if (settings.hasUntrackedCommit) {
                pending.add("CALL concordat.check_earlier_transactions('" + changedSettings(text) + "')");
            }
            pending.add("CALL concordat.save_settings('" + String.join(" ", text.localSettings()) + "', '"
                    + String.join(" ", text.sessionSettings()) + "')");
        }
        keepLocks(text); // If this queries the database, it also sends the opening statements.

        if (text.changesSettings() || !mayDefer(method)) {
            flush();
        }
    }

    /**
     * Returns whether {@link #execute} can send the queued SQL in one round trip with the statement or its wait. If that
     * fails, it is hard to tell which part caused the error. So the queue must have the begin at a level that has already
     * worked on this pool, or else nothing that can fail.
     */
    private boolean mayDefer(Work<?, SQLException> method) throws SQLException {
        boolean waits = method instanceof AwaitedRead && KnownPools.pipelinesStatements(connection);
        if (pendingBegin != null) {
            return (waits || method instanceof Carrier) && pool.provenLevels.contains(pendingBegin.isolation);
        }
        // A second transaction in the queue would reuse the name of a savepoint that the database still has.
        if (!begun || pending.stream().filter(STARTS::contains).count() > 1) {
            return false;
        }
        return waits
                ? pending.stream().allMatch(Postgres::isHarmless)
                : method instanceof Carrier && pending.stream().allMatch(Postgres::recurs);
    }

    private static boolean isHarmless(String sql) {
        return sql.startsWith(SAVEPOINT) || sql.startsWith(RELEASE) || sql.equals(FORBID_WRITES);
    }

    /** The names of other savepoints do not recur, so they would push statements out of the driver's cache. */
    private static boolean recurs(String sql) {
        return STARTS.contains(sql) || ENDS.contains(sql) || sql.equals(FORBID_WRITES);
    }

    @Override
    <T> T execute(Work<T, SQLException> method, Statement statement, Consumer<Statement> running) throws SQLException {
        if (!(method instanceof AwaitedRead<T>(ReadWait wait, Work<T, SQLException> read))) {
            boolean hasQueue = pendingBegin != null || !pending.isEmpty();
            return hasQueue && method instanceof Carrier<T> carrier ? carry(carrier, null, running) : method.call();
        }

        // In a timed branch, the library must know how long the read itself has taken.
        if (read instanceof Carrier<T> carrier && lockTimeout() == 0) {
            return carry(carrier, wait, running);
        }
        sendQueued((statements, begin) -> {
            String sql = String.join("; ", withWait(statements, wait));
            try (PreparedStatement own = connection.unwrap(Connection.class).prepareStatement(sql)) {
                running.accept(own);
                executeUpToWait(own, statements.size(), begin, wait);
                return null;
            }
        });
        running.accept(statement);
        return read.call();
    }

    /** Sends the queued SQL, the wait unless it is null, and the application's statement in one round trip. */
    private <T> T carry(Carrier<T> carrier, ReadWait wait, Consumer<Statement> running) throws SQLException {
        return sendQueued((statements, begin) -> {
            // A space after the last semicolon would shift the error positions that PostgreSQL reports.
            String prefix = String.join("; ", withWait(statements, wait)) + ";";
            int parameters =
                    (begin == null ? 0 : BEGIN_PARAMETERS) + (wait == null ? 0 : AwaitWriters.countParameters(wait));
            PreparedStatement combined = carrier.combiner().prepareAfter(prefix, parameters);
            running.accept(combined);

            executeUpToWait(combined, statements.size(), begin, wait);
            if (wait != null) {
                combined.getMoreResults();
            }
            return carrier.result().call();
        });
    }

    private static List<String> withWait(List<String> statements, ReadWait wait) {
        return wait == null
                ? statements
                : Stream.concat(statements.stream(), Stream.of(AwaitWriters.sql(wait)))
                        .toList();
    }

    /** Binds the library's parameters, executes, skips the results of the queued statements, and reads the wait's. */
    private void executeUpToWait(PreparedStatement trip, int queued, Begin begin, ReadWait wait) throws SQLException {
        if (begin != null) {
            bindBegin(trip, begin);
        }
        if (wait != null) {
            AwaitWriters.bind(trip, begin == null ? 0 : BEGIN_PARAMETERS, wait, connection);
        }

        trip.execute();
        for (int i = 0; i < queued; i++) {
            trip.getMoreResults();
        }
        if (wait != null) {
            AwaitWriters.collect(trip.getResultSet(), wait);
        }
    }

    /** Hands the queued SQL to a round trip whose error counts as that of the application's statement. */
    private <T> T sendQueued(Trip<T> trip) throws SQLException {
        if (pendingBegin == null) {
            return trip.send(takePending(), null);
        }
        try {
            return sendBegin(takePending(), trip);
        } catch (SQLException e) {
            carrierError = e;
            throw e;
        }
    }

    @Override
    boolean isErrorOfBegin(SQLException error) {
        return error.equals(carrierError) && SqlError.preventsBegin(error, this);
    }

    /**
     * Tells the database that the application deliberately changed the session settings named in the statement. The
     * routines would otherwise take the change for the side effect of a stored function.
     */
    @Override
    public void keepSettings(SqlText text) {
        if (!text.sessionSettings().isEmpty()) {
            pending.add("CALL concordat.keep_settings('" + join(text.sessionSettings()) + "')");
        }
    }

    /**
     * Makes session-level advisory locks last until the global commit. Suppose that a handler takes a lock, writes a
     * row, and releases the lock. The next session to get the lock would not see the write, which is not committed yet.
     * The keep_locks routine therefore acquires each lock a second time. Advisory locks stack, so the lock is still
     * held after the handler releases it. The routine runs before and after every statement that takes or releases such
     * a lock.
     */
    private void keepLocks(SqlText text) throws SQLException {
        boolean changes = text.changesAdvisoryLocks();

        // List the locks that the connection held before the branch began. Reading pg_locks is slow, so this is done at
        // the last possible moment: just before the branch takes an advisory lock of its own.
        if (sessionLocks.exempt == null && (changes || text.has(SqlText.Form.TRANSACTION_LOCK))) {
            sessionLocks.exempt = sessionLocks.mayPrecedeBranch ? query(EXEMPT_LOCKS) : "";
        }

        sessionLocks.areUsed |= changes;
        effects.sentWrite |= text.has(SqlText.Trait.WRITE);

        if (changes || sessionLocks.haveChanged) {
            sessionLocks.kept = query("SELECT concordat.keep_locks(" + lockArguments() + ")");
        }
        sessionLocks.haveChanged = changes;
    }

    private static String join(Set<String> names) {
        return names.stream().filter(name -> !name.equals(SqlText.UNKNOWN)).collect(Collectors.joining(" "));
    }

    @Override
    long lockTimeout() {
        Terms terms = call.run.terms;
        return sessionLocks.hasEarlierState || terms.waits() == Waits.SHORT ? terms.lockWait() : 0;
    }

    @Override
    void limitLockWaits() {
        if (lockTimeout() > 0) {
            pending.add("SELECT concordat.shorten_timeout('lock_timeout', " + lockTimeout() + ")");
        }
    }

    @Override
    public boolean forbidHiddenWrites() {
        pending.add("CALL concordat.forbid_writes()");
        return true;
    }

    @Override
    public void checkNoWrites() {
        pending.add("CALL concordat.check_no_writes()");
    }

    @Override
    public boolean hasWritten() throws SQLException {
        return effects.changedRows || savepointHasWritten(0);
    }

    /** Asks the database about the open savepoint at this nesting depth. Depth 0 is the whole branch. */
    private boolean savepointHasWritten(int depth) throws SQLException {
        return query("SELECT concordat.savepoint_has_written(" + depth + ")::pg_catalog.text")
                .equals("true");
    }

    @Override
    public void setSavepoint(String name) {
        queueRestore(); // Must come first, or a rollback to this savepoint would undo the restore.
        pending.add(SAVEPOINT + name);
    }

    @Override
    public void releaseSavepoint(String name) {
        pending.add(RELEASE + name);
    }

    @Override
    public boolean canCancelRelease(String name) {
        return settings.sharesReads() && pending.equals(List.of(RELEASE + name));
    }

    @Override
    public void cancelRelease() {
        pending.clear();
        pendingRestore = null;
    }

    @Override
    public void beginSharedReads() {
        queueRestore(); // Must come first, because it may write.
        pending.add("CALL concordat.begin_shared_reads(" + callDepth + ")");
    }

    @Override
    public boolean sharedReadsHaveWritten(String reads) throws SQLException {
        String hex = HexFormat.of().formatHex(reads.getBytes(StandardCharsets.UTF_8));
        return query("SELECT concordat.shared_reads_have_written(" + callDepth + ", '" + hex + "')::pg_catalog.text")
                .equals("true");
    }

    @Override
    public boolean verifyWrites(boolean assumed) throws SQLException {
        return savepointHasWritten(callDepth);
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

    /**
     * Rolls back after a failed round trip that combined the opening statements with an application statement. This
     * also reveals which part failed: the savepoint was sent between the two, so it exists only if the branch began
     * successfully.
     */
    private void rollBackCarrier(String rollback) throws SQLException {
        try {
            run(rollback);
        } catch (SQLException e) {
            pool.provenLevels.clear();
            throw SqlError.isUnknownSavepoint(e) ? carrierError : e;
        }
        carrierError = null;
        begun = true;
    }

    @Override
    public Work<Boolean, SQLException> watchWrites(boolean readOnly) {
        // In a hold, each call adds one savepoint level. The savepoint to watch will be one level deeper.
        int depth = callDepth + 1;
        return () -> savepointHasWritten(depth);
    }

    @Override
    public boolean forbidWrites() {
        pending.add(FORBID_WRITES);
        return true;
    }

    @Override
    public void applyReadOnlyDefault() {
        pending.add("SELECT pg_catalog.set_config('transaction_read_only', 'on', true)"
                + " WHERE pg_catalog.current_setting('default_transaction_read_only')::pg_catalog.bool");
    }

    @Override
    public void endLocalSettings() {
        settings.noteCommit();
        if (settings.isTracking) {
            pendingRestore = RESTORE_SETTINGS;
        }
    }

    @Override
    public void endSharedReads() {
        settings.noteCommit();
        if (settings.isTracking) {
            pendingRestore = END_SHARED_READS;
        }
    }

    @Override
    public Runnable suspendLocalSettings() throws SQLException {
        String saved = settings.isTracking ? query(SUSPEND_SETTINGS) : "";
        return saved.isEmpty() ? () -> {} : () -> pending.add("CALL concordat.resume_settings('" + saved + "')");
    }

    @Override
    public void hideLocalSettings() {
        if (settings.isTracking) {
            pending.add(SUSPEND_SETTINGS);
        }
    }

    @Override
    public String setting(String name) throws SQLException {
        return name.equals(SqlText.UNKNOWN)
                ? null
                : query("SELECT coalesce(pg_catalog.current_setting('" + name + "', true), '')");
    }

    private void queueRestore() {
        if (pendingRestore != null) {
            pending.add(pendingRestore);
            pendingRestore = null;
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

    /** Sends the queued statements, preceded by the opening statements if necessary, and returns all result cells. */
    private List<String> flush() throws SQLException {
        List<String> statements = takePending();
        if (pendingBegin != null) {
            return sendBegin(statements, this::runBegin);
        }
        if (!begun) { // Stop here, or the next statement could run outside a branch.
            throw new SQLException(
                    ErrorNames.message(
                            "ignored-error",
                            "the first statement failed in the driver, so the branch may not have begun"),
                    carrierError);
        }
        return statements.isEmpty() ? List.of() : run(connection, statements.toArray(String[]::new));
    }

    /** Sends the opening statements, followed by the given statements in the same round trip. */
    private <T> T sendBegin(List<String> then, Trip<T> trip) throws SQLException {
        Begin begin = pendingBegin;
        pendingBegin = null;
        settings.list = pool.settingsList;
        settings.isTracking |= settings.list != SettingsList.NONE;

        List<String> statements = new ArrayList<>();
        if (begin.isolation != Isolation.DEFAULT) {
            statements.add("SET TRANSACTION ISOLATION LEVEL " + IsolationLevels.sql(begin.isolation));
        }
        if (settings.list != SettingsList.NONE) {
            statements.add("CALL concordat.remember_settings(" + settings.sharesReads() + ")");
        }
        statements.add("CALL concordat.begin_branch(?, ?, ?, ?, ?, " + REVISION + ", ?, waits => ?, began => ?)");
        statements.addAll(then);

        boolean waits;
        try {
            T result = trip.send(statements, begin);
            begun = true;
            pool.provenLevels.add(begin.isolation);
            return result;
        } catch (SQLException e) {
            SettingsList reported = SettingsList.of(kindOf(e, Step.BEGIN));
            waits = call.maintenance.mayOutwait(e);
            if (reported.compareTo(settings.list) > 0) {
                pool.settingsList = reported;
            } else if (!waits) {
                throw e;
            }
        }

        // No application statement has run yet, so the retry is invisible.
        run("ROLLBACK"); // Druid would ignore Connection.rollback, because it has seen no statement.
        if (waits) {
            call.maintenance.pause();
            connection.setAutoCommit(false);
        }
        pendingBegin = begin;
        return sendBegin(then, trip);
    }

    /**
     * Sends the opening statements with bind parameters. Most branches then use identical SQL, so the driver can reuse
     * a prepared statement and avoid parsing it again. This remains compatible with connection poolers, because the
     * driver's own configuration still determines whether statements are prepared on the server.
     */
    private List<String> runBegin(List<String> statements, Begin begin) throws SQLException {
        String text = String.join("; ", statements);
        try (PreparedStatement statement = connection.unwrap(Connection.class).prepareStatement(text)) {
            bindBegin(statement, begin);
            return cells(statement, statement.execute(), statements.size());
        }
    }

    private void bindBegin(PreparedStatement statement, Begin begin) throws SQLException {
        statement.setString(1, call.run.terms.name());
        statement.setInt(2, Math.toIntExact(call.run.timeLeft()));
        statement.setInt(3, (int) Math.min(call.run.terms.lockWait(), Terms.MAX_TIMEOUT));
        statement.setBoolean(4, begin.independent);
        statement.setString(5, pool.participant);
        statement.setLong(6, lockKey(call.run.terms.name()));
        statement.setString(7, waitPolicy());
        statement.setLong(8, call.run.terms.began());
    }

    private ErrorTable.Kind kindOf(SQLException error, Step step) {
        return ErrorTable.classify(error, step, this).kind();
    }

    /** Computes the key of the advisory lock that identifies a run. It must match Concordat's lock_key routine. */
    private static long lockKey(String run) {
        try {
            byte[] hash = MessageDigest.getInstance("SHA-256").digest(run.getBytes(StandardCharsets.UTF_8));
            return ByteBuffer.wrap(hash).getLong();
        } catch (NoSuchAlgorithmException e) {
            throw new IllegalStateException(ErrorNames.message("internal-error", "the JVM cannot compute SHA-256"), e);
        }
    }
}
