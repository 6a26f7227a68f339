package io.github.concordattx.internal.request;

import io.github.concordattx.Action;
import io.github.concordattx.ConcordatException;
import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.hold.HeldBranch;
import io.github.concordattx.internal.hold.Holder;
import io.github.concordattx.internal.support.Timers;
import io.github.concordattx.internal.wire.Failure;
import io.github.concordattx.internal.wire.Receipt;
import io.github.concordattx.internal.wire.ResponseHeader;
import io.github.concordattx.internal.wire.RunState;
import io.github.concordattx.internal.wire.ServiceReply;
import io.github.concordattx.internal.wire.SignedHeader;
import io.github.concordattx.internal.wire.Target;
import io.github.concordattx.internal.wire.Ticket;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.Objects;
import java.util.function.Supplier;
import java.util.stream.Stream;

/**
 * An incoming request that takes part in its caller's transaction. This class runs the handler, ends its work, and
 * builds the signed response header.
 *
 * <p>If the handler succeeds, the branches are normally prepared and the header lists their receipts. If the run uses
 * holds, the branches stay open instead, and the header carries a <em>ticket</em>, a token that the caller presents
 * with its next call. If the handler fails, its writes are rolled back.
 *
 * <p>Labels such as H2 and A3 refer to the rules in docs/design.
 */
public final class Incoming implements Joined {
    static final String CALLBACK_WITHOUT_DATABASE =
            "a service learns the outcome from its database, but this request did not use a database. Move the callback"
                    + " or the cache update to the caller, or run it immediately in Concordat.outside if it may survive"
                    + " a rollback";

    final Request request;
    /** The request's transaction header, from which the response's signature is derived. */
    private final SignedHeader header;
    /** Whether the route lets a run commit without the writes of a request that it declines. */
    private final boolean mayDiscard;
    /**
     * Called if the handler succeeds without using a wrapped pool or calling a service. Such a handler may have written
     * through an unwrapped pool.
     */
    private final Runnable onNoWork;
    /** The registry of this replica's holds. It also counts the threads that transactional requests occupy. */
    private final Holder holder;
    /** The exception that the handler threw, or null. A framework may still have turned it into a successful status. */
    private volatile Throwable handlerError;
    /** The route pattern that the framework matched. It is used to log each warning only once per route. */
    private volatile String pattern = "";
    /** Whether the request failed after a write that the caller must be told about; see {@link Omission}. */
    private volatile boolean discarded;

    Incoming(Request request, SignedHeader header, boolean mayDiscard, Runnable onNoWork, Holder holder) {
        this.request = request;
        this.header = header;
        this.mayDiscard = mayDiscard;
        this.onNoWork = onNoWork;
        this.holder = holder;
    }

    @Override
    public <E extends Throwable> void run(Action<E> handler) throws E {
        try {
            request.sender.trace.span().call(() -> {
                Context.run(Context.of(request), handler);
                return null;
            });
        } catch (Throwable e) {
            handlerFailed(e);
            throw e;
        }
    }

    @Override
    public void matched(String routePattern) {
        pattern = Objects.requireNonNull(routePattern, "routePattern");
    }

    String pattern() {
        return pattern;
    }

    @Override
    public void handlerFailed(Throwable error) {
        handlerError = Objects.requireNonNull(error, "error");
    }

    /** Prepares, holds or rolls back the handler's work. A status of 0 means that the handler did not respond. */
    @Override
    public ServiceReply finish(int status) {
        boolean succeeded = status > 0 && status < 400;
        return conclude(status, () -> {
            if (succeeded) {
                request.finishWork();
                checkSuccess(status);
            } else {
                request.end();
                request.run.throwFailure();
                discarded = !mayDiscard && (request.effects.commitSomething() || request.branches.haveCommittedWrite());
            }
            request.run.throwFailure();

            if (request.hold() != null) {
                return succeeded ? hold() : holdWithoutWrites();
            }

            // A framework may turn the handler's exception into a successful status. The handler's work must still not
            // be prepared. There are three cases:
            // - The handler wrote. checkSuccess has already failed the run.
            // - The handler only read, and the run is not serializable. There is nothing to prepare.
            // - The handler only read, and the run is serializable. Such a run prepares even read-only branches, so the
            //   branches must be rolled back here.
            boolean leavesNothing = !succeeded || (handlerError != null && request.run.terms.serializable());
            return leavesNothing ? rollBack() : response(prepare(), List.of(), false);
        });
    }

    /**
     * Handles the caller's request to prepare a hold. Prepares the work of all the calls in the hold, and returns the
     * receipts (H5).
     */
    ServiceReply prepareHold() {
        ServiceReply answer = conclude(200, () -> {
            request.hold().passToPrepare(request.heldCall);
            request.finishWork();
            return response(prepare(), withChangedTickets(new Ticket(holder.name, Ticket.DONE)), false);
        });

        request.hold().drop(); // The hold has no work left, but still reserves a thread.
        return new ServiceReply(
                answer.receipts(), answer.status(), Objects.requireNonNullElse(answer.text(), "prepared"));
    }

    /**
     * Calls {@code ending} to end the request's work, and signs the resulting header. If the run has failed by then,
     * this method rolls back and reports the failure instead. Either way, it ends the tracing span.
     */
    private ServiceReply conclude(int status, Supplier<ResponseHeader> ending) {
        try {
            return Timers.uninterrupted(() -> request.sender.trace.span().call(() -> {
                try {
                    ResponseHeader response = ending.get();
                    request.run.throwFailure();
                    return new ServiceReply(sign(response), status, null);
                } catch (RuntimeException e) {
                    request.run.failUnlessFailed("internal-error", "the request could not be finished: " + e, e);
                    return reportFailure(status);
                }
            }));
        } finally {
            // Release the thread that was reserved when the request was admitted. A hold releases its own reservation.
            if (!request.sender.tickets.areUsed()) {
                holder.leaveWithoutHold();
            }
            request.sender.trace.end(
                    request.run.failure() == null
                            ? null
                            : request.run.failure().kind().name(),
                    request.run.failure() != null);
        }
    }

    /** Fails the run if a successful status would mislead the caller. */
    private void checkSuccess(int status) {
        if (handlerError != null && request.run.failure() == null && !isReadOnly()) {
            refuseHiddenFailure(request.run, handlerError, status);
        }
        if (Target.isRedirect(status) && header.forbidsRedirect()) {
            request.run.failUnlessFailed(
                    "redirect",
                    "the handler responded with a redirect, which the caller's HTTP client could follow without seeing"
                            + " its receipts. Call the final URL, or turn off redirects in that client and add the"
                            + " adapter described in docs/guides/java.md#redirects",
                    null);
        }

        // After a failure, such as a timeout, the handler's statements may have been refused.
        if (request.run.failure() == null && !request.hasWorked() && !Target.isRedirectWithoutWork(status)) {
            onNoWork.run();
        }
    }

    static void refuseHiddenFailure(RunState run, Throwable error, int status) {
        run.failUnlessFailed(
                "handler-failed",
                "the handler failed after a write or a callback: it threw "
                        + error.getClass().getName()
                        + ", so its work was rolled back, but the response has status " + status
                        + ". Make the exception handler respond with a status of 400 or more",
                error);
    }

    /** Returns whether the request has nothing to commit (H2). In a hold, the writes of earlier calls do not count. */
    private boolean isReadOnly() {
        if (request.effects.commitSomething() || request.effects.awaitOutcome()) {
            return false;
        }
        return request.hold() != null
                ? request.heldCall.branches().stream().noneMatch(HeldBranch::callHasWritten)
                : !request.branches.haveWritten();
    }

    /** Prepares the request's branches, and returns their receipts together with the receipts from its calls. */
    private List<Receipt> prepare() {
        Branch watched = branchToWatch();
        List<Receipt> receipts = new ArrayList<>();
        try {
            receipts.addAll(request.prepare(watched, handlerIsRunning()));
            request.run.throwFailure();
        } catch (RuntimeException | Error e) {
            // Rolling back prepared branches is safe, because the cluster cannot commit them without their receipts,
            // which will never be sent (A3).
            request.branches.settle(false);
            throw e;
        }
        receipts.addAll(request.run.receipts.all());
        request.close();
        request.run.throwFailure();

        if (watched != null) {
            OutcomeWatcher.watch(request, watched);
        }
        return receipts;
    }

    /** Keeps the branches open for the caller's next call. */
    private ResponseHeader hold() {
        boolean readOnly = isReadOnly();

        Branch watched = branchToWatch();
        for (HeldBranch held : request.heldCall.branches()) {
            held.keepCall(held.branch.equals(watched), handlerIsRunning());
        }

        // This request's branches are not prepared yet, so they have no receipts. Services that it called may have
        // prepared theirs, so check that those branches can commit together.
        request.checkReceipts(List.of());
        request.end();

        return response(request.run.receipts.all(), withChangedTickets(keepStep()), readOnly);
    }

    /**
     * Rolls back a failed call's writes but keeps its branches open. The caller may rely on what the call read, for
     * example by sending a POST after a GET returned 404 (H2).
     */
    private ResponseHeader holdWithoutWrites() {
        request.heldCall.branches().forEach(HeldBranch::undoCall);

        // The handler may have called downstream services before it failed. If those services wrote anything, their
        // work must not commit, so the response omits their tickets and receipts. Their holds are also rolled back now,
        // before the next call can begin new holds in the same services.
        boolean callsHaveWritten = request.effects.commitSomething();
        if (callsHaveWritten) {
            // In a serializable run, the response normally confirms that all reads will be checked for conflicts. Reads
            // in a rolled-back hold cannot be checked, so withhold that confirmation.
            request.confirmation.withhold();
            request.sender.dropHoldsAndLearnReads();
            request.run.throwFailure();
        }
        request.reportRollback(request.effects.takeCallbacks());

        Ticket own = keepStep();
        return response(List.of(), callsHaveWritten ? Stream.ofNullable(own).toList() : withChangedTickets(own), true);
    }

    /** Adds this call to the hold. Returns the new ticket, or null if there is nothing to hold. */
    private Ticket keepStep() {
        Ticket own = request.hold().keep(request.heldCall);
        if (own != null) {
            request.sender.checkTicketCount(request.sender.tickets.latest().size());
        }
        return own;
    }

    /**
     * Selects the branch to poll for the outcome, or returns null if no callback needs the outcome. The cluster does
     * not notify services, so a service learns the outcome by watching one of its prepared branches.
     *
     * <p>A branch that wrote is preferred: it is prepared anyway, whereas a read-only branch may be on a database
     * replica, which cannot prepare.
     */
    private Branch branchToWatch() {
        if (!request.effects.awaitOutcome()) {
            return null;
        }
        return request.branches.all().stream()
                .filter(Branch::isUsable)
                .max(Comparator.comparing(Branch::looksLikeWriter).thenComparing(Branch::hasBegun))
                .orElseThrow(() -> request.run.refuse("wrong-context", CALLBACK_WITHOUT_DATABASE));
    }

    /** Returns whether the request is being finished from inside the handler, as when it flushes the response. */
    private boolean handlerIsRunning() {
        return Context.current() != null && request.equals(Context.current().request());
    }

    /** Rolls back the request, its hold and the holds that it began downstream. Returns a header without receipts. */
    private ResponseHeader rollBack() {
        request.close();
        if (request.hold() != null) {
            request.hold().drop();
        }
        request.sender.dropHolds();
        request.reportRollback(request.effects.takeCallbacks());
        return response(List.of(), List.of(), false).withSerializable(request.confirmsLevel(false));
    }

    /** Rolls back and reports the run's failure. The handler's response is replaced unless it is already an error. */
    private ServiceReply reportFailure(int status) {
        rollBack();

        Failure failure = request.run.failure();
        ConcordatException error = failure.toException(request.run.id, handlerError);
        Admission.logFailure(error);

        String signed = sign(failure.header(request.run.receipts.protectedReads()));
        return status >= 400
                ? new ServiceReply(signed, status, null)
                : new ServiceReply(signed, failure.status(), error.getMessage());
    }

    /** Adds diagnostic information to the header, and signs it. */
    private String sign(ResponseHeader response) {
        // isLeaf tells the caller that any branch in this response belongs to this service. If the run fails because it
        // has two branches in one database, the caller's error message can then name the services involved.
        boolean isLeaf = !request.hasCalled() && request.branches.all().size() <= 1;
        return header.signResponse(response.withService(Objects.requireNonNullElse(holder.name, ""), isLeaf)
                .withUnavailable(request.run.wasUnavailable())
                .withLostWrites(discarded, request.omission.call())
                .toString());
    }

    /** Returns this service's ticket, if any, followed by the tickets that its own calls returned. */
    private List<Ticket> withChangedTickets(Ticket own) {
        return Stream.concat(Stream.ofNullable(own), request.sender.tickets.changed().stream())
                .toList();
    }

    private ResponseHeader response(List<Receipt> receipts, List<Ticket> tickets, boolean readOnly) {
        return new ResponseHeader(
                        ResponseHeader.valueOf(receipts), request.run.receipts.protectedReads(), "", tickets, readOnly)
                .withSerializable(request.confirmsLevel(true));
    }
}
