package io.github.concordattx.internal.localtx;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.Isolation;
import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.branch.OnePhase;
import io.github.concordattx.internal.branch.Pool;
import io.github.concordattx.internal.branch.Prepare;
import io.github.concordattx.internal.branch.Scope;
import io.github.concordattx.internal.branch.SqlText;
import io.github.concordattx.internal.support.Log;
import io.github.concordattx.internal.wire.Receipt;
import io.github.concordattx.internal.wire.RunState;
import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Supplier;

/**
 * Shares one {@link Branch} among all the connections that a request opens on a pool. Each of these JDBC connections is
 * represented by a {@link Handle}, and uses the branch through its own {@link Session}. {@link Overlap} schedules the
 * sessions' local transactions, and {@link Settings} keeps one session's settings from affecting another. All of this
 * shared state is guarded by the branch's lock.
 *
 * <p>The branch normally takes its physical connection from the pool. If the application already opened one before the
 * run, as with JPA's open-in-view pattern, the branch borrows that connection instead. The session that supplied it is
 * called the <em>lender</em>.
 */
public final class LocalBranch {
    /**
     * The database transaction. Its {@code own} and {@code ownRun} methods execute the library's own SQL, and fail the
     * run on error.
     */
    public final Branch branch;
    /** Isolates successive calls from each other when the branch is part of a hold. */
    final CallBoundary calls;

    final Overlap overlap;
    final Settings settings;
    /** Shared by all calls in a hold. */
    ReadWaits readWaits = new ReadWaits();
    /** The statements that the application has not closed. */
    final Set<Statement> statements = ConcurrentHashMap.newKeySet(0);

    private final RunState run;
    /** Tells the request that a local transaction or savepoint is beginning; see {@link #beginScope}. */
    private final Supplier<RollbackScope> scopes;
    /** The session whose connection the branch has borrowed, or null if it has taken one from the pool. */
    private Session lender;

    /** The counter from which the application's savepoints get their ids and names. */
    private int savepoints;

    /** Creates the underlying branch too. No connection is acquired until the first session opens. */
    public LocalBranch(RunState run, Scope scope, Pool pool, CallBoundary calls, Supplier<RollbackScope> scopes) {
        this.run = run;
        this.calls = calls;
        this.scopes = scopes;
        branch = new Branch(run, scope, pool, new ConnectionReuse());
        overlap = new Overlap(this);
        settings = new Settings(branch);
    }

    /**
     * Opens a session. If the branch is not connected yet, it borrows the handle's connection or acquires one from the
     * pool.
     *
     * @param poolWait how long to wait for a pooled connection, in milliseconds
     */
    public Session open(Handle handle, long poolWait) throws SQLException {
        return branch.use(() -> {
            calls.checkSession(branch, handle);

            // A branch has no dialect until it is connected. A held branch never borrows, because it outlives the
            // request and could not give the connection back.
            boolean needsConnection = branch.dialect() == null;
            Connection lent = needsConnection && !run.isHeldCall() ? handle.lend() : null;
            if (needsConnection) {
                connect(handle, lent, poolWait);
            }

            // Settings or a transaction on the handle's own connection cannot be moved to the branch's connection.
            if (lent == null && (handle.hasSettings || handle.inOwnTransaction)) {
                throw overlap.forbid(
                        "a connection has state from before this run, but the run already uses another connection");
            }

            Session session = new Session(this, handle);
            settings.open(session, handle.hasSettings);
            if (lent != null) {
                lender = session;
            }
            return session;
        });
    }

    private void connect(Handle handle, Connection lent, long poolWait) throws SQLException {
        try {
            if (lent == null) {
                branch.connect(poolWait, calls.places(branch));
            } else {
                branch.borrow(lent, handle.inOwnTransaction, handle.hasSettings || handle.mayHoldLocks);
            }
        } catch (SQLException e) {
            run.markUnavailable();
            throw e;
        } finally {
            // If borrowing failed, return the connection to the handle, or close it if the handle no longer wants it.
            if (lent != null && branch.dialect() == null && !handle.take(lent)) {
                lent.close();
            }
        }
    }

    int nextSavepoint() {
        return ++savepoints;
    }

    /**
     * Starts tracking the service calls, payloads and callbacks that the application adds during a local transaction or
     * savepoint. The database cannot undo them, so the request must be told of a rollback.
     */
    RollbackScope beginScope() {
        return scopes.get();
    }

    /** Returns whether the branch may have written. If the database cannot be queried, this assumes that it has. */
    public boolean hasWritten() {
        return branch.locked(() -> branch.hasBegun()
                && (!branch.isUsable() || overlap.isAborted() || branch.own(branch.dialect()::hasWritten)));
    }

    /** Returns whether a local transaction of this request has written and committed. This may query the database. */
    public boolean hasCommittedWrite() {
        return overlap.commits.hasWrite();
    }

    /** In a survey, returns the application's lines whose writes a local transaction has committed. */
    public List<String> committedWriteSites() {
        return overlap.commits.writeSites();
    }

    public boolean haveTouchedSettings() {
        return settings.wereTouched();
    }

    /** Forgets a call's open local transactions when the entire call is being rolled back. */
    public void abandonTransactions() {
        overlap.abandon();
    }

    /** Passes the branch to a hold's next call. */
    public void handOver(LocalBranch successor) {
        branch.handOver(successor.branch);
        successor.overlap.continueAfter(overlap);
        successor.readWaits = readWaits;
    }

    /**
     * Closes open statements, as a pool would when a connection is returned. A result that is still streaming would
     * block the next call.
     */
    public void closeStatements() {
        for (Statement statement : statements) {
            branch.ownRun(statement::close);
        }
        statements.clear();
    }

    /**
     * Ends the request's local transactions before the branch is prepared or held.
     *
     * @param watched whether the service will poll this branch for the outcome, in order to run callbacks. Only a
     *     prepared branch can be polled, so this method begins the branch if no statement has done so yet
     * @param early whether the handler is still running, for example because it flushed its response
     */
    public void endWork(boolean watched, boolean early) {
        branch.lockedRun(() -> {
            if (branch.isUsable()) {
                overlap.endOpenTransactions(early);
                settings.verify(lender); // The lender gets the connection back, and expects its own settings.
                if (watched && !branch.hasBegun()) {
                    branch.begin(Isolation.DEFAULT, true);
                    branch.start(true, SqlText.of(), null);
                }
            }
        });
    }

    /** Calls {@link #endWork} and {@link Prepare#prepare} under one lock, so no statement can run between them. */
    public Receipt endWorkAndPrepare(boolean watched, boolean early) {
        return branch.locked(() -> tryToEndWork(watched, early) ? Prepare.prepare(branch, watched) : null);
    }

    /** Like {@link #endWorkAndPrepare}, but commits in one phase. This must be the run's only branch. */
    public OnePhase.Outcome endWorkAndCommit() {
        return branch.locked(() -> tryToEndWork(false, false) ? OnePhase.commit(branch) : OnePhase.Outcome.NO_COMMIT);
    }

    /** Calls {@link #endWork}. If that fails the run, this rolls back the branch and returns false. */
    private boolean tryToEndWork(boolean watched, boolean early) {
        try {
            endWork(watched, early);
            return true;
        } catch (ConcordatException recorded) {
            Log.LOG.log(Level.DEBUG, "cannot end the local transactions", recorded);
            branch.rollback();
            return false;
        }
    }

    /**
     * Decides what happens to the physical connection when the branch has ended. The connection is either returned to
     * the pool, discarded, or given to a {@link Handle} that is still open. In all methods, {@code finished} is false
     * if the branch was rolled back.
     */
    private final class ConnectionReuse implements Branch.Users {
        /**
         * Returns the session that keeps the physical connection, or null. The lender always has priority.
         *
         * <p>If there is no lender and exactly one session changed settings, that session keeps the connection. For
         * example, a session selects a tenant and stays open after the run, as with open-in-view. It needs the same
         * physical connection, both to run further statements as that tenant and to reset the tenant afterwards. This
         * rule does not apply in a service, after the branch was rolled back, or if the session's handle still has a
         * connection of its own, and so cannot take another.
         */
        private Session nextOwner(boolean finished) {
            boolean mayOutliveRun = finished && run.role != RunState.Role.SERVICE;
            if (lender != null || !mayOutliveRun) {
                return lender;
            }
            Session owner = settings.soleOwner();
            return owner != null && owner.handle.ownIfAny() == null ? owner : null;
        }

        /**
         * Returns whether the connection can be reused without leaking a setting, such as a tenant, to its next user.
         */
        @Override
        public boolean leaveIntendedSettings(boolean finished) {
            // In a hold, any change to a setting makes the connection unsafe to reuse, for two reasons. First, the
            // library reverts the change between calls, but only temporarily: the changed value comes back once the
            // branch is prepared. Second, even if the application reset the setting itself, the call that did so may
            // have been rolled back.
            boolean changed = settings.wereTouched() || calls.hasChangedSession();
            if (finished) {
                return run.isHeldCall() ? !changed : settings.belongOnlyTo(nextOwner(true));
            }

            // The branch was rolled back. In PostgreSQL, this returns the settings to the values that they had when the
            // branch began. That is safe for a connection from the pool, but not for a borrowed one. For example,
            // suppose that the lender selected a tenant before the run, and cleared it during the run. The rollback
            // would bring that tenant back.
            boolean rolledBackToPoolState = branch.dialect().rollsBackSettings() && lender == null;
            return rolledBackToPoolState || !changed;
        }

        @Override
        public boolean take(Connection connection, boolean finished) {
            Session nextOwner = nextOwner(finished);
            return nextOwner != null && nextOwner.handle.take(connection);
        }
    }
}
