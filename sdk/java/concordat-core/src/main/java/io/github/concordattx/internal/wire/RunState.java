package io.github.concordattx.internal.wire;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.internal.support.Timers;
import java.util.function.Consumer;

/**
 * What one request knows about its run: its terms, the time that is left, and whether it can still commit. All parts that
 * work for the request share it, so none of them needs to know the request. It is safe for concurrent use.
 */
public final class RunState {
    /** Ends every error that a background job can get. */
    public static final String JOB_ADVICE =
            "For a background job, use Concordat.afterCommit or a job queue in the database,"
                    + " because the request's rows are not visible before the commit; only the queue survives a crash (see"
                    + " docs/guides/job-queues.md). Use Concordat.outside only for work that needs none of those rows and may"
                    + " commit alone";

    public enum Role {
        CALLER,
        SERVICE,
        /** A caller in test mode. */
        TEST
    }

    private static final long MIN_POOL_WAIT = 1000;

    public final Role role;
    public final Terms terms;
    public final String id;
    public final Holding holding;
    public final Receipts receipts = new Receipts();

    private final long deadline;
    private int statementsInProgress;
    /** Why the request must not succeed, or null. Unlike a failure, it lets the application fail in its own way. */
    private String obstacleToSuccess;
    /** Null while the run may commit. */
    private volatile Failure failure;
    /** A database or service could not take part. That is no failure of the run: only the report depends on it. */
    private volatile boolean unavailable;
    /** Logs a remark about this request's route or transaction, unless it has been logged for that already. */
    private volatile Consumer<String> warnings = remark -> {};

    private volatile boolean failedInNestedFunction;
    private volatile boolean timedOut;
    private volatile boolean ended;

    public RunState(Role role, Terms terms, Holding holding) {
        this.role = role;
        this.terms = terms;
        this.holding = holding;
        id = terms.id();
        deadline = Timers.now() + terms.timeout();
    }

    /** Returns whether the request is a call of a hold in this service, whose branches outlive it. */
    public boolean isHeldCall() {
        return role == Role.SERVICE && holding == Holding.ON;
    }

    /** Returns null while the run may commit. */
    public Failure failure() {
        return failure;
    }

    public boolean hasTimedOut() {
        return timedOut;
    }

    public boolean hasEnded() {
        return ended;
    }

    public boolean wasUnavailable() {
        return unavailable;
    }

    public void markUnavailable() {
        unavailable = true;
    }

    public void sendWarningsTo(Consumer<String> log) {
        warnings = log;
    }

    /** Returns the time that is left, at least 1 ms. */
    public long timeLeft() {
        return Math.max(1, deadline - Timers.now());
    }

    /** Returns how long it waits for a connection that others use, in ms: one of the pool, or that of a branch. */
    public long connectionTimeout() {
        return Math.max(MIN_POOL_WAIT, terms.lockTimeout());
    }

    public void checkTimeout() {
        checkTimeoutOf(deadline);
    }

    public synchronized void checkTimeoutOf(long end) {
        if (failure == null && Timers.now() >= end) {
            timedOut = true;
            String advice = role == Role.SERVICE
                    ? "raise the caller's timeout, and the route's maxTimeout if that is lower"
                    : "raise the transaction's timeout (at most 60 s), and its deadline if that is sooner";
            refuse("the run took longer than its timeout of " + terms.timeout() + " ms; " + advice);
        }
    }

    /** Records a failure, and returns its exception. */
    public synchronized ConcordatException fail(Failure next) {
        if (failure == null || next.kind().rank > failure.kind().rank) {
            failure = next;
        }
        return next.toException(id, null);
    }

    /** Adds to a failure where it happened, which a branch may learn only after its rollback. */
    public synchronized void locate(Failure which, String participant) {
        if (which.equals(failure)) {
            failure = which.at(participant);
        }
    }

    public void throwFailure() {
        if (failure != null) {
            throw failure.toException(id, null);
        }
    }

    /** Makes the run rollback-only, so that catching the returned exception cannot lead to a partial commit. */
    public ConcordatException refuse(String message) {
        return fail(Failure.rollbackOnly(message, null));
    }

    /** Forbids the commit because of something that an earlier failure may have caused, and then keeps that one. */
    public synchronized void failUnlessFailed(String message, Throwable cause) {
        if (failure == null) {
            fail(Failure.rollbackOnly(message, cause));
        }
    }

    /** Forbids the commit, because the outer function may catch the exception and return. */
    public synchronized void nestedFunctionFailed(Throwable thrown) {
        checkTimeout();
        if (failure == null) {
            failedInNestedFunction = true;
            fail(Failure.rollbackOnly("the function of a nested transaction failed: " + thrown, thrown));
        }
    }

    /**
     * Returns whether the caller gets the run's failure instead of what its function has thrown. The application may have
     * wrapped a conflict in an exception of its own, and still wants the retry. A nested function's failure adds nothing.
     */
    public synchronized boolean failureOverrides(Throwable thrown) {
        return failure != null && !failedInNestedFunction && thrown instanceof Exception;
    }

    public synchronized void setRollbackOnly(String message) {
        checkOpen();
        failUnlessFailed(message, null);
    }

    public synchronized void forbidSuccess(String message) {
        obstacleToSuccess = message;
    }

    /** The remark continues a sentence whose subject is the route or the transaction. */
    public void warnOnce(String remark) {
        warnings.accept(remark);
    }

    /** Throws unless the request may do more work. */
    public synchronized void check() {
        if (!ended) {
            checkTimeout();
        }
        if (failure != null) {
            throw failure.forLaterWork().toException(id, null);
        }
        checkOpen();
    }

    public void checkOpen() {
        if (ended) {
            throw new ConcordatException.NoTransaction(
                    id, "the request has ended or its response has begun. Finish the work before that. " + JOB_ADVICE);
        }
    }

    public synchronized void beginStatement() {
        check();
        statementsInProgress++;
    }

    public synchronized void endStatement() {
        statementsInProgress--;
        notifyAll();
    }

    /** Refuses further work. */
    public synchronized void end() {
        ended = true;
    }

    /** Like {@link #end}, but first waits for the statements that other threads have begun. */
    public synchronized void endAfterStatements() {
        try {
            checkTimeout();
            while (statementsInProgress > 0 && failure == null) {
                wait(timeLeft());
                checkTimeout();
            }
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            failUnlessFailed("interrupted while waiting for a statement of another thread", e);
        }
        ended = true;
    }

    /** Follows work that the application reports as successful. See {@link #forbidSuccess}. */
    public synchronized void failIfSuccessIsForbidden() {
        if (obstacleToSuccess != null) {
            failUnlessFailed(obstacleToSuccess, null);
        }
    }
}
