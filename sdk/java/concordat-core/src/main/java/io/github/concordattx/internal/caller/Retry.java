package io.github.concordattx.internal.caller;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.Outcome;
import io.github.concordattx.Result;
import io.github.concordattx.Work;
import io.github.concordattx.internal.cluster.ClusterClient;
import io.github.concordattx.internal.hold.Tickets;
import io.github.concordattx.internal.request.Request;
import io.github.concordattx.internal.support.ErrorNames;
import io.github.concordattx.internal.support.Timers;
import io.github.concordattx.internal.wire.Failure;
import io.github.concordattx.internal.wire.Holding;
import io.github.concordattx.internal.wire.Keys;
import io.github.concordattx.internal.wire.RunState;
import io.github.concordattx.internal.wire.Terms;
import io.github.concordattx.internal.wire.Trace;
import io.github.concordattx.internal.wire.UnknownOutcomes;
import io.github.concordattx.internal.wire.Waits;
import java.lang.System.Logger.Level;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ThreadLocalRandom;

/**
 * Retries a transaction function until a run commits or fails permanently, or the retry limit or deadline is reached.
 *
 * <p>Each execution of the function is a {@link Run}. Only transient failures, such as deadlocks and lock timeouts, are
 * retried, after a randomized backoff. If the application supplied its own transaction id as an idempotency key, this
 * class also checks that the id has not been used.
 */
final class Retry {
    private static final System.Logger LOG = System.getLogger("io.github.concordattx.Transaction");
    /** The retry limit for SecondCall errors, which occur when a run opens two branches in one database. */
    private static final int MAX_REPEATED_CALLS = 3;

    private final ClusterClient cluster;
    private final Keys keys;
    private final Unreported unreported;
    private final LockWaits lockWaits = new LockWaits();
    private final Limiter limiter = new Limiter(Timers::now);
    /** The warnings already logged, keyed by transaction name and message. */
    private final Set<String> warned = ConcurrentHashMap.newKeySet();

    Retry(ClusterClient cluster, Keys keys, Unreported unreported) {
        this.cluster = cluster;
        this.keys = keys;
        this.unreported = unreported;
    }

    <T, E extends Throwable> Result<T> run(Options options, Work<T, E> function, Report report, Trace trace) throws E {
        long start = Timers.now();
        long deadline = start + options.deadline() + Terms.DEBUG_ALLOWANCE;

        // A framework can veto retries. For example, a rollback detaches JPA entities that were loaded before the
        // transaction, so a retry could not safely use them.
        Optional<String> obstacle = FrameworkHooks.obstacleToRetry();
        int maxRetries = obstacle.isPresent() ? 0 : options.maxRetries();
        int repeatedCalls = 0;
        ConcordatException last = null;
        long began = 0;

        for (int retries = 0; ; retries++) {
            String run = Terms.newRun();
            Admitted admitted;
            try {
                admitted = admit(options, run, deadline, retries > 0);
            } catch (ConcordatException.Overloaded e) {
                if (last == null) {
                    throw e;
                }
                // The function has already run, so this is not a rejection.
                last.setNote("It was not retried, because its concurrency limit was reached");
                throw last;
            } catch (ConcordatException.ClusterError e) {
                // Near the deadline, this error may only mean that too little time was left to reach the cluster. In
                // that case, throw the previous run's error, which is the underlying cause.
                boolean outOfTime = Timers.now() + ClusterClient.MAX_PAUSE >= deadline;
                if (last == null || !outOfTime) {
                    throw e;
                }
                last.addSuppressed(e);
                throw last;
            }

            Limiter.Permit permit = admitted.permit();
            ClusterClient.Status status = admitted.status();
            String id = admitted.id();

            // Each run starts with fresh state, and with a timeout that does not extend past the deadline.
            boolean mayRetry = retries < maxRetries;
            long timeout = Math.max(1, Math.min(options.timeout() + Terms.DEBUG_ALLOWANCE, deadline - Timers.now()));
            boolean wasSlow = last != null && last.errorName().equals(Failure.SLOW_STATEMENT);
            Waits waits = lockWaits.policy(options.name(), mayRetry, wasSlow);
            long lockWait = LockWaits.lockWait(waits, Math.min(timeout, options.timeout()), Timers.now() - start);
            long now = System.currentTimeMillis();
            began = retries == 0 ? now : began;
            Terms terms = new Terms(id, run, timeout, lockWait, now + timeout, waits, began, options.isSerializable());
            Tickets tickets = new Tickets(options.hold() ? Holding.ON : Holding.NOT_ASKED);
            Request request = new Request(RunState.Role.CALLER, terms, keys, options.isolation(), tickets, trace);
            request.branches.scope.setReadWaits(options.readWaits());
            request.run.sendWarningsTo((errorName, remark) -> warnOnce(id, options.name(), errorName, remark));

            report.runBegins(id, status, request.calls);
            try {
                Result<T> result = new Run(cluster, status, request, report, options, deadline).execute(function);
                permit.committed = true;
                return result;
            } catch (Run.Failed failed) {
                report.runFailed(request, failed.exception);
                if (failed.exception instanceof ConcordatException.UnknownOutcome) {
                    throw failed.exception; // This run may have committed, so never report an earlier run's error.
                }

                // If the deadline cut this run short, the previous run's error is more informative.
                boolean cutShort = request.run.hasTimedOut() && timeout < options.timeout() && last != null;
                last = cutShort ? last : failed.exception;

                // A SecondCall error can be caused by a proxy that sent one call twice, so it is retried a few times.
                // If the error persists, the application itself must be making both calls.
                boolean keepsCallingTwice =
                        last instanceof ConcordatException.SecondCall && ++repeatedCalls > MAX_REPEATED_CALLS;
                if (!failed.retryable || keepsCallingTwice) {
                    throw last;
                }
            } finally {
                String resource = request.run.exhaustedResource();
                permit.exhausted = resource != null ? resource : cluster.exhaustedSince(permit.grantedAt);
                permit.close();
            }

            // The failure is transient. After a conflict over a lock, later runs may be given shorter waits.
            if (request.run.failure() != null && request.run.failure().kind().isLockConflict()) {
                lockWaits.noteConflict(options.name(), waits);
            }
            if (mayRetry && backOff(retries + 1, deadline)) {
                continue;
            }

            // No retry is possible, so choose the error to throw. If no failure was recorded during the run, it must
            // have been the commit request that failed.
            boolean failedAtSubmit = request.run.failure() == null;
            if (failedAtSubmit) {
                // The cluster may have refused the run because another caller committed the same id.
                checkFree(options, run, deadline);
            }
            if (last instanceof ConcordatException.SecondCall) {
                throw last; // Do not suggest more retries: this error usually recurs, and includes its own advice.
            }
            if (!mayRetry) {
                String limit = "maxRetries is " + maxRetries + "; raise it if the function can safely run again."
                        + " A retry repeats the side effects of the function and of the handlers that it calls";
                last.setNote("It was not retried, because " + obstacle.orElse(limit));
                if (obstacle.isPresent() && options.maxRetries() > 0) {
                    throw ErrorNames.named("cannot-retry", last);
                }
            }
            throw last;
        }
    }

    /** What a run needs in order to begin. */
    private record Admitted(Limiter.Permit permit, ClusterClient.Status status, String id) {}

    /** Waits for a leader and a permit, so that the run takes no locks while it has little chance to commit. */
    private Admitted admit(Options options, String run, long deadline, boolean isRetry) {
        Limiter.Permit permit = acquirePermit(options.name(), options, deadline, isRetry);
        try {
            // The leader may have failed during the wait for the permit.
            ClusterClient.Status status = cluster.status(options.id(), deadline, true, options.outwaits());
            String id = options.idFor(status);
            checkFree(options, run, deadline);
            return new Admitted(permit, status, id);
        } catch (RuntimeException | Error e) {
            permit.close();
            throw e;
        }
    }

    /** Waits until the cluster has a leader and the name's concurrency limit allows another run. */
    Limiter.Permit acquirePermit(String name, Options options, long deadline, boolean isRetry) {
        long arrived = Timers.now();
        cluster.status(options.id(), deadline, !name.equals(Limiter.SUBMITTED), options.outwaits());

        long now = Timers.now();
        try {
            return limiter.acquire(name, options.id(), now - arrived, maxWait(options, deadline - now, isRetry));
        } catch (ConcordatException.Overloaded e) {
            if (!isRetry) {
                unreported.rejections.add(options.hasName() ? options.name() : name, 1);
            }
            throw e;
        }
    }

    /**
     * Returns how long a run may wait for its permit. A first run gives up early, which bounds the backlog after a
     * spike, unless the application has allowed more time than usual. A retry has already been accepted, so it waits
     * until only half of its timeout is left.
     */
    private static long maxWait(Options options, long remaining, boolean isRetry) {
        long halfOfRun = Math.min(options.timeout(), remaining) / 2;
        long longest = remaining - halfOfRun;
        if (isRetry) {
            return longest;
        }
        return Math.min(halfOfRun + Math.max(remaining - Options.DEFAULT.deadline(), 0), longest);
    }

    private void warnOnce(String id, String name, String errorName, String remark) {
        if (warned.add(name + " " + remark)) {
            LOG.log(
                    Level.WARNING,
                    "transaction " + id + ": " + name + " "
                            + ErrorNames.message(errorName, remark + ". This is logged once for each name"));
        }
    }

    /** Sleeps before the nth retry, and returns whether there is time left for it. */
    static boolean backOff(int retry, long deadline) {
        long pause = ThreadLocalRandom.current().nextLong(125L << Math.min(retry, 4));
        Timers.sleep(Math.min(pause, deadline - Timers.now()));
        return Timers.now() < deadline;
    }

    /**
     * Throws if the application's chosen id has already been used. If a transaction with that id is still undecided,
     * first waits for its outcome.
     */
    private void checkFree(Options options, String run, long deadline) {
        String chosenId = options.id();
        if (chosenId == null) {
            return;
        }

        boolean seenUndecided = false;
        for (long pause = 10; ; pause = ClusterClient.nextPause(pause)) {
            ClusterClient.Reply reply;
            try {
                reply = cluster.check(chosenId, run, deadline, options.outwaits());
            } catch (ConcordatException.ClusterError e) {
                // ClusterError implies that nothing committed. We cannot promise that if we have seen an undecided
                // transaction with this id, or if the cluster says that one may have committed.
                boolean mayCommit = seenUndecided || e.reason().equals("MAY_HAVE_COMMITTED");
                throw mayCommit ? UnknownOutcomes.unanswered(chosenId, e) : e;
            }
            if (reply.isTrue("/free")) {
                return;
            }

            ClusterClient.Reply transaction = reply.part("/transaction");
            if (transaction.heuristic() || transaction.outcome() == Outcome.ABORT) {
                throw transaction.toException(chosenId);
            } else if (transaction.outcome() == Outcome.COMMIT) {
                throw new ConcordatException.AlreadyCommitted(chosenId);
            } else if (Timers.now() + pause >= deadline) {
                throw UnknownOutcomes.unanswered(chosenId, null);
            }
            seenUndecided = true;
            Timers.sleep(pause);
        }
    }
}
