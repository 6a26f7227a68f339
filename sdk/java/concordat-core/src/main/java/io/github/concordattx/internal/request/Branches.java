package io.github.concordattx.internal.request;

import io.github.concordattx.Isolation;
import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.branch.BranchOptions;
import io.github.concordattx.internal.branch.OnePhase;
import io.github.concordattx.internal.branch.Pool;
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

/** The branches of a request: one for each pool that it uses. It is safe for concurrent use. */
public final class Branches {
    public final BranchOptions options;

    private final RunState run;
    private final Effects effects;
    private final Map<DataSource, LocalBranch> byPool = new LinkedHashMap<>();

    Branches(RunState run, Isolation isolation, Effects effects) {
        this.run = run;
        this.effects = effects;
        options = new BranchOptions(isolation);
    }

    /** Returns null if the request has no branch in that pool. */
    synchronized LocalBranch find(Pool pool) {
        return byPool.get(pool.dataSource);
    }

    synchronized LocalBranch add(Pool pool, CallBoundary calls) {
        LocalBranch added = new LocalBranch(run, options, pool, calls, effects::beginScope);
        byPool.put(pool.dataSource, added);
        return added;
    }

    private synchronized List<LocalBranch> locals() {
        return List.copyOf(byPool.values());
    }

    List<Branch> all() {
        return locals().stream().map(local -> local.branch).toList();
    }

    /** Returns whether any may have written, also in an earlier call of a hold. This may send a query. */
    public boolean haveWritten() {
        return locals().stream().anyMatch(LocalBranch::hasWritten);
    }

    public boolean haveTriedToPrepare() {
        return all().stream().anyMatch(Branch::hasTriedToPrepare);
    }

    /** Prepares them, and returns their receipts. None starts once the run has a failure. See {@link Request#prepare}. */
    List<Receipt> prepare(Branch watched, boolean early) {
        List<Receipt> receipts = concurrently(
                local -> run.failure() == null ? local.endWorkAndPrepare(local.branch.equals(watched), early) : null);
        return receipts.stream().filter(Objects::nonNull).toList();
    }

    /** Returns those that have had a statement. The others have only taken a connection. */
    List<LocalBranch> begun() {
        return locals().stream().filter(local -> local.branch.hasBegun()).toList();
    }

    /** Commits the only branch that has begun. The others end first, because nothing may fail after the commit. */
    OnePhase.Outcome commitOnePhase() {
        LocalBranch only = begun().get(0);
        for (LocalBranch local : locals()) {
            if (!local.equals(only)) {
                local.endWorkAndPrepare(false, false);
            }
        }
        return only.endWorkAndCommit();
    }

    /** Commits or rolls back a caller's own branches, and returns whether all are settled. */
    public boolean settle(boolean commit) {
        List<Boolean> settled = concurrently(local -> Timers.uninterrupted(() -> local.branch.settle(commit)));
        return !settled.contains(false);
    }

    /** Applies a step to all. This thread takes the first open branch, so a request with one database needs no other. */
    private <R> List<R> concurrently(Function<LocalBranch, R> step) {
        List<LocalBranch> locals = locals();
        List<LocalBranch> offloaded = locals.stream()
                .filter(local -> local.branch.isOpen())
                .skip(1)
                .filter(local -> !mustStayOnThread(local.branch))
                .toList();
        return Parallel.map(locals, offloaded::contains, step);
    }

    /** In test mode, a branch may be part of a transaction that the test's framework has bound to this thread. */
    private boolean mustStayOnThread(Branch branch) {
        return run.role == RunState.Role.TEST || branch.isLockedByThisThread() || branch.pool.mayDependOnThread();
    }
}
