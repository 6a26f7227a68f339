package io.github.concordattx.internal.localtx;

import io.github.concordattx.Work;
import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.branch.Dialect;
import io.github.concordattx.internal.branch.SqlText;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.util.ArrayList;
import java.util.EnumSet;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;

/**
 * Emulates one local transaction, or one auto-commit statement, with savepoints in a branch. A rollback returns to the
 * transaction's savepoint, while a commit leaves the work in the branch until the global commit.
 *
 * <p>Several local transactions may be open on the branch's one connection, but only the <em>current</em> one has
 * savepoints in the database. The others are <em>suspended</em>, and recreate their savepoints when they resume. {@link
 * Overlap} decides which transaction is current.
 *
 * <p>For example, suppose that a request runs transactions A and B on two JDBC connections. A reads, and then B updates
 * a row. If A kept its savepoint, A's rollback would undo B's update. A has nothing to undo yet, so it is suspended
 * before B's update runs. Once B has written, B needs its savepoint and cannot be suspended. If A then reads again, its
 * query runs <em>beside</em> B: B stays current, and the query gets a temporary savepoint.
 */
final class SavepointTransaction {
    public enum Kind {
        /** A single statement in auto-commit mode. */
        STATEMENT,
        /** Started by turning auto-commit off. An ORM may be holding unflushed changes for it. */
        EXPLICIT,
        /** Started automatically, because auto-commit was already off. */
        IMPLICIT
    }

    /** A savepoint set by the application. The last two components count the statements that survive a rollback to it. */
    public record Mark(int id, String name, RollbackScope scope, int earlierWrites, Committed.Counts earlierCounts)
            implements Savepoint {
        @Override
        public int getSavepointId() {
            return id;
        }

        @Override
        public String getSavepointName() {
            return name;
        }
    }

    final Kind kind;
    /** Reports a rollback to the request, because service calls and registered callbacks are not undone by SQL. */
    final RollbackScope scope;
    /** The application's open savepoints, oldest first. */
    final List<Mark> marks = new ArrayList<>();
    /** The names that the application passed to setSavepoint. The database sees generated names instead. */
    private final Map<Mark, String> givenNames = new HashMap<>();

    /** How the transaction has reached rows; see {@link Snapshot}. */
    final Set<SqlText.Access> accesses = EnumSet.noneOf(SqlText.Access.class);

    /** The thread that executed the latest statement, or null before the first statement. */
    Thread thread;

    boolean readOnly;
    /** Whether a statement has had an access; see {@link Restart}. */
    boolean hasAccess;
    /** Whether a statement has returned a result on which a later write may depend. */
    boolean hasRead;
    /** Whether another transaction has committed a write since this transaction read data. */
    boolean stale;
    /**
     * Whether one of this transaction's reads failed while another transaction was current. On a separate PostgreSQL
     * connection, the error would have aborted this transaction, so it must not commit a write.
     */
    boolean failedBeside;
    /** Whether another transaction may have read this transaction's uncommitted writes. */
    boolean wasReadBeside;

    /**
     * Whether a statement changed a setting that the library cannot restore, because the SQL computes the setting's
     * name or scope at run time.
     */
    boolean hasUnknownSetting;
    /** The number of successful statements that may have changed rows and have not been rolled back. */
    int keptWrites;
    /** What a commit would keep. */
    Committed.Counts counts = Committed.Counts.NONE;

    private final LocalBranch local;
    /** The enclosing branch. The library runs its queries through {@code branch.own}, which fails the run on error. */
    private final Branch branch;

    private final SharedReads sharedReads;
    /** The name of the savepoint that marks the start of this transaction, while it is current. */
    private String start;
    /** The text of this auto-commit read if it may share a savepoint, and otherwise null; see {@link SharedReads}. */
    private String plainRead;
    /** Whether this read reuses an earlier read's savepoint. */
    private boolean sharesSavepoint;

    /**
     * Whether the transaction is assumed to have written. This is set when a statement looks like a write, when a
     * statement fails (it may have taken locks), or when {@code writeProbe} detects a write.
     */
    private boolean written;
    /** Whether a query may have taken locks, as SELECT FOR UPDATE does. */
    private boolean hasLockingRead;
    /** Whether a statement may have modified rows, as opposed to only locking them. */
    private boolean changedRows;
    /** Whether a statement changed a session setting that a rollback would have to revert. */
    private boolean changedSession;
    /**
     * Whether the application set a savepoint and then ran SET LOCAL. If so, the transaction cannot be suspended,
     * because {@link #resume} would replay the two in the wrong order: first the setting, and then the savepoint. A
     * rollback to that savepoint would no longer undo the SET LOCAL.
     */
    private boolean changedSettingsAfterMark;
    /** Whether a statement failed in PostgreSQL, which then rejects further statements until a rollback. */
    private boolean mayBeAborted;
    /** Whether the database itself rejects writes in this transaction. */
    private boolean writesAreForbidden;
    /**
     * Asks the database whether this transaction has written. This detects writes that the SQL text does not reveal,
     * such as those made by a function. Null if the answer will not be needed.
     */
    private Work<Boolean, SQLException> writeProbe;

    /** Reapplies the SET LOCAL values that were in effect when the transaction was suspended. */
    private Runnable suspendedSettings = () -> {};

    SavepointTransaction(LocalBranch local, SharedReads sharedReads, Kind kind) {
        this.local = local;
        branch = local.branch;
        this.sharedReads = sharedReads;
        this.kind = kind;
        scope = local.beginScope();
    }

    /**
     * Returns whether to set a savepoint. An auto-commit statement needs one only in PostgreSQL, where an error aborts
     * the whole transaction.
     */
    private boolean needsSavepoint() {
        return kind != Kind.STATEMENT || branch.dialect().abortsAtFailure();
    }

    /**
     * Sets the transaction's savepoints, before its first statement or after a suspension.
     *
     * @param next the statement that is about to run
     * @param othersHaveRead whether another open transaction has read data, which a write could make stale
     */
    void resume(SqlText next, boolean othersHaveRead) throws SQLException {
        Dialect dialect = branch.dialect();

        // The application may have made the session read-only by default. The database applies that default to new
        // transactions but not to savepoints, so it must be applied here.
        boolean followsDefault = !readOnly && dialect.readOnlyMayDiffer();
        if (followsDefault && !hasRead) {
            readOnly = dialect.isReadOnlyByDefault();
        }

        // Setting up the write probe can cost a query, so avoid it where possible. The first matching rule applies:
        // - A read-only transaction always gets a probe, to detect violations.
        // - If the SQL text already shows a write, no probe is needed.
        // - An auto-commit statement gets a probe only if another open transaction has read data.
        // - Any other transaction gets a probe.
        boolean mayNeedProbe = kind != Kind.STATEMENT || othersHaveRead;
        writeProbe =
                readOnly || (mayNeedProbe && !next.has(SqlText.Trait.WRITE)) ? dialect.watchWrites(readOnly) : null;

        // An auto-commit query without side effects can reuse the previous query's savepoint, which saves a round trip.
        plainRead = kind == Kind.STATEMENT && next.isPlainRead() ? next.sql() : null;
        String shared = sharedReads.take(plainRead != null);
        if (shared != null) {
            start = shared;
            sharesSavepoint = true;
            return;
        }

        dialect.runEarlierTriggers(next);
        start = dialect.nextTransactionSavepoint();
        if (needsSavepoint()) {
            dialect.setSavepoint(start);
        }
        writesAreForbidden = readOnly && dialect.forbidWrites();
        if (followsDefault) {
            dialect.applyReadOnlyDefault();
        }
        resumeSettings();
        for (Mark mark : marks) {
            dialect.setSavepoint(mark.name);
        }
    }

    /** Releases the savepoints so that another transaction can run. This is safe only if there is nothing to undo. */
    void suspend() throws SQLException {
        suspendSettings();
        branch.dialect().releaseSavepoint(start);
    }

    /** Reverts this transaction's SET LOCAL values, so that they do not affect another transaction. */
    void suspendSettings() throws SQLException {
        if (kind == Kind.STATEMENT) {
            // An auto-commit statement never resumes, so there is no need to fetch its values. Just have the database
            // revert any settings that the statement changed.
            branch.dialect().hideLocalSettings();
        } else {
            suspendedSettings = branch.dialect().suspendLocalSettings();
        }
    }

    void resumeSettings() {
        suspendedSettings.run();
    }

    /**
     * Returns whether the statement can run while another transaction has uncommitted writes. The statement then runs
     * in a temporary savepoint that is rolled back immediately. It must therefore have no lasting effect, except for a
     * SET LOCAL that the library can reapply.
     */
    boolean canRunBeside(SqlText text) {
        boolean canKeepSettings = text.localSettings().isEmpty()
                || (marks.isEmpty() && !text.localSettings().contains(SqlText.UNKNOWN));
        return canKeepSettings
                && !text.has(SqlText.Trait.WRITE)
                && !text.has(SqlText.Trait.SESSION)
                && text.savepoints().isEmpty();
    }

    /** Returns whether the transaction needs its savepoint for a rollback, and therefore cannot be suspended. */
    boolean hasSomethingToUndo() {
        return changedSession || changedSettingsAfterMark || hasWritten();
    }

    /** Returns whether the transaction has written. Call this only while the transaction is current. */
    boolean hasWritten() {
        written = written || (writeProbe != null && branch.own(writeProbe));
        return written;
    }

    /**
     * Returns whether the transaction wrote despite being read-only. This check is needed because MariaDB and MySQL
     * cannot make part of a transaction read-only.
     */
    boolean violatesReadOnly() {
        return readOnly && !writesAreForbidden && branch.own(writeProbe);
    }

    void beforeStatement(SqlText text) {
        hasLockingRead |= text.has(SqlText.Form.QUERY) && text.has(SqlText.Trait.WRITE);
        written |= text.has(SqlText.Trait.WRITE);
        changedRows |= text.mayChangeRows();
        changedSession |= text.has(SqlText.Trait.SESSION) && branch.dialect().rollsBackSettings();
        changedSettingsAfterMark |= !text.localSettings().isEmpty() && !marks.isEmpty();
        hasUnknownSetting |= text.localSettings().contains(SqlText.UNKNOWN);
    }

    void statementSucceeded(SqlText text) {
        if (text.mayChangeRows()) {
            keptWrites++;
        }
    }

    void statementFailed() {
        written = true; // The statement may have taken locks, and PostgreSQL rejects the probe after an error.
        mayBeAborted = branch.dialect().abortsAtFailure();
    }

    /** Asks the database whether the transaction is aborted. An error raised by the driver alone does not abort it. */
    boolean isAborted() {
        try {
            if (mayBeAborted) {
                branch.dialect().run("SELECT 1");
                mayBeAborted = false;
            }
            return false;
        } catch (SQLException e) {
            return true;
        }
    }

    /** Records an application savepoint without sending any SQL. A null name is replaced by a generated one. */
    Mark addMark(String name) {
        int id = local.nextSavepoint();
        Mark mark = new Mark(id, name != null ? name : "concordat_" + id, local.beginScope(), keptWrites, counts);
        marks.add(mark);
        return mark;
    }

    /** Records the name of a new savepoint. In MariaDB and MySQL, it replaces an older savepoint with that name. */
    void nameMark(Mark mark, String name) {
        if (branch.dialect().replacesSavepoints()) {
            marks.removeIf(older -> name.equals(givenNames.get(older)));
        }
        givenNames.put(mark, name);
    }

    /**
     * Returns the open savepoint that the driver would use for {@code mark}, or null. Drivers send only the name, which
     * refers to the latest savepoint that has it.
     */
    Mark resolve(Mark mark) {
        String name = givenNames.get(mark);
        return marks.stream()
                .filter(open -> name == null ? open.equals(mark) : name.equals(givenNames.get(open)))
                .reduce((earlier, later) -> later)
                .orElse(null);
    }

    /** Returns the latest open savepoint that has the name in {@code command}, or null. */
    Mark resolve(SqlText.SavepointCommand command) {
        String quoted = command.name();
        String bare = quoted.substring(1, quoted.length() - 1); // A generated name has no quotes.
        return marks.stream()
                .filter(open -> open.name.equals(quoted) || open.name.equals(bare))
                .reduce((earlier, later) -> later)
                .orElse(null);
    }

    /** Discards the savepoints set after {@code mark}. A release discards the mark too, while a rollback keeps it. */
    void endMark(Mark mark, boolean rolledBack) {
        marks.subList(marks.lastIndexOf(mark) + (rolledBack ? 1 : 0), marks.size())
                .clear();
        if (rolledBack) {
            keptWrites = mark.earlierWrites;
            counts = mark.earlierCounts;
            reportRollback(mark);
        }
    }

    /** Tells the request that the application has rolled back to {@code mark}. */
    void reportRollback(Mark mark) {
        if (!readOnly) {
            mark.scope.rolledBack();
        }
    }

    void commit() throws SQLException {
        if (needsSavepoint()) {
            branch.dialect().releaseSavepoint(start);
        }

        // A real commit reverts SET LOCAL values, but releasing a savepoint does not.
        if (sharesSavepoint) {
            branch.dialect().endSharedReads();
        } else {
            branch.dialect().endLocalSettings();
        }
        if (plainRead != null) {
            sharedReads.offer(start, plainRead);
        }
    }

    void rollback() throws SQLException {
        if (needsSavepoint()) {
            branch.dialect().rollbackTo(start);
            branch.dialect().releaseSavepoint(start);
        }

        // If earlier reads shared this savepoint, the rollback has undone them too. Fail the run if one of them wrote
        // as a side effect, for example through a view, because that write is now lost.
        if (sharesSavepoint) {
            sharedReads.checkRollback();
        }

        // The rollback may have released row locks. In a hold, the caller may be counting on them for its next call.
        boolean onlyLocked = hasLockingRead && !changedRows && !mayBeAborted;
        if (onlyLocked) {
            local.calls.lockingReadRolledBack(branch);
        }
    }
}
