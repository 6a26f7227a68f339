package io.github.concordattx;

import java.lang.System.Logger.Level;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.concurrent.ThreadLocalRandom;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Collectors;

/** The service's side of a request: from the transaction header to the receipts header. */
final class Handler implements Request.Role {
    private static final Pattern NAME = Pattern.compile("(" + Receipt.ID + "):(" + Receipt.RUN + ")");
    private static final Pattern MILLIS = Pattern.compile("[0-9]{1,5}");
    /** How long the database remembers the commit of a watched branch. */
    private static final long MARKER_LIFE = 60_000;

    final Request request;
    private final long lockTimeout;
    private final boolean required;

    /** Begins a request, or throws IllegalArgumentException if the header is malformed. */
    Handler(String header, long maxTimeout, boolean required) {
        String[] parts = header.split(";", -1);
        Matcher name = NAME.matcher(parts[0]);
        if (!name.matches()) {
            throw new IllegalArgumentException("it must start with ID:RUN");
        }
        long timeout = Math.min(maxTimeout, parameter(parts, "timeout"));
        this.lockTimeout = parameter(parts, "lock-timeout");
        this.required = required;
        this.request = new Request(name.group(1), name.group(2), timeout, this, null);
    }

    private static long parameter(String[] parts, String name) {
        long millis = Request.DEFAULT_TIMEOUT;
        for (int i = 1; i < parts.length; i++) {
            String[] pair = parts[i].strip().split("=", 2);
            if (pair[0].equals(name)) {
                millis = pair.length == 2 && MILLIS.matcher(pair[1]).matches() ? Long.parseLong(pair[1]) : 0;
                if (millis < 1 || millis > Request.MAX_TIMEOUT) {
                    throw new IllegalArgumentException(name + " must be 1 to " + Request.MAX_TIMEOUT + " milliseconds");
                }
            }
        }
        return millis;
    }

    @Override
    public long lockTimeout(boolean first) {
        return first || lockTimeout < Request.LONG_WAIT
                ? lockTimeout
                : ThreadLocalRandom.current().nextLong(5, 16);
    }

    @Override
    public String timeoutAdvice() {
        return "raise the caller's timeout, and the filter's maxTimeout if that is lower";
    }

    /**
     * Ends the request, and returns the receipts header. It is "failed" if and only if the result has a failure.
     *
     * @param early whether the handler is still at work
     */
    Ending end(boolean succeeded, boolean early) {
        List<Branch> branches = request.branches();
        Branch watched = request.callbacks().isEmpty()
                ? null
                : branches.stream().max(Comparator.comparing(Branch::hasBegun)).orElse(null);
        List<Receipt> receipts = new ArrayList<>();
        try {
            if (succeeded) {
                if (required && branches.isEmpty()) {
                    request.failUnlessFailed(
                            "this route requires a transaction, but used no wrapped data source, so its work may have"
                                    + " been committed alone. Wrap the pool, and use Concordat.propagate for work on"
                                    + " other threads",
                            null);
                }
                receipts.addAll(request.prepare(watched, early));
                receipts.addAll(request.received());
                if (!request.callbacks().isEmpty() && (watched == null || !watched.isPrepared())) {
                    request.failUnlessFailed(
                            "a service learns the outcome from its database, and this request used none. Move the"
                                    + " afterCommit callback to the caller",
                            null);
                }
            }
        } finally {
            request.close();
        }
        Failure failure = request.failure;
        if (failure != null || !succeeded) {
            request.complete(Outcome.ABORT);
            return new Ending(failure == null ? "none" : failure.header(), failure);
        }
        if (watched != null) {
            watch(watched, 10, Timers.now() + request.timeLeft() + MARKER_LIFE);
        }
        String list = receipts.stream().map(Receipt::toString).collect(Collectors.joining(" "));
        return new Ending(receipts.isEmpty() ? "none" : receipts.size() + " " + list, null);
    }

    record Ending(String header, Failure failure) {}

    /** Asks the database until the branch has an outcome, and then runs the callbacks (L7). */
    @SuppressWarnings("FutureReturnValueIgnored")
    private void watch(Branch branch, long pause, long deadline) {
        Timers.after(pause, () -> {
            String outcome = branch.outcome();
            if (outcome.equals("committed")) {
                request.complete(Outcome.COMMIT);
            } else if (Timers.now() >= deadline) {
                Request.LOG.log(
                        Level.WARNING,
                        "transaction {0}: no outcome, so its afterCommit callbacks are dropped",
                        request.id);
                request.complete(Outcome.UNDECIDED);
            } else if (outcome.equals("absent")) {
                request.complete(Outcome.ABORT);
            } else {
                watch(branch, Math.min(2 * pause, 1000), deadline);
            }
        });
    }
}
