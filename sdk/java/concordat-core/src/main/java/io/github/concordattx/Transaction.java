package io.github.concordattx;

import java.security.SecureRandom;
import java.time.Duration;
import java.util.Collections;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ThreadLocalRandom;
import java.util.regex.Pattern;
import tools.jackson.databind.JsonNode;

/**
 * The options of a transaction, and the methods that run it. It is immutable, and may be used any number of times.
 *
 * <pre>{@code
 * concordat.transaction().id("order-" + number).run(() -> {
 *     orders.insert(order);
 *     payments.charge(order);
 * });
 * }</pre>
 */
public final class Transaction {
    private static final Pattern ID = Pattern.compile(Receipt.ID);
    static final SecureRandom RANDOM = new SecureRandom();
    private static final String LETTERS = "abcdefghijklmnopqrstuvwxyz0123456789";
    private static final int MAX_REPEATED_CALLS = 3;

    private final Concordat client;
    private final String chosenId;
    private final long timeout;
    private final long duration;

    Transaction(Concordat client, String chosenId, long timeout, long duration) {
        this.client = client;
        this.chosenId = chosenId;
        this.timeout = timeout;
        this.duration = duration;
    }

    /**
     * Chooses the id, so that the transaction commits at most once, however often it is called.
     *
     * @param id 1 to 48 of {@code [A-Za-z0-9._-]}, not only dots. It must start with the client's id prefix, if its
     *     grant has one
     */
    public Transaction id(String id) {
        return new Transaction(client, checkId(id), timeout, duration);
    }

    /** Limits one run: 1 ms to 60 s, and 10 s by default. A run that exceeds it is rolled back and not repeated. */
    public Transaction timeout(Duration limit) {
        return new Transaction(client, chosenId, checkTimeout("timeout", limit), duration);
    }

    /** Limits all runs together, and the wait for the cluster. The default is 30 s. */
    public Transaction deadline(Duration limit) {
        if (limit.toMillis() < 1) {
            throw new IllegalArgumentException("deadline must be at least 1 ms, not " + limit);
        }
        return new Transaction(client, chosenId, timeout, limit.toMillis());
    }

    static String checkId(String id) {
        if (!ID.matcher(id).matches()) {
            throw new IllegalArgumentException(
                    "id must be 1 to 48 of [A-Za-z0-9._-], and not only dots: \"" + id + "\"");
        }
        return id;
    }

    static long checkTimeout(String name, Duration limit) {
        if (limit.toMillis() < 1 || limit.toMillis() > Request.MAX_TIMEOUT) {
            throw new IllegalArgumentException(name + " must be 1 ms to 60 s, not " + limit);
        }
        return limit.toMillis();
    }

    /** Like {@link #call}, for a function that returns nothing. */
    public <E extends Throwable> Result<Void> run(Action<E> function) throws E {
        return call(() -> {
            function.run();
            return null;
        });
    }

    /**
     * Runs a function, and commits all that it did in wrapped data sources and through services. If it throws, all is
     * rolled back. <b>After a lock conflict it runs again</b>, so leave other effects to {@link Concordat#afterCommit}.
     *
     * <p>Inside a run, the function joins that run: the options are ignored, nothing is committed yet, and if it
     * throws, the run cannot commit.
     *
     * @throws ConcordatException if the transaction did not commit, or its outcome is unknown. It takes precedence
     *     over the function's exception, which is then its cause
     * @throws java.util.concurrent.CancellationException if the thread was interrupted before the commit began
     */
    public <T, E extends Throwable> Result<T> call(Work<T, E> function) throws E {
        Context context = Context.current();
        if (context != null && context.joined()) {
            return join(context.request(), function);
        }
        long start = Timers.now();
        long deadline = start + duration;
        int conflicts = 0;
        int repeatedCalls = 0;
        ConcordatException last = null;
        while (last == null || Timers.now() < deadline) {
            Cluster.Status status = client.cluster.status(chosenId, deadline, true);
            String id = id(status);
            if (chosenId != null) {
                checkUnused(deadline);
            }
            long limit = Math.max(1, Math.min(timeout, deadline - Timers.now()));
            Run run = new Run(client, status, id, chosenId != null, limit, last == null, start, deadline);
            try {
                return run.execute(function);
            } catch (Run.Failed failed) {
                ConcordatException e = failed.exception;
                if (run.request.timedOut && limit < timeout && last != null) {
                    break; // The deadline has cut this run short, so the one before tells more.
                }
                if (!failed.repeatable
                        || (e instanceof ConcordatException.SecondCall && ++repeatedCalls > MAX_REPEATED_CALLS)) {
                    throw e;
                }
                last = e;
                long pause = e instanceof ConcordatException.ClusterError ? 20 : 125L << Math.min(++conflicts, 4);
                Timers.sleep(Math.min(ThreadLocalRandom.current().nextLong(pause), deadline - Timers.now()));
            }
        }
        throw last;
    }

    private static <T, E extends Throwable> Result<T> join(Request request, Work<T, E> function) throws E {
        request.check();
        try {
            return new Result<>(function.call(), request.id, List.of());
        } catch (Throwable e) {
            request.failUnlessFailed("a transaction function inside this run failed: " + e, e);
            throw e;
        }
    }

    /** Returns if the chosen id has not been used (L10). */
    private void checkUnused(long deadline) {
        for (long pause = 10; ; pause = Math.min(2 * pause, 500)) {
            Cluster.Reply reply = client.cluster.get(chosenId, deadline);
            boolean lost = reply.reason().equals("MAY_HAVE_COMMITTED");
            if (reply.reason().equals("NOT_FOUND")
                    || (lost && reply.text("/details/prepared_at").isEmpty())) {
                return;
            } else if (reply.heuristic()) {
                throw reply.toException(chosenId);
            } else if (reply.outcome() == Outcome.COMMIT) {
                throw new ConcordatException.AlreadyCommitted(chosenId);
            } else if (lost) {
                throw new ConcordatException.UnknownOutcome(chosenId, reply.toException(chosenId));
            } else if (reply.status() != 200 || reply.outcome() == Outcome.ABORT) {
                throw reply.toException(chosenId);
            } else if (Timers.now() + pause >= deadline) {
                throw new ConcordatException.UnknownOutcome(chosenId, (Throwable) null);
            }
            Timers.sleep(pause);
        }
    }

    /**
     * Submits a transaction that has only payloads. Repeating it with a chosen id returns the first outcome.
     *
     * @param payloads for each participant, a value that Jackson can write as JSON
     * @return for each participant that has a result, its JSON text; other bytes become a JSON string in base64
     * @throws ConcordatException if the transaction did not commit, or its outcome is unknown
     * @throws IllegalStateException inside a run
     */
    public Result<Map<String, String>> submit(Map<String, ?> payloads) {
        if (Context.currentRequest() != null) {
            throw new IllegalStateException(
                    "inside a run, submit would commit alone: use Concordat.addPayload, or Concordat.local if that is intended");
        }
        long deadline = Timers.now() + duration;
        Cluster.Status status = client.cluster.status(chosenId, deadline, false);
        String id = id(status);
        Cluster.Tries tries =
                client.cluster.submit(status, Run.submission(id, chosenId != null, status, payloads), deadline, false);
        Cluster.Reply reply = tries.last;
        if (reply.outcome() == Outcome.UNDECIDED && tries.unanswered) {
            throw new ConcordatException.UnknownOutcome(id, reply.toException(id));
        } else if (reply.outcome() != Outcome.COMMIT || reply.heuristic()) {
            throw reply.toException(id);
        }
        Map<String, String> results = new LinkedHashMap<>();
        for (JsonNode branch : reply.body().path("branches")) {
            JsonNode result = branch.get(branch.has("result") ? "result" : "result_base64");
            if (result != null && !result.isNull()) {
                results.put(branch.path("participant").asString(), result.toString());
            }
        }
        return new Result<>(Collections.unmodifiableMap(results), id, Run.pending(reply));
    }

    private String id(Cluster.Status status) {
        if (chosenId != null && !chosenId.startsWith(status.idPrefix())) {
            throw new IllegalArgumentException(
                    "this client's ids must start with " + status.idPrefix() + ": " + chosenId);
        }
        return chosenId != null ? chosenId : checkId(status.idPrefix() + random(20));
    }

    static String random(int length) {
        byte[] bytes = new byte[length];
        RANDOM.nextBytes(bytes);
        StringBuilder text = new StringBuilder(length);
        for (byte b : bytes) {
            text.append(LETTERS.charAt((b & 0xff) % LETTERS.length()));
        }
        return text.toString();
    }
}
