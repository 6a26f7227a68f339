package io.github.concordattx;

import java.lang.System.Logger.Level;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.stream.Collectors;

/**
 * A request that takes part in its caller's transaction. The adapter of a server calls {@link #join}, runs the handler
 * through {@link #run}, and calls {@link #finish} before it sends the first byte of the response, also after an
 * exception. {@link io.github.concordattx.servlet.ConcordatFilter} is such an adapter.
 */
public final class IncomingRequest {
    private static final Set<String> WRITING_METHODS = Set.of("POST", "PUT", "PATCH", "DELETE");

    final Request request;
    private final SignedHeader header;
    private final boolean expectsWork;
    private volatile Throwable handlerError;

    /**
     * What the adapter must send.
     *
     * @param receipts the value of the header {@link OutgoingCall#RECEIPTS}, or null for no header
     * @param status the HTTP status
     * @param error null to send the handler's response; otherwise the plain text that replaces it
     */
    public record Reply(String receipts, int status, String error) {}

    /** The handler must not run. */
    @SuppressWarnings("serial")
    public static final class Refused extends Exception {
        private final transient Reply reply;

        private Refused(Reply reply) {
            super(reply.error(), null, false, false);
            this.reply = reply;
        }

        /** Returns the response, which tells the sender what to do. */
        public Reply reply() {
            return reply;
        }
    }

    private IncomingRequest(SignedHeader header, SigningKeys keys, Route route, String method) {
        this.header = header;
        request = new Request(
                Request.Role.SERVICE, header.terms().limit(route.maxTimeout().toMillis()), keys, route.isolation());
        expectsWork = !route.allowNoWork()
                && (route.incoming() == Route.Incoming.REQUIRE || WRITING_METHODS.contains(method));
    }

    /**
     * Verifies a request's transaction, and joins it.
     *
     * @param method the HTTP method, in upper case
     * @param headers all values of the header {@link OutgoingCall#TRANSACTION}
     * @return null if the request has no transaction. Run its handler through {@link Concordat#local}
     */
    public static IncomingRequest join(SigningKeys keys, Route route, String method, List<String> headers)
            throws Refused {
        if (headers.isEmpty()) {
            if (route.incoming() == Route.Incoming.REQUIRE) {
                String advice = "this route requires a transaction: call it from a transaction function, with an HTTP"
                        + " client that sends the header " + OutgoingCall.TRANSACTION;
                throw new Refused(new Reply(null, 400, advice));
            }
            return null;
        }

        if (route.incoming() == Route.Incoming.REFUSE) {
            throw refuse("this route refuses all transactions. Call it outside the transaction, or as local work");
        }
        try {
            SignedHeader header = SignedHeader.verify(String.join(",", headers), keys, System.currentTimeMillis());
            return new IncomingRequest(header, keys, route, method);
        } catch (IllegalArgumentException e) {
            throw refuse(e.getMessage());
        }
    }

    private static Refused refuse(String reason) {
        return new Refused(new Reply(OutgoingCall.REFUSED, 403, "the transaction is refused: " + reason));
    }

    /** Runs the handler, or a part of it, in the transaction. An exception counts as {@link #handlerFailed}. */
    public <E extends Throwable> void run(Action<E> handler) throws E {
        try {
            Context.run(Context.of(request), handler);
        } catch (Throwable e) {
            handlerFailed(e);
            throw e;
        }
    }

    /** Reports an exception that the framework has caught. The request is then rolled back, whatever its status. */
    public void handlerFailed(Throwable error) {
        handlerError = Objects.requireNonNull(error, "error");
    }

    /**
     * Prepares the request's work if its status is below 400, and otherwise rolls it back. Later statements and calls
     * of the handler fail. Call it exactly once.
     *
     * @param status the status of the handler's response, or 0 if it has thrown an exception and has no response
     */
    public Reply finish(int status) {
        boolean succeeded = status > 0 && status < 400;
        List<Receipt> receipts = Timers.uninterrupted(() -> {
            try {
                return succeeded ? prepare(status) : List.<Receipt>of();
            } finally {
                request.close();
            }
        });

        Failure failure = request.failure;
        if (failure != null || !succeeded) {
            request.complete(Outcome.ABORT);
        }
        if (failure == null) {
            String list = receipts.stream().map(Receipt::toString).collect(Collectors.joining(" "));
            return new Reply(
                    header.signResponse(receipts.isEmpty() ? "none" : receipts.size() + " " + list), status, null);
        }

        // The handler's own error page may hide the advice, so it goes to the log too.
        ConcordatException error = failure.toException(request.id, handlerError);
        Request.LOG.log(failure.isConflict() ? Level.DEBUG : Level.WARNING, error.getMessage(), error);
        String signed = header.signResponse(failure.header());
        return status >= 400
                ? new Reply(signed, status, null)
                : new Reply(signed, failure.status(), error.getMessage());
    }

    private List<Receipt> prepare(int status) {
        request.finishWork();
        checkSuccess(status);

        // A service learns the outcome from one of its branches. One that is prepared anyway costs nothing more.
        boolean needsOutcome = request.effects.awaitOutcome();
        Branch watched = needsOutcome
                ? request.branches().stream()
                        .max(Comparator.comparing(Branch::hasBegun))
                        .orElse(null)
                : null;
        boolean handlerIsRunning =
                Context.current() != null && request.equals(Context.current().request());
        List<Receipt> receipts = new ArrayList<>(request.prepare(watched, handlerIsRunning));
        receipts.addAll(request.effects.receipts());

        if (needsOutcome && (watched == null || !watched.isPrepared())) {
            request.failUnlessFailed(
                    "a service learns the outcome from its database, and this request used none. Move the"
                            + " afterCommit callback or the cache update to the caller, or run it at once with Concordat.local",
                    null);
        }
        if (needsOutcome && request.failure == null) {
            OutcomeWatcher.watch(request, watched);
        }
        return receipts;
    }

    /** Fails the run if a successful status would mislead the caller. */
    private void checkSuccess(int status) {
        if (handlerError != null) {
            request.failUnlessFailed(
                    "the handler threw " + handlerError.getClass().getName() + ", so its work is rolled back, but"
                            + " the response has status " + status
                            + ". Let the exception handler answer with 400 or more",
                    handlerError);
        }
        if (expectsWork && !request.hasWorked() && !OutgoingCall.isRedirectWithoutWork(status)) {
            request.failUnlessFailed(
                    "the request succeeded without a wrapped data source or a call, so its work"
                            + " may have committed already, outside the transaction. Wrap the pool, and use"
                            + " Concordat.propagate for other threads. If the route may have nothing to do, set its"
                            + " option allowNoWork (in Spring, concordat.routes[N].allow-no-work)",
                    null);
        }
    }

    /**
     * Waits until the after-commit callbacks of all finished requests have run or were dropped. Call it in a graceful
     * stop, after the last request and before the pools close. It returns early if the thread is interrupted.
     */
    public static void awaitCallbacks() {
        OutcomeWatcher.awaitAll();
    }
}
