package io.github.concordattx.internal.request;

import io.github.concordattx.Isolation;
import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.branch.OnePhase;
import io.github.concordattx.internal.branch.Pool;
import io.github.concordattx.internal.branch.Scope;
import io.github.concordattx.internal.localtx.CallBoundary;
import io.github.concordattx.internal.localtx.LocalBranch;
import io.github.concordattx.internal.support.Parallel;
import io.github.concordattx.internal.support.Timers;
import io.github.concordattx.internal.wire.Receipt;
import io.github.concordattx.internal.wire.RunState;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.function.Function;
import javax.sql.DataSource;

/**
 * A request's database transactions, one branch per connection pool, and the operations that end them together.
 *
 * <p>For example, a caller updates an orders database and a stock database. Its first connection from each pool adds a
 * branch here. When its function returns, {@link #prepare} prepares both branches, and once the cluster has decided,
 * {@link #settle} commits both. Rows stay locked until then, so both methods work on the branches in parallel.
 *
 * <p>Each entry is a {@link LocalBranch}, which manages the application's local transactions on top of the actual
 * database transaction, a {@link Branch}. Each branch has its own state. In the example, a branch is
 * NOT_BEGUN when it is added, BEGUN after its first statement, and then PREPARED. If the caller had only read the stock
 * database, that branch would have nothing to commit, and would become COMPLETED instead.
 *
 * <p>This class is thread-safe. Its monitor guards only the map, and is never held during database access.
 */
public final class Branches {
    /** The options shared by all branches, including branches that are added later. */
    public final Scope scope;

    /** The state of the run, in which branches record their failures. */
    private final RunState run;
    /** The request's calls, payloads and callbacks. Branches notify this object when a local transaction rolls back. */
    private final Effects effects;
    /**
     * The branches in order of first use. The key is the underlying data source, so two wrappers of one pool share a
     * branch. Entries are never removed, even after their branch has ended.
     */
    private final Map<DataSource, LocalBranch> byPool = new LinkedHashMap<>();

    Branches(RunState run, Isolation isolation, Effects effects) {
        this.run = run;
        this.effects = effects;
        scope = new Scope(isolation);
    }

    /** Returns the request's branch for a pool, or null if the request has not used that pool. */
    synchronized LocalBranch find(Pool pool) {
        return byPool.get(pool.dataSource);
    }

    /**
     * Adds a branch for a pool that does not have one yet. This does not acquire a connection.
     *
     * @param calls separates each call's work from that of earlier calls, if the branch is in a hold
     */
    synchronized LocalBranch add(Pool pool, CallBoundary calls) {
        LocalBranch added = new LocalBranch(run, scope, pool, calls, effects::beginScope);
        byPool.put(pool.dataSource, added);
        return added;
    }

    /** Returns a copy of the entries, which can be used without holding the monitor. */
    private synchronized List<LocalBranch> localBranches() {
        return List.copyOf(byPool.values());
    }

    /** Returns every branch, whatever its state. */
    List<Branch> all() {
        return localBranches().stream().map(local -> local.branch).toList();
    }

    /** Returns the branches that have begun a database transaction. Merely acquiring a connection does not count. */
    List<LocalBranch> begun() {
        return localBranches().stream().filter(local -> local.branch.hasBegun()).toList();
    }

    /** Returns whether any branch may have written, even in a hold's earlier call. This may query the databases. */
    public boolean haveWritten() {
        return localBranches().stream().anyMatch(LocalBranch::hasWritten);
    }

    /** Returns whether a local transaction of this request has written and committed. This may query the databases. */
    boolean haveCommittedWrite() {
        return localBranches().stream().anyMatch(LocalBranch::hasCommittedWrite);
    }

    /** In a survey, returns the application's lines whose writes a local transaction has committed. */
    List<String> committedWriteSites() {
        return localBranches().stream()
                .flatMap(local -> local.committedWriteSites().stream())
                .toList();
    }

    /** Returns whether any prepare was attempted. Even a failed attempt may have left a prepared branch behind. */
    public boolean haveTriedToPrepare() {
        return all().stream().anyMatch(Branch::hasTriedToPrepare);
    }

    /** Returns whether a caller commits or rolls back this prepared branch itself, instead of its agent. */
    public boolean maySettle(Receipt own) {
        return all().stream().anyMatch(branch -> branch.maySettle(own));
    }

    /**
     * Prepares the branches in parallel. Database errors are recorded as failures of the run instead of being thrown.
     *
     * @param watched the branch that the service will poll for the outcome, or null. The service needs the outcome to
     *     run its commit or rollback callbacks, so this branch is prepared even if it is read-only
     * @param handlerIsRunning whether the handler is still running, as when it flushes its response before returning
     * @return the receipts of the prepared branches. The list may be incomplete if the run has failed
     */
    List<Receipt> prepare(Branch watched, boolean handlerIsRunning) {
        List<Receipt> receipts = mapInParallel(local -> prepareOne(local, watched, handlerIsRunning));
        return receipts.stream().filter(Objects::nonNull).toList();
    }

    /** Returns the branch's receipt, or null if the branch was not prepared. */
    private Receipt prepareOne(LocalBranch local, Branch watched, boolean handlerIsRunning) {
        if (run.failure() != null) {
            return null; // The run will roll back, perhaps because another branch has just failed to prepare.
        }
        boolean isWatched = local.branch.equals(watched);
        return local.endWorkAndPrepare(isWatched, handlerIsRunning);
    }

    /** Commits without a prepare. Exactly one branch must have {@link #begun}. */
    OnePhase.Outcome commitOnePhase() {
        LocalBranch toCommit = begun().get(0);

        // The other branches have nothing to prepare, so endWorkAndPrepare only ends them. End them before the commit,
        // because ending a branch can fail the run, and a commit cannot be undone.
        for (LocalBranch local : localBranches()) {
            if (!local.equals(toCommit)) {
                local.endWorkAndPrepare(/* watched= */ false, /* early= */ false);
            }
        }
        return toCommit.endWorkAndCommit();
    }

    /**
     * Commits or rolls back the branches in parallel, even if this thread has been interrupted.
     *
     * @return false if any prepared branch could not be settled. The database's agent settles such a branch later
     */
    public boolean settle(boolean commit) {
        List<Boolean> settled = mapInParallel(local -> Timers.uninterrupted(() -> local.branch.settle(commit)));
        return !settled.contains(false);
    }

    /** Applies an operation to every branch, waits for all of them, and returns the results in order. */
    private <R> List<R> mapInParallel(Function<LocalBranch, R> operation) {
        List<LocalBranch> branches = localBranches();
        List<LocalBranch> offloaded = selectForHelperThreads(branches);
        return Parallel.map(branches, offloaded::contains, operation);
    }

    /**
     * Selects the branches to process on helper threads. Only open branches benefit, because the others need no
     * round trip. The calling thread keeps the first open branch, so a request with one database needs no helper.
     */
    private List<LocalBranch> selectForHelperThreads(List<LocalBranch> branches) {
        return branches.stream()
                .filter(local -> local.branch.isOpen())
                .skip(1)
                .filter(local -> !mustStayOnThread(local.branch))
                .toList();
    }

    private boolean mustStayOnThread(Branch branch) {
        if (run.role == RunState.Role.TEST) {
            return true; // The branch may be inside a transaction that the test framework has bound to this thread.
        }
        if (branch.isLockedByThisThread()) {
            return true; // A helper would wait for the lock while this thread waits for the helper.
        }
        return branch.pool.mayDependOnThread();
    }
}
