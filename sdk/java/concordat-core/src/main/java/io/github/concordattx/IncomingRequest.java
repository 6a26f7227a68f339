package io.github.concordattx;

import io.github.concordattx.internal.request.Joined;
import io.github.concordattx.internal.wire.ServiceReply;

/**
 * A request that takes part in its caller's transaction. The adapter of a server gets it from {@link Service#join},
 * runs the handler through {@link #run}, and calls {@link #finish} before it sends the first byte of the response, also
 * after an exception. {@link io.github.concordattx.servlet.ConcordatFilter} is such an adapter.
 *
 * <p><b>Unstable:</b> this is part of the API for adapters, which may change in any release before 1.0.
 */
public final class IncomingRequest {
    private final Joined incoming;

    /**
     * What the adapter must send.
     *
     * @param receipts the value of the header {@link OutgoingCall#RECEIPTS}, or null for no header. Send it with {@code
     *     Cache-Control: no-store} instead of the handler's value, because a response may show data that never commits
     * @param status the HTTP status
     * @param text null to send the handler's response; otherwise the plain text that replaces it
     */
    public record Reply(String receipts, int status, String text) {}

    IncomingRequest(Joined incoming) {
        this.incoming = incoming;
    }

    /** Runs the handler, or a part of it, in the transaction. An exception counts as {@link #handlerFailed}. */
    public <E extends Throwable> void run(Action<E> handler) throws E {
        incoming.run(handler);
    }

    /** Reports the pattern that the framework's router has matched, so that a warning is logged once for each. */
    public void matched(String routePattern) {
        incoming.matched(routePattern);
    }

    /** Reports an exception that the framework has caught. None of the request's writes then commit, whatever its status. */
    public void handlerFailed(Throwable error) {
        incoming.handlerFailed(error);
    }

    /**
     * Prepares or holds the request's work if its status is below 400, and otherwise undoes its writes. Later statements and
     * calls of the handler fail. Call it exactly once.
     *
     * @param status the status of the handler's response, or 0 if it has thrown an exception and has no response
     */
    public Reply finish(int status) {
        return toPublic(incoming.finish(status));
    }

    static Reply toPublic(ServiceReply response) {
        return new Reply(response.receipts(), response.status(), response.text());
    }
}
