package io.github.concordattx.internal.caller;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.Outcome;
import io.github.concordattx.Result;
import io.github.concordattx.Work;
import io.github.concordattx.internal.hold.Tickets;
import io.github.concordattx.internal.request.Request;
import io.github.concordattx.internal.support.Timers;
import io.github.concordattx.internal.wire.Holding;
import io.github.concordattx.internal.wire.Keys;
import io.github.concordattx.internal.wire.Names;
import io.github.concordattx.internal.wire.RunState;
import io.github.concordattx.internal.wire.Terms;
import io.github.concordattx.internal.wire.Trace;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.BiConsumer;

/** Runs transactions in test mode, deciding their outcome in-process instead of through a cluster. */
public final class TestModeCoordinator implements Coordinator {
    private final Set<String> committed = ConcurrentHashMap.newKeySet();
    /**
     * Whether to roll back and retry the first run of each retryable transaction. This exposes side effects that are
     * unsafe to repeat.
     */
    private volatile boolean forceRetry;
    /** Receives the participant name and JSON of each committed payload. */
    private final BiConsumer<String, String> payloads;

    public TestModeCoordinator(BiConsumer<String, String> payloads) {
        this.payloads = payloads;
    }

    public void forceRetry(boolean on) {
        forceRetry = on;
    }

    /** Clears the committed ids and turns off forced retries. */
    public void reset() {
        committed.clear();
        forceRetry = false;
    }

    @Override
    public <T, E extends Throwable> Result<T> call(Options options, Work<T, E> function) throws E {
        if (options.id() != null && committed.contains(options.id())) {
            throw new ConcordatException.AlreadyCommitted(options.id());
        }

        long deadline = Timers.now() + options.deadline();
        int maxRetries = FrameworkHooks.obstacleToRetry().isEmpty() ? options.maxRetries() : 0;
        for (int retries = 0; ; retries++) {
            boolean forcesRetry = forceRetry && retries == 0 && maxRetries > 0;
            try {
                Result<T> result = run(options, function, !forcesRetry);
                if (!forcesRetry) {
                    return result;
                }
            } catch (ConcordatException.Conflict e) {
                if (retries >= maxRetries || !Retry.backOff(retries + 1, deadline)) {
                    throw e;
                }
            }
        }
    }

    /** Executes the function once. If {@code commit} is false, its work is rolled back even if it succeeds. */
    private <T, E extends Throwable> Result<T> run(Options options, Work<T, E> function, boolean commit) throws E {
        Terms terms = Terms.ofOnlyRun(id(options), Terms.TEST_TIMEOUT, options.timeout(), options.isSerializable());
        Request request = new Request(
                RunState.Role.TEST,
                terms,
                Keys.parse(null),
                options.isolation(),
                new Tickets(Holding.NOT_ASKED),
                Trace.NONE);
        Outcome outcome = Outcome.ABORT;
        try {
            T value = prepare(request, function);
            if (commit) {
                request.branches.settle(true);
                throwFailure(request, null);
                record(request.run.id, request.effects.payloads());
                outcome = Outcome.COMMIT;
            }
            return new Result<>(value, request.run.id, List.of(), false);
        } finally {
            // After a commit, the branches have already ended, and settle(false) does nothing.
            request.end();
            request.branches.settle(false);
            request.complete(outcome);
        }
    }

    /** Calls the function and applies the checks that precede a prepare. The database transactions stay open. */
    private <T, E extends Throwable> T prepare(Request request, Work<T, E> function) throws E {
        T value;
        try {
            value = FrameworkHooks.call(request, function);
        } catch (Throwable e) {
            if (request.run.failureOverrides(e)) {
                throwFailure(request, e);
            }
            throw e;
        }

        request.finishWork();
        request.prepare(null, false);
        throwFailure(request, null);
        return value;
    }

    private void throwFailure(Request request, Throwable thrown) {
        if (request.run.failure() != null) {
            throw request.run.failure().toException(request.run.id, thrown);
        }
    }

    @Override
    public Result<Map<String, String>> submit(Options options, Map<String, String> submitted) {
        String id = id(options);
        record(id, submitted);
        return new Result<>(Map.of(), id, List.of(), false);
    }

    @Override
    public Outcome get(String id) {
        if (!committed.contains(id)) {
            throw new ConcordatException.ClusterError(
                    id, "NOT_FOUND", "this test has not committed a transaction with that id", null);
        }
        return Outcome.COMMIT;
    }

    private void record(String id, Map<String, String> added) {
        if (committed.add(id)) {
            added.forEach(payloads);
        }
    }

    private String id(Options options) {
        return options.id() != null ? options.id() : "test-" + Names.random(20);
    }
}
