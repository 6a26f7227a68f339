package io.github.concordattx.internal.localtx;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.Isolation;
import io.github.concordattx.Work;
import io.github.concordattx.internal.branch.AwaitedRead;
import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.branch.Dialect;
import io.github.concordattx.internal.branch.ReadWait;
import io.github.concordattx.internal.branch.SqlError;
import io.github.concordattx.internal.branch.SqlText;
import io.github.concordattx.internal.support.ErrorNames;
import io.github.concordattx.internal.wire.Failure;
import java.lang.System.Logger.Level;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * Decides which local transaction may use a branch. A request's local transactions run as savepoints on the branch's
 * single connection. They cannot block each other with locks, and rolling back one would also undo any later work of
 * the others. For this reason, only one of them has savepoints at any time. It is called the <em>current</em>
 * transaction.
 *
 * <p>For example, a request has two connections, with the open transactions A and B:
 *
 * <ol>
 *   <li>A reads, and becomes current.
 *   <li>B updates a row. A has nothing to undo, so its savepoints are released, and B becomes current.
 *   <li>A reads again. B must keep its savepoint in case it rolls back, so A normally waits for B to end.
 *   <li>If the wait times out, or if A cannot wait because B is on the same thread, A's query runs inside B's
 *       savepoint. This is called reading <em>beside</em> B. The query sees B's uncommitted update. A write by A would
 *       fail at this point.
 *   <li>B commits, and A can become current again. If B rolls back instead, any read beside it was a dirty read, and
 *       the run cannot commit.
 * </ol>
 *
 * <p>The result must be the same as if the transactions had run one after another. Otherwise, the run fails. All
 * methods require the branch's lock.
 */
final class Overlap {
    private static final String ERROR_NAME = "transactions-overlap";
    /** The name of the temporary savepoint around a read that runs beside a writer. */
    private static final String BESIDE = "concordat_read";

    private static final System.Logger WARNINGS = System.getLogger("io.github.concordattx.Transaction");
    private static final AtomicBoolean HAS_WARNED_OF_BUFFERING = new AtomicBoolean();

    /** Detects interference through state that all local transactions share, such as the snapshot and session locks. */
    final SharedState sharedState;

    final Committed commits;

    private final LocalBranch local;
    /**
     * The underlying branch. Its {@code own} and {@code ownRun} methods execute the library's own SQL, and mark the run
     * as failed if that SQL fails.
     */
    private final Branch branch;

    private final Waiters waiters;
    private final LastValues lastValues;
    private final Restart restart;
    private final Set<SavepointTransaction> open = new HashSet<>();
    /** Saves round trips by letting consecutive auto-commit queries use one savepoint. */
    private final SharedReads sharedReads;

    /** The transaction that has savepoints on the connection, or null. */
    private SavepointTransaction current;
    /**
     * A writer that has already kept another transaction waiting for the full timeout, or null. Later reads do not wait
     * for this writer again, and run beside it immediately.
     */
    private SavepointTransaction overdueWriter;
    /** The local transaction that a test already had open when the run began, or null. Used only in test mode. */
    private SavepointTransaction testTransaction;

    Overlap(LocalBranch local) {
        this.local = local;
        branch = local.branch;
        waiters = new Waiters(branch);
        sharedReads = new SharedReads(branch);
        sharedState = new SharedState(branch);
        commits = new Committed(branch);
        lastValues = new LastValues(branch);
        restart = new Restart(branch);
    }

    /** Inherits the state of the previous call in the same hold. */
    void continueAfter(Overlap earlierCall) {
        sharedState.continueAfter(earlierCall.sharedState);
    }

    /**
     * Called before a JDBC setter, which may execute a SET inside the last query's savepoint. Later queries must not
     * reuse that savepoint (see {@link SharedReads}), because rolling back a failed query would undo the SET.
     */
    void beforeSetter() {
        sharedReads.withdraw();
    }

    /** Forgets the open transactions of a call that is rolled back as a whole. */
    void abandon() {
        open.clear();
        current = null;
        waiters.writerEnded();
    }

    SavepointTransaction begin(SavepointTransaction.Kind kind) {
        SavepointTransaction transaction = new SavepointTransaction(local, sharedReads, kind);
        open.add(transaction);
        return transaction;
    }

    /**
     * Registers the transaction that a test opened before the run. The test never commits that transaction, so the
     * library commits it into the branch when the transaction function returns.
     */
    void setTestTransaction(SavepointTransaction transaction) {
        testTransaction = transaction;
    }

    boolean isCurrent(SavepointTransaction transaction) {
        return current != null && current.equals(transaction) && branch.isUsable();
    }

    /** Returns whether PostgreSQL will reject every statement until the current transaction rolls back. */
    boolean isAborted() {
        return current != null && current.isAborted();
    }

    /**
     * Starts the branch again if a statement needs that, and if nothing is lost by it.
     *
     * @param transaction the statement's local transaction, or null in auto-commit mode
     * @param wait the statement's wait, or null
     */
    void restartIfNeeded(SavepointTransaction transaction, Isolation level, SqlText next, ReadWait wait) {
        if (!branch.mayEverStartAgain()
                || open.stream().anyMatch(other -> other.thread != null && !other.equals(transaction))) {
            return;
        }

        switch (restart.before(transaction, level, next, wait != null)) {
            case NONE -> {
                return;
            }
            case WAIT -> branch.startAfter(wait);
            case SNAPSHOT -> {
                branch.startAfresh(level, transaction == null, next, wait);
                sharedState.forgetSnapshot();
            }
        }
        current = null; // so that the transaction sets its savepoints again
    }

    /** Executes an application statement. {@code statement} is null for driver methods that do not use one. */
    <T> T execute(
            Session session,
            SavepointTransaction transaction,
            SqlText text,
            Statement statement,
            Work<T, SQLException> method)
            throws SQLException {
        transaction.thread = Thread.currentThread();
        boolean becameCurrent;
        try {
            becameCurrent = makeCurrent(transaction, text);
        } finally {
            waiters.leave();
        }

        // Fail the run if the statement would inherit another transaction's setting or stale snapshot.
        sharedState.checkSettings(transaction);
        sharedState.checkSnapshot(session, transaction, text);
        restart.record(transaction, text);
        transaction.hasRead |= !text.onlyChangesSettings() && text.savepoints().isEmpty();

        // Fetch all rows at once in two cases. First, a read beside a writer is rolled back immediately, which would
        // close its cursor. Second, PostgreSQL's driver ignores the fetch size in auto-commit mode, so emulated
        // auto-commit must do the same.
        boolean ignoresFetchSize = transaction.kind == SavepointTransaction.Kind.STATEMENT
                && branch.dialect().streamsOnlyInTransactions();
        boolean fetchesAll = statement != null && (!becameCurrent || ignoresFetchSize);
        int suspendedFetchSize = fetchesAll ? statement.getFetchSize() : 0;
        if (suspendedFetchSize != 0) {
            statement.setFetchSize(0);
            if (!ignoresFetchSize && !HAS_WARNED_OF_BUFFERING.getAndSet(true)) {
                WARNINGS.log(
                        Level.WARNING,
                        "a query with a fetch size reads all of its rows into memory, because another local transaction"
                                + " of the request has uncommitted writes. Run the query in that transaction, or after"
                                + " it. This is logged once [buffered-result]");
            }
        }

        try {
            return becameCurrent
                    ? executeAsCurrent(session, transaction, text, statement, method)
                    : readBeside(session, transaction, text, statement, method);
        } finally {
            if (suspendedFetchSize != 0 && !statement.isClosed()) {
                statement.setFetchSize(suspendedFetchSize);
            }
        }
    }

    /** Executes a statement inside its own transaction's savepoint, and records what it changed. */
    private <T> T executeAsCurrent(
            Session session,
            SavepointTransaction transaction,
            SqlText text,
            Statement statement,
            Work<T, SQLException> method)
            throws SQLException {
        boolean isAborted = transaction.isAborted();
        if (!isAborted) { // An aborted transaction accepts only ROLLBACK TO.
            beforeStatement(session, text, method);
            if (text.has(SqlText.Trait.WRITE)) {
                countSubtransactions(transaction, text);
            }
            transaction.beforeStatement(text);
            sharedState.recordSettings(transaction);
            dropStaleSavepoints(transaction, text);
        }

        try {
            if (statement != null) {
                branch.dialect().beforeExecution(statement);
            }
            T result = watch(
                    text, statement, isAborted && method instanceof AwaitedRead<T> awaited ? awaited.read() : method);
            transaction.statementSucceeded(text);
            commits.count(transaction, text, statement, result);
            branch.dialect().keepSettings(text);
            text.savepoints().forEach(command -> trackSavepoint(transaction, command));
            return result;
        } catch (SQLException e) {
            transaction.statementFailed();
            if (text.has(SqlText.Form.NOT_FIRST)) {
                text.savepoints().forEach(command -> trackUncertainSavepoint(transaction, command));
            }
            throw e;
        }
    }

    /**
     * Executes a statement that has passed all checks, or fetches its rows. A statement that fails is recorded as a
     * possible write, because it may already have taken locks.
     */
    <T> T watch(SqlText text, Statement statement, Work<T, SQLException> method) throws SQLException {
        try {
            return branch.watch(text, statement, method);
        } catch (SQLException e) {
            commits.statementFailed();
            local.calls.statementFailed();
            throw e;
        }
    }

    /** Records a write, which is assumed to follow the savepoints that its own text sets. */
    private void countSubtransactions(SavepointTransaction transaction, SqlText text) {
        int nested = transaction.marks.size();
        for (SqlText.SavepointCommand command : text.savepoints()) {
            nested += command.verb().equals("savepoint") ? 1 : 0;
        }

        Dialect dialect = branch.dialect();
        dialect.subtransactions.write(depthOf(nested));
        if (dialect.hasSubtransactions() && dialect.subtransactions.fillCache()) {
            branch.run.warnOnce(
                    "many-subtransactions",
                    "wrote data in 64 local transactions, savepoints, single statements or calls, which are"
                            + " subtransactions in PostgreSQL. Exceeding that number slows down snapshots in other sessions,"
                            + " especially on standbys. Put one local transaction around the loop, with no savepoints in it,"
                            + " or use a batch");
        }
    }

    /** Returns the depth of the current transaction's nth savepoint, or of its start if n is 0. */
    private int depthOf(int n) {
        return branch.dialect().callDepth() + 1 + n;
    }

    /** Records the end of a transaction's nth savepoint, or of the transaction if n is 0. */
    private void endSubtransaction(SavepointTransaction transaction, int n, boolean rolledBack) {
        if (!isCurrent(transaction)) {
            return;
        }
        if (rolledBack) {
            branch.dialect().subtransactions.rollBack(depthOf(n));
        } else {
            branch.dialect().subtransactions.release(depthOf(n));
        }
    }

    /** Checks the session's settings, and sends any library SQL that must precede the statement. */
    private void beforeStatement(Session session, SqlText text, Work<?, SQLException> method) {
        local.settings.beforeStatement(session, text);

        branch.ownRun(() -> branch.dialect().beforeStatement(text, method));
        branch.dialect().watchReadOnlyDefault(text);
        lastValues.check(session, text);
    }

    /** Makes a transaction the current one. Returns false if its statement must run beside a writer instead. */
    private boolean makeCurrent(SavepointTransaction transaction, SqlText next) throws SQLException {
        while (current != null && !current.equals(transaction)) {
            if (!current.hasSomethingToUndo()) {
                branch.ownRun(current::suspend);
                current = null;
            } else if (current.thread.equals(Thread.currentThread())) {
                return false; // Waiting would deadlock, because the writer runs on this thread.
            } else if (current.equals(overdueWriter) && transaction.canRunBeside(next)) {
                return false;
            } else {
                awaitWriter(transaction.canRunBeside(next));
            }
        }

        if (current == null) {
            branch.ownRun(
                    () -> transaction.resume(next, !otherReaders(transaction).isEmpty()));
            current = transaction;
        }
        return true;
    }

    /** Waits up to the lock timeout for the current transaction to end. After a timeout, only a read may proceed. */
    private void awaitWriter(boolean canRunBeside) throws SQLException {
        SavepointTransaction writer = current;
        long timeout = branch.run.connectionTimeout();
        try {
            waiters.await(() -> !writer.equals(current), timeout);
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            throw new SQLException(
                    ErrorNames.message(
                            "cancelled", "interrupted while waiting for another local transaction in this request"),
                    e);
        }
        if (!writer.equals(current)) {
            return;
        }

        overdueWriter = writer;
        if (!canRunBeside) {
            String how = "one had uncommitted writes and did not end within " + timeout
                    + " ms, while another waited to write";
            throw branch.run.fail(Failure.namedConflict(ERROR_NAME, Failure.Kind.LOCK_TIMEOUT, describe(how), null));
        }
    }

    /**
     * Runs a read inside a writer's savepoint. Even a SELECT can write, for example through a stored function. Such a
     * write would be lost, because the read is rolled back as soon as it finishes. The database must therefore confirm
     * that nothing was written.
     */
    private <T> T readBeside(
            Session session,
            SavepointTransaction reader,
            SqlText text,
            Statement statement,
            Work<T, SQLException> method)
            throws SQLException {
        String twoWriters =
                "one is still open with uncommitted writes, and another would write, lock or change a setting";
        if (!reader.canRunBeside(text)) {
            throw forbid(twoWriters);
        }
        if (current.isAborted()) {
            throw forbid("one is still open after an error, and another sent a statement");
        }
        current.wasReadBeside = true;

        // PostgreSQL can make the savepoint read-only. In other databases, check for writes afterwards.
        Dialect dialect = branch.dialect();
        branch.ownRun(() -> dialect.setSavepoint(BESIDE));
        boolean isForbidden = reader.readOnly ? dialect.forbidWrites() : dialect.forbidHiddenWrites();
        Work<Boolean, SQLException> wrote = isForbidden ? () -> false : branch.own(() -> dialect.watchWrites(false));

        // Replace the writer's SET LOCAL values with the reader's.
        dialect.hideLocalSettings(); // The rollback below restores the writer's values.
        reader.resumeSettings();
        beforeStatement(session, text, method);

        T result;
        try {
            result = watch(text, statement, method);
        } catch (SQLException | RuntimeException e) {

            if (e instanceof SQLException error && SqlError.isWriteInReadOnly(error)) {
                throw forbid(twoWriters);
            }
            // On a separate connection, this error would have aborted the reader's transaction.
            reader.failedBeside |= dialect.abortsAtFailure();
            branch.rollbackAfter(e, this::endReadBeside);
            throw e;
        }
        if (branch.own(wrote)) {
            throw forbid(twoWriters);
        }
        dialect.checkNoWrites();
        branch.ownRun(reader::suspendSettings);
        endReadBeside();
        return result;
    }

    private void endReadBeside() {
        branch.ownRun(() -> {
            branch.dialect().rollbackTo(BESIDE);
            branch.dialect().releaseSavepoint(BESIDE);
        });
    }

    /**
     * Tracks the savepoints that the application sets in SQL. A transaction loses its savepoints when another
     * transaction becomes current. The library uses this record to recreate them when the first transaction resumes.
     */
    private void trackSavepoint(SavepointTransaction transaction, SqlText.SavepointCommand command) {
        if (command.verb().equals("savepoint")) {
            transaction.addMark(command.name());
            return;
        }

        SavepointTransaction.Mark mark = transaction.resolve(command);
        if (mark != null) {
            endMark(transaction, mark, command.verb().equals("rollback"));
        }
    }

    /**
     * Tracks a command of a batch that failed, which may or may not have run. The library assumes that a new savepoint
     * was set, and that a rollback took place. It forgets no savepoint, so that it notices any later rollback. If the
     * name was already in use, a rollback may return to the older savepoint, so the new one gets its position.
     */
    private void trackUncertainSavepoint(SavepointTransaction transaction, SqlText.SavepointCommand command) {
        SavepointTransaction.Mark mark = transaction.resolve(command);
        if (mark == null && command.verb().equals("savepoint")) {
            transaction.addMark(command.name());
        } else if (command.verb().equals("savepoint")) {
            transaction.marks.add(mark);
        } else if (mark != null && command.verb().equals("rollback")) {
            transaction.reportRollback(mark);
            checkDirtyRead(transaction);
        }
    }

    /**
     * Removes any savepoint of an earlier local transaction whose name a batch reuses. In MariaDB and MySQL, it would
     * be mistaken for the new savepoint if the batch failed before setting that.
     */
    private void dropStaleSavepoints(SavepointTransaction transaction, SqlText text) {
        if (!text.has(SqlText.Form.NOT_FIRST) || !branch.dialect().replacesSavepoints()) {
            return;
        }

        for (SqlText.SavepointCommand command : text.savepoints()) {
            if (command.verb().equals("savepoint") && transaction.resolve(command) == null) {
                branch.ownRun(() -> {
                    branch.dialect().run("SAVEPOINT " + command.name());
                    branch.dialect().run("RELEASE SAVEPOINT " + command.name());
                });
            }
        }
    }

    /** Records that the application released or rolled back to one of its own savepoints. */
    void endMark(SavepointTransaction transaction, SavepointTransaction.Mark mark, boolean rolledBack) {
        endSubtransaction(transaction, transaction.marks.lastIndexOf(mark) + 1, rolledBack);
        transaction.endMark(mark, rolledBack);
        if (rolledBack) {
            checkDirtyRead(transaction);
        }
    }

    /**
     * Commits a local transaction into the branch, or fails the run if the database would have rejected the commit on a
     * separate connection. A transaction that is not current has written nothing, so it simply ends.
     */
    void commit(SavepointTransaction transaction) {
        if (isCurrent(transaction)) {
            if (transaction.violatesReadOnly()) {
                throw branch.run.refuse(
                        "read-with-side-effects",
                        "a read-only local transaction wrote data; make it and its session read-write");
            }
            if (transaction.failedBeside && transaction.hasWritten()) {
                throw forbid("one tried to commit a write despite a statement that failed while another had uncommitted"
                        + " writes");
            }
            if (transaction.stale && transaction.hasWritten() && branch.preventsLostUpdates()) {
                throw forbid("one wrote between another's read and commit, risking a lost update that the isolation"
                        + " level should prevent");
            }
            markReadersStale(transaction);
            branch.ownRun(transaction::commit);
        }
        commits.commit(transaction);
        end(transaction, false);
    }

    /**
     * Records that a committing writer may have changed what the other open transactions read. If one of them later
     * commits a write, it could overwrite that change.
     */
    private void markReadersStale(SavepointTransaction writer) {
        List<SavepointTransaction> readers = otherReaders(writer);
        if (!readers.isEmpty() && writer.hasWritten()) {
            readers.forEach(reader -> reader.stale = true);
        }
    }

    private List<SavepointTransaction> otherReaders(SavepointTransaction transaction) {
        return open.stream()
                .filter(other -> other.hasRead && !other.equals(transaction))
                .toList();
    }

    /** Rolls back a transaction. If the branch has already failed, no SQL is sent, to avoid masking the first error. */
    void rollback(SavepointTransaction transaction) {
        try {
            if (isCurrent(transaction)) {
                checkDirtyRead(transaction);
                branch.ownRun(transaction::rollback);
                sharedState.rolledBack(transaction);
            }
        } finally {
            end(transaction, true);
        }
    }

    /**
     * Called when a writer rolls back. Any read that ran beside it may have seen the writes that are now undone, so the
     * request must not succeed.
     */
    private void checkDirtyRead(SavepointTransaction writer) {
        if (writer.wasReadBeside) {
            branch.run.forbidSuccess(
                    ERROR_NAME, describe("one was rolled back after another may have read its writes"));
        }
    }

    private void end(SavepointTransaction transaction, boolean rolledBack) {
        endSubtransaction(transaction, 0, rolledBack);
        open.remove(transaction);
        if (transaction.equals(current)) {
            current = null;
            waiters.writerEnded();
        }
    }

    /**
     * Ends the transactions that are still open when the branch is about to be prepared, and fails the run if that
     * would lose work.
     *
     * @param early whether the handler is still running, and so might yet write or commit
     */
    void endOpenTransactions(boolean early) {
        if (isCurrent(testTransaction) && !testTransaction.isAborted()) {
            commit(testTransaction);
        }

        boolean mayStillWrite =
                early && open.stream().anyMatch(transaction -> transaction.kind == SavepointTransaction.Kind.EXPLICIT);
        if (mayStillWrite || (current != null && current.hasWritten())) {
            throw branch.run.refuse(
                    "transaction-left-open",
                    "a local transaction was still open when the request ended, so its work would"
                            + " be lost; commit it or roll it back before the handler or the transaction function returns,"
                            + " and before you flush or redirect");
        }
        if (current != null) {
            rollback(current);
        }
    }

    /** Fails the run because of an overlap that cannot be emulated, and returns the exception to throw. */
    ConcordatException forbid(String how) {
        return branch.run.fail(failure(how));
    }

    static Failure failure(String how) {
        return Failure.rollbackOnly(ERROR_NAME, describe(how), null);
    }

    private static String describe(String how) {
        return "local transactions in the same request overlap: " + how
                + ". A request's connections share one session per database, so run the transactions one after the"
                + " other, or use one transaction";
    }
}
