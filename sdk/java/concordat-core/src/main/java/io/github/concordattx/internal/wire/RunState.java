package io.github.concordattx.internal.wire;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.internal.support.ErrorNames;
import io.github.concordattx.internal.support.Timers;
import java.util.function.BiConsumer;

/**
 * One request's view of its run: the run's identity and limits ({@link Terms}), the remaining time, and whether the run
 * can still commit. Branches, holds and local transactions share this object, so that they need no reference to the
 * request itself. This class is thread-safe.
 *
 * <p>An application can catch any exception, so throwing one is not enough to stop a commit. The library also records
 * each failure here, and checks for a recorded failure before it accepts further work or prepares a branch.
 *
 * <p>There are three ways to record a problem. {@link #fail} and {@link #refuse} fail the run at once, and can replace
 * a less serious failure. {@link #failUnlessFailed} never replaces a failure. {@link #forbidSuccess} lets the request
 * continue, and fails the run only if the application later reports success.
 */
public final class RunState {
    /**
     * Advice appended to the errors about a missing or ended transaction, because they are often caused by a background
     * job that the request started.
     */
    public static final String JOB_ADVICE =
            "For a background job, use Concordat.afterCommit or a job queue in the database, because the request's rows"
                    + " are not visible before the commit; only the queue survives a crash (see"
                    + " docs/guides/job-queues.md). Use Concordat.outside only for work that needs none of those rows"
                    + " and may commit independently";

    public enum Role {
        CALLER,
        SERVICE,
        /** A caller in test mode. */
        TEST
    }

    /** A statement that the database rejected as invalid. Its branch fills in the participant after the rollback. */
    public static final class InvalidSql {
        public volatile String participant = "";
    }

    private static final long MIN_POOL_WAIT = 1000;

    public final Role role;
    public final Terms terms;
    public final String id;
    public final Holding holding;
    public final Receipts receipts = new Receipts();
    public final CallLog calls = new CallLog();
    /** Null unless this is a test request in a survey. */
    public volatile Survey survey;

    private final long deadline;
    private int statementsInProgress;
    /**
     * Why the request must not succeed, or null. This becomes a failure only if the application reports success, so it
     * never masks the application's own error.
     */
    private Failure obstacleToSuccess;
    /** Why the run cannot commit, or null if it still can. A failure is never cleared. */
    private volatile Failure failure;
    /**
     * Whether a database or service was unable to take part in the run. This is reported to the cluster, so that the
     * console attributes a rollback to the outage rather than to the application. It does not affect the outcome.
     */
    private volatile boolean unavailable;
    /** Null unless the application's last statement was invalid. This too affects only the report. */
    private volatile InvalidSql invalidSql;
    /** Whether the request waited long for a connection, whether or not it got one. */
    private volatile boolean slowPool;
    /** Takes the name and the text of a warning, and logs it at most once per route or transaction name. */
    private volatile BiConsumer<String, String> warnings = (_, _) -> {};

    /**
     * Whether the run's first failure was an exception from a nested transaction function. A transaction started inside
     * another joins the outer run, so its function cannot be rolled back separately.
     */
    private volatile boolean failedInNestedFunction;

    private volatile boolean timedOut;
    /** Whether the request has stopped accepting statements, calls and callbacks. */
    private volatile boolean ended;

    public RunState(Role role, Terms terms, Holding holding) {
        this.role = role;
        this.terms = terms;
        this.holding = holding;
        id = terms.id();
        deadline = Timers.now() + terms.timeout();
    }

    /** Returns whether the request belongs to a hold in this service, so that its branches outlive it. */
    public boolean isHeldCall() {
        return role == Role.SERVICE && holding == Holding.ON;
    }

    /** Returns why the run cannot commit, or null if it still can. */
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

    public InvalidSql invalidSql() {
        return invalidSql;
    }

    public void setInvalidSql(InvalidSql lastStatement) {
        invalidSql = lastStatement;
    }

    public void markSlowPool() {
        slowPool = true;
    }

    /** Describes the resource that the request found exhausted, or returns null if there was none. */
    public String exhaustedResource() {
        Failure found = failure();
        if (found != null && found.kind() == Failure.Kind.EXHAUSTED) {
            return found.text() + (found.participant().isEmpty() ? "" : " (at " + found.participant() + ")");
        }
        return slowPool ? "the caller's pool had no free connection for over a second" : null;
    }

    public void sendWarningsTo(BiConsumer<String, String> log) {
        warnings = log;
    }

    /** Returns the milliseconds until the run times out. The result is always at least 1. */
    public long timeLeft() {
        return Math.max(1, deadline - Timers.now());
    }

    /**
     * Returns how many milliseconds to wait for a pooled connection, or for a branch's shared connection to become
     * free.
     */
    public long connectionTimeout() {
        return Math.max(MIN_POOL_WAIT, terms.lockWait());
    }

    /** Records a failure if the run has timed out. This method does not throw. */
    public void checkTimeout() {
        checkTimeoutOf(deadline);
    }

    /**
     * Records a timeout failure if the given deadline has passed. The deadline uses the {@link Timers#now} clock, and
     * may belong to a hold rather than to this request.
     */
    public synchronized void checkTimeoutOf(long end) {
        if (failure == null && Timers.now() >= end) {
            timedOut = true;
            String advice = role == Role.SERVICE
                    ? "raise the caller's timeout, and the route's maxTimeout if that is lower"
                    : "raise the transaction's timeout (at most 60 s), and its deadline if that is sooner";
            advice += calls.adviceAfterTimeout(terms.timeout());
            refuse(
                    "transaction-timeout",
                    "the run took longer than its timeout of " + terms.timeout() + " ms; " + advice);
        }
    }

    /** Records a failure, and returns its exception. */
    public synchronized ConcordatException fail(Failure next) {
        if (!next.isConflict()) {
            noteRefusal(next.text());
        }
        if (failure == null || next.kind().rank > failure.kind().rank) {
            failure = next;
        }
        return next.toException(id, null);
    }

    /** Tells a survey about a refusal, and returns its text. {@link #fail} does this itself. */
    public String noteRefusal(String text) {
        if (survey != null) {
            survey.refusal(text);
        }
        return text;
    }

    /**
     * Attaches the participant's name to a failure. This is a separate step because the name comes from the database,
     * and a failed branch may be unable to query it before rolling back.
     */
    public synchronized void locate(Failure which, String participant) {
        if (which.equals(failure)) {
            failure = which.at(participant);
        }
    }

    /** Replaces the failure of a run that has lost a session with the reason why an agent has terminated that. */
    public synchronized void replaceFailure(Failure cause) {
        failure = cause;
    }

    /** Throws the recorded failure, if there is one. */
    public void throwFailure() {
        if (failure != null) {
            throw failure.toException(id, null);
        }
    }

    /** Makes the run rollback-only, so that catching the returned exception cannot lead to a partial commit. */
    public ConcordatException refuse(String name, String text) {
        return fail(Failure.rollbackOnly(name, text, null));
    }

    /**
     * Makes the run rollback-only unless it has already failed. Use this for errors that an earlier failure may have
     * caused.
     */
    public synchronized void failUnlessFailed(String name, String text, Throwable cause) {
        if (failure == null) {
            fail(Failure.rollbackOnly(name, text, cause));
        }
    }

    /**
     * Fails the run after a nested transaction function threw. The outer function might otherwise catch the exception
     * and commit the partial work.
     */
    public synchronized void nestedFunctionFailed(Throwable thrown) {
        checkTimeout();
        if (failure == null) {
            failedInNestedFunction = true;
            fail(Failure.rollbackOnly(
                    "rolled-back-by-code", "a nested transaction function failed: " + thrown, thrown));
        }
    }

    /**
     * Decides which error the caller receives when the transaction function throws. Returns true for the run's recorded
     * failure, and false for the function's own exception.
     *
     * <p>The recorded failure normally wins. For example, a conflict must trigger a retry even if the application has
     * wrapped it in another exception. However, the failure may say nothing more than that a nested function threw. In
     * that case, the function's own exception is more useful.
     */
    public synchronized boolean failureOverrides(Throwable thrown) {
        return failure != null && !failedInNestedFunction && thrown instanceof Exception;
    }

    public synchronized void setRollbackOnly(String name, String text) {
        checkOpen();
        failUnlessFailed(name, text, null);
    }

    public synchronized void forbidSuccess(String name, String text) {
        obstacleToSuccess = Failure.rollbackOnly(name, text, null);
        if (survey != null) {
            survey.objection(text);
        }
    }

    /** Logs a warning once. The route or transaction name is prepended, so the remark should start with a verb. */
    public void warnOnce(String name, String remark) {
        warnings.accept(name, remark);
    }

    /** Throws if the run has failed or timed out, or if the request has ended. */
    public synchronized void check() {
        if (!ended) {
            checkTimeout();
        }
        if (failure != null) {
            throw failure.forLaterWork().toException(id, null);
        }
        checkOpen();
    }

    /** Throws if the request has ended. Unlike {@link #check}, this ignores failures. */
    public void checkOpen() {
        if (ended) {
            throw ErrorNames.named(
                    "request-ended",
                    new ConcordatException.NoTransaction(
                            id,
                            noteRefusal("the request has ended or its response has begun. Finish the work before that. "
                                    + JOB_ADVICE)));
        }
    }

    public synchronized void beginStatement() {
        check();
        statementsInProgress++;
    }

    public synchronized boolean hasStatementInProgress() {
        return statementsInProgress > 0;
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
            failUnlessFailed("cancelled", "interrupted while waiting for another thread's statement", e);
        }
        ended = true;
    }

    /** Called when the application reports success. Fails the run if {@link #forbidSuccess} was called earlier. */
    public synchronized void failIfSuccessIsForbidden() {
        if (obstacleToSuccess != null && failure == null) {
            fail(obstacleToSuccess);
        }
    }
}
