package io.github.concordattx;

import java.lang.System.Logger.Level;
import java.util.Collections;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ThreadLocalRandom;

/** Runs transactions against a cluster, and retries them. */
final class ClusterCoordinator implements Coordinator {
    private static final System.Logger LOG = System.getLogger(Transaction.class.getName());
    private static final int MAX_REPEATED_CALLS = 3;

    private final Cluster cluster;
    private final SigningKeys keys;
    private final Tracing tracing;
    private final LockTimeouts lockTimeouts = new LockTimeouts();
    /** The names of the transactions for which a warning was logged, each with that warning. */
    private final Set<String> warned = ConcurrentHashMap.newKeySet();

    ClusterCoordinator(Cluster cluster, SigningKeys keys, Tracing tracing) {
        this.cluster = cluster;
        this.keys = keys;
        this.tracing = tracing;
    }

    @Override
    public <T, E extends Throwable> Result<T> call(Transaction.Options options, Work<T, E> function) throws E {
        Report report = new Report(options.name());
        Trace trace = Trace.start(tracing, "concordat.transaction", null);

        boolean committed = false;
        try {
            Result<T> result = trace.span().call(() -> {
                try {
                    return runWithRetries(options, function, report, trace);
                } finally {
                    report.sendIfNews(cluster);
                }
            });
            committed = true;
            return result;
        } finally {
            report.endTrace(trace, committed);
        }
    }

    private <T, E extends Throwable> Result<T> runWithRetries(
            Transaction.Options options, Work<T, E> function, Report report, Trace trace) throws E {
        long start = Timers.now();
        long deadline = start + options.deadline();
        Optional<String> obstacle = FrameworkHooks.obstacleToRetry();
        int maxRetries = obstacle.isPresent() ? 0 : options.maxRetries();
        int repeatedCalls = 0;
        ConcordatException last = null;

        for (int retries = 0; ; retries++) {
            Cluster.Status status;
            String id;
            try {
                status = cluster.status(options.id(), deadline, true);
                id = id(options.id(), status);
                checkFree(options.id(), deadline);
            } catch (ConcordatException.ClusterError e) {
                // A retry may have only a moment left to reach the cluster. The run before tells where the time went.
                boolean outOfTime = Timers.now() + Cluster.MAX_PAUSE >= deadline;
                if (last == null || !outOfTime) {
                    throw e;
                }
                last.addSuppressed(e);
                throw last;
            }

            boolean mayRetry = retries < maxRetries;
            long timeout = Math.max(1, Math.min(options.timeout(), deadline - Timers.now()));
            LockTimeouts.Choice lockTimeout =
                    lockTimeouts.choose(options.name(), mayRetry, timeout, Timers.now() - start);
            Terms terms = Terms.ofNewRun(id, timeout, lockTimeout.millis());
            Tickets tickets = new Tickets(options.hold() ? Holding.ON : Holding.NOT_ASKED);
            Request request = new Request(Request.Role.CALLER, terms, keys, options.isolation(), tickets, trace);
            request.warnings = remark -> warnOnce(id, options.name(), remark);

            report.runBegins(id, status);
            try {
                return new Run(cluster, status, request, report, options.id() != null, deadline).execute(function);
            } catch (Run.Failed failed) {
                report.runFailed(request, failed.exception);

                // If the deadline has cut this run short, the one before tells more.
                boolean cutShort = request.timedOut && timeout < options.timeout() && last != null;
                last = cutShort ? last : failed.exception;

                // A second call that happens in every run comes from the application, and not from a proxy.
                boolean keepsCallingTwice =
                        last instanceof ConcordatException.SecondCall && ++repeatedCalls > MAX_REPEATED_CALLS;
                if (!failed.retryable || keepsCallingTwice) {
                    throw last;
                }
            }

            if (request.failure != null && request.failure.kind() == Failure.Kind.LOCK_TIMEOUT) {
                lockTimeouts.timedOut(options.name(), lockTimeout);
            }
            if (mayRetry && backOff(retries + 1, deadline)) {
                continue;
            }

            boolean failedAtSubmit = request.failure == null;
            if (failedAtSubmit) {
                checkFree(options.id(), deadline); // The cluster may have refused because another call has committed.
            }
            String limit = "maxRetries is " + maxRetries + "; raise it if the function can safely run again";
            throw mayRetry ? last : last.withAdvice("It was not retried, because " + obstacle.orElse(limit));
        }
    }

    private void warnOnce(String id, String name, String remark) {
        if (warned.add(name + " " + remark)) {
            LOG.log(
                    Level.WARNING,
                    "transaction " + id + ": " + name + " " + remark + ". This is logged once for each name");
        }
    }

    /** Sleeps before the nth retry, and returns whether there is time left for it. */
    private static boolean backOff(int retry, long deadline) {
        long pause = ThreadLocalRandom.current().nextLong(125L << Math.min(retry, 4));
        Timers.sleep(Math.min(pause, deadline - Timers.now()));
        return Timers.now() < deadline;
    }

    /** Throws if the application has chosen an id that another call has used. */
    private void checkFree(String chosenId, long deadline) {
        if (chosenId == null) {
            return;
        }

        boolean seenUndecided = false;
        for (long pause = 10; ; pause = Math.min(2 * pause, Cluster.MAX_PAUSE)) {
            Cluster.Reply reply;
            try {
                reply = cluster.check(chosenId, deadline);
            } catch (ConcordatException.ClusterError e) {
                // A cluster error promises that nothing was committed, which would be a guess in these two cases.
                boolean mayCommit = seenUndecided || e.reason().equals("MAY_HAVE_COMMITTED");
                throw mayCommit ? new ConcordatException.UnknownOutcome(chosenId, e) : e;
            }
            if (reply.isTrue("/free")) {
                return;
            }

            Cluster.Reply transaction = reply.part("/transaction");
            if (transaction.heuristic() || transaction.outcome() == Outcome.ABORT) {
                throw transaction.toException(chosenId);
            } else if (transaction.outcome() == Outcome.COMMIT) {
                throw new ConcordatException.AlreadyCommitted(chosenId);
            } else if (Timers.now() + pause >= deadline) {
                throw new ConcordatException.UnknownOutcome(chosenId, (Throwable) null);
            }
            seenUndecided = true;
            Timers.sleep(pause);
        }
    }

    @Override
    public Result<Map<String, String>> submit(Transaction.Options options, Map<String, String> payloads) {
        long deadline = Timers.now() + options.deadline();
        Cluster.Status status = cluster.status(options.id(), deadline, false);
        String id = id(options.id(), status);

        Cluster.Tries tries =
                cluster.submit(status, Run.submission(id, options.id() != null, status, payloads), deadline, false);
        Cluster.Reply reply = tries.last;
        if (reply.outcome() == Outcome.UNDECIDED && tries.unanswered) {
            throw new ConcordatException.UnknownOutcome(id, reply.toException(id));
        } else if (reply.outcome() != Outcome.COMMIT || reply.heuristic()) {
            throw reply.toException(id);
        }

        Map<String, String> results = new LinkedHashMap<>();
        reply.body().at("/branches").elements().forEach(branch -> {
            Json result = branch.at(branch.at("/result").value() != null ? "/result" : "/result_base64");
            if (result.value() != null) {
                results.put(branch.at("/participant").text(), result.toString());
            }
        });
        return new Result<>(Collections.unmodifiableMap(results), id, Run.pending(reply));
    }

    @Override
    public Outcome get(String id) {
        Cluster.Reply reply = cluster.get(id, Timers.now() + Transaction.Options.DEFAULT.deadline());
        if (reply.status() != 200 || reply.heuristic()) {
            throw reply.toException(id);
        }
        return reply.outcome();
    }

    private static String id(String chosenId, Cluster.Status status) {
        if (chosenId != null && !chosenId.startsWith(status.idPrefix())) {
            throw new IllegalArgumentException(
                    "this client's ids must start with " + status.idPrefix() + ": " + chosenId);
        }
        return chosenId != null ? chosenId : Transaction.checkId(status.idPrefix() + Transaction.random(20));
    }
}
