package io.github.concordattx;

import java.lang.System.Logger.Level;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.Objects;
import java.util.function.Supplier;
import java.util.stream.Stream;

/**
 * A request that takes part in its caller's transaction. The adapter of a server gets it from {@link Service#join},
 * runs the handler through {@link #run}, and calls {@link #finish} before it sends the first byte of the response, also
 * after an exception. {@link io.github.concordattx.servlet.ConcordatFilter} is such an adapter.
 */
public final class IncomingRequest {
    final Request request;
    private final SignedHeader header;
    private final Runnable onNoWork;
    private final Holds holds;
    private volatile Throwable handlerError;
    private volatile String pattern = "";

    /**
     * What the adapter must send.
     *
     * @param receipts the value of the header {@link OutgoingCall#RECEIPTS}, or null for no header. Send it with {@code
     *     Cache-Control: no-store} instead of the handler's value, because a response may show data that never commits
     * @param status the HTTP status
     * @param text null to send the handler's response; otherwise the plain text that replaces it
     */
    public record Reply(String receipts, int status, String text) {}

    IncomingRequest(Request request, SignedHeader header, Runnable onNoWork, Holds holds) {
        this.request = request;
        this.header = header;
        this.onNoWork = onNoWork;
        this.holds = holds;
    }

    /** Runs the handler, or a part of it, in the transaction. An exception counts as {@link #handlerFailed}. */
    public <E extends Throwable> void run(Action<E> handler) throws E {
        try {
            request.trace.span().call(() -> {
                Context.run(Context.of(request), handler);
                return null;
            });
        } catch (Throwable e) {
            handlerFailed(e);
            throw e;
        }
    }

    /** Reports the pattern that the framework's router has matched, so that a warning is logged once for each. */
    public void matched(String routePattern) {
        pattern = Objects.requireNonNull(routePattern, "routePattern");
    }

    String pattern() {
        return pattern;
    }

    /** Reports an exception that the framework has caught. None of the request's writes then commit, whatever its status. */
    public void handlerFailed(Throwable error) {
        handlerError = Objects.requireNonNull(error, "error");
    }

    /**
     * Prepares or holds the request's work if its status is below 400, and otherwise undoes its writes. Later statements and
     * calls of the handler fail. Call it exactly once.
     *
     * @param status the status of the handler's response, or 0 if it has thrown an exception and has no response
     */
    public Reply finish(int status) {
        boolean succeeded = status > 0 && status < 400;
        return conclude(status, () -> {
            if (succeeded) {
                request.finishWork();
                checkSuccess(status);
            } else {
                request.end();
            }
            request.throwFailure();

            if (request.hold != null) {
                return succeeded ? hold() : holdWithoutWrites();
            }
            return succeeded ? response(prepare(), List.of(), false) : rollBack();
        });
    }

    /** Serves the request that exchanges a hold for receipts (H5). */
    Reply prepareHold() {
        Reply reply = conclude(200, () -> {
            request.hold.passToPrepare(request);
            request.finishWork();
            return response(prepare(), withChangedTickets(new Ticket(holds.name, Ticket.DONE)), false);
        });

        request.hold.drop(); // It has no work any more, but still its thread.
        return new Reply(reply.receipts, reply.status, Objects.requireNonNullElse(reply.text, "prepared"));
    }

    /** Ends the request in the given way. If the run has a failure then, the reply reports that instead. */
    private Reply conclude(int status, Supplier<ReceiptsHeader> ending) {
        try {
            return Timers.uninterrupted(() -> request.trace.span().call(() -> {
                try {
                    ReceiptsHeader response = ending.get();
                    request.throwFailure();
                    return new Reply(sign(response), status, null);
                } catch (RuntimeException e) {
                    request.failUnlessFailed("the request could not be finished: " + e, e);
                    return reportFailure(status);
                }
            }));
        } finally {
            if (!request.tickets.areUsed()) {
                holds.leaveWithoutHold();
            }
            request.trace.end(
                    request.failure == null ? null : request.failure.kind().name(), request.failure != null);
        }
    }

    /** Fails the run if a successful status would mislead the caller. */
    private void checkSuccess(int status) {
        if (handlerError != null && request.failure == null && !isReadOnly()) {
            request.failUnlessFailed(
                    "the handler threw " + handlerError.getClass().getName() + " after a write or a callback, so its"
                            + " work is rolled back, but the response has status " + status
                            + ". Let the exception handler answer with 400 or more",
                    handlerError);
        }
        if (Target.isRedirect(status) && header.forbidsRedirect()) {
            request.failUnlessFailed(
                    "the handler has answered with a redirect, which the caller's HTTP client could follow without seeing"
                            + " its receipts. Call the final URL, or turn off redirects in that client and"
                            + " add the adapter that its library's README shows",
                    null);
        }
        if (!request.hasWorked() && !Target.isRedirectWithoutWork(status)) {
            onNoWork.run();
        }
    }

    /** Returns whether the request has nothing to commit (H2). In a hold, the writes of earlier calls do not count. */
    private boolean isReadOnly() {
        return !request.effects.commitSomething()
                && !request.effects.awaitOutcome()
                && request.branches().stream()
                        .noneMatch(request.hold != null ? Branch::callHasWritten : Branch::hasWritten);
    }

    /** Returns the receipts of the request's branches and of its calls. */
    private List<Receipt> prepare() {
        Branch watched = branchToWatch();
        List<Receipt> receipts = new ArrayList<>(request.prepare(watched, handlerIsRunning()));
        receipts.addAll(request.effects.receipts());
        request.close();
        request.throwFailure();

        if (watched != null) {
            OutcomeWatcher.watch(request, watched);
        }
        return receipts;
    }

    /** Keeps the branches open for the caller's next call. */
    private ReceiptsHeader hold() {
        boolean readOnly = isReadOnly();

        Branch watched = branchToWatch();
        for (Branch branch : request.branches()) {
            branch.keepCall(branch.equals(watched), handlerIsRunning());
        }
        request.checkReceipts(List.of());
        request.end();

        return response(request.effects.receipts(), withChangedTickets(keepStep()), readOnly);
    }

    /** A failed call is held too. In "GET gives 404, so POST", the caller relies on what it has read (H2). */
    private ReceiptsHeader holdWithoutWrites() {
        request.branches().forEach(Branch::undoCall);

        // Writes of its own calls are undone by withholding their tickets and receipts. The next call may begin the
        // same holds again, so these must be gone before it can enter.
        boolean callsHaveWritten = request.effects.commitSomething();
        if (callsHaveWritten) {
            request.dropHoldsAndLearnReads();
            request.throwFailure();
        }
        OutcomeWatcher.reportRollback(List.of(request));

        Ticket own = keepStep();
        return response(List.of(), callsHaveWritten ? Stream.ofNullable(own).toList() : withChangedTickets(own), true);
    }

    /** Returns the service's new ticket, or null if it holds nothing. */
    private Ticket keepStep() {
        Ticket own = request.hold.keep(request);
        if (own != null) {
            request.checkTicketCount(request.tickets.latest().size());
        }
        return own;
    }

    /**
     * Returns the branch from which the service learns the outcome, or null if no callback needs that. A writer is
     * prepared anyway, while a reader may be on a read replica, which cannot prepare.
     */
    private Branch branchToWatch() {
        if (!request.effects.awaitOutcome()) {
            return null;
        }
        return request.branches().stream()
                .filter(Branch::isUsable)
                .max(Comparator.comparing(Branch::looksLikeWriter).thenComparing(Branch::hasBegun))
                .orElseThrow(
                        () -> request.refuse(
                                "a service learns the outcome from its database, and this request used none. Move the"
                                        + " callback or the cache update to the caller, or run it at once with Concordat.local"));
    }

    /** The response may begin early, because the handler flushes it. */
    private boolean handlerIsRunning() {
        return Context.current() != null && request.equals(Context.current().request());
    }

    private ReceiptsHeader rollBack() {
        request.close();
        if (request.hold != null) {
            request.hold.drop();
        }
        request.dropHolds();
        OutcomeWatcher.reportRollback(List.of(request));
        return response(List.of(), List.of(), false);
    }

    private Reply reportFailure(int status) {
        rollBack();

        // Only the caller gets the reason, and the remedy is often this service's. So it goes to the log too.
        Failure failure = request.failure;
        ConcordatException error = failure.toException(request.id, handlerError);
        Request.LOG.log(failure.isConflict() ? Level.DEBUG : Level.WARNING, error.getMessage(), error);

        String signed = sign(failure.header(request.effects.protectedReads()));
        return status >= 400
                ? new Reply(signed, status, null)
                : new Reply(signed, failure.status(), error.getMessage());
    }

    private String sign(ReceiptsHeader response) {
        return header.signResponse(response.withUnavailable(request.unavailable).toString());
    }

    private List<Ticket> withChangedTickets(Ticket own) {
        return Stream.concat(Stream.ofNullable(own), request.tickets.changed().stream())
                .toList();
    }

    private ReceiptsHeader response(List<Receipt> receipts, List<Ticket> tickets, boolean readOnly) {
        return new ReceiptsHeader(
                ReceiptsHeader.valueOf(receipts), request.effects.protectedReads(), "", tickets, readOnly);
    }
}
