package io.github.concordattx;

import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CopyOnWriteArrayList;

/**
 * Runs transactions in tests, without a cluster, agent or key, on any database that has savepoints.
 *
 * <p>A run is an ordinary transaction in each wrapped data source, or a savepoint if the test has a transaction open on
 * the connection. Calls carry no header and need no receipts, so they can go to mocks. <b>Nothing is atomic across
 * databases or services</b>, so never use it in production.
 */
public final class TestMode {
    /** A payload of a committed transaction. */
    public record Payload(String participant, String json) {}

    private final Concordat client = new Concordat(new LocalCoordinator());
    private final Set<String> committed = ConcurrentHashMap.newKeySet();
    private final List<Payload> payloads = new CopyOnWriteArrayList<>();
    private volatile boolean forceRetry;

    /** Returns the client for the code under test. */
    public Concordat client() {
        return client;
    }

    /**
     * Sets whether every transaction that may retry does so once: its first run is rolled back after the function
     * returns. That exposes side effects, which would otherwise be repeated only under load.
     */
    public void forceRetry(boolean on) {
        forceRetry = on;
    }

    /** Returns the payloads that have committed, in order. No participant has received them. */
    public List<Payload> payloads() {
        return List.copyOf(payloads);
    }

    /** Forgets the payloads and the committed ids, and forces no more retries. */
    public void reset() {
        committed.clear();
        payloads.clear();
        forceRetry = false;
    }

    private final class LocalCoordinator implements Coordinator {
        @Override
        public <T, E extends Throwable> Result<T> call(Transaction.Options options, Work<T, E> function) throws E {
            if (options.id() != null && committed.contains(options.id())) {
                throw new ConcordatException.AlreadyCommitted(options.id());
            }
            if (forceRetry
                    && options.maxRetries() > 0
                    && FrameworkHooks.obstacleToRetry().isEmpty()) {
                run(options, function, false);
            }
            return run(options, function, true);
        }

        private <T, E extends Throwable> Result<T> run(Transaction.Options options, Work<T, E> function, boolean commit)
                throws E {
            Terms terms = Terms.ofNewRun(id(options), options.timeout(), options.timeout());
            Request request = new Request(
                    Request.Role.TEST,
                    terms,
                    SigningKeys.parse(null),
                    options.isolation(),
                    new Tickets(Holding.NOT_ASKED),
                    Trace.NONE);
            Outcome outcome = Outcome.ABORT;
            try {
                T value = prepare(request, function);
                if (commit) {
                    request.settle(true);
                    throwFailure(request, null);
                    record(request.id, request.effects.payloads());
                    outcome = Outcome.COMMIT;
                }
                return new Result<>(value, request.id, List.of());
            } finally {
                request.end();
                request.settle(false);
                request.complete(outcome);
            }
        }

        private <T, E extends Throwable> T prepare(Request request, Work<T, E> function) throws E {
            T value;
            try {
                value = FrameworkHooks.call(request, function);
            } catch (Throwable e) {
                if (e instanceof Exception) {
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
            if (request.failure != null) {
                throw request.failure.toException(request.id, thrown);
            }
        }

        @Override
        public Result<Map<String, String>> submit(Transaction.Options options, Map<String, String> submitted) {
            String id = id(options);
            record(id, submitted);
            return new Result<>(Map.of(), id, List.of());
        }

        @Override
        public Outcome get(String id) {
            if (!committed.contains(id)) {
                throw new ConcordatException.ClusterError(id, "NOT_FOUND", "this test has not committed it", null);
            }
            return Outcome.COMMIT;
        }

        private void record(String id, Map<String, String> added) {
            if (committed.add(id)) {
                added.forEach((participant, json) -> payloads.add(new Payload(participant, json)));
            }
        }

        private String id(Transaction.Options options) {
            return options.id() != null ? options.id() : "test-" + Transaction.random(20);
        }
    }
}
