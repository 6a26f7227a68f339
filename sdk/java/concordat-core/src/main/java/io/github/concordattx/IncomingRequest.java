package io.github.concordattx;

import io.github.concordattx.internal.request.Joined;
import io.github.concordattx.internal.wire.ServiceReply;

/**
 * A request that takes part in its caller's transaction. A server adapter obtains it from {@link Service#join} and
 * invokes the handler through {@link #run}. The adapter must then call {@link #finish} before sending the first byte of
 * the response, even if the handler throws. See {@link io.github.concordattx.servlet.ConcordatFilter} for an example.
 *
 * <p><b>Unstable:</b> this is part of the API for adapters, which may change in any release before 1.0.
 */
public final class IncomingRequest {
    private final Joined incoming;

    /**
     * The response that the adapter must send.
     *
     * @param receipts the value of the {@link OutgoingCall#RECEIPTS} header, or null to omit it. When you send it, also
     *     replace the handler's cache header with {@code Cache-Control: no-store}, because the response may contain
     *     data that never commits
     * @param status the HTTP status
     * @param text a plain-text body that replaces the handler's response, or null to send the handler's response
     */
    public record Reply(String receipts, int status, String text) {}

    IncomingRequest(Joined incoming) {
        this.incoming = incoming;
    }

    /** Runs the handler, or a part of it, in the transaction. An exception counts as {@link #handlerFailed}. */
    public <E extends Throwable> void run(Action<E> handler) throws E {
        incoming.run(handler);
    }

    /** Records the route pattern that the framework matched, so that warnings are logged only once per route. */
    public void matched(String routePattern) {
        incoming.matched(routePattern);
    }

    /**
     * Reports an exception that the framework caught. The request's writes are then rolled back, regardless of the
     * response status.
     */
    public void handlerFailed(Throwable error) {
        incoming.handlerFailed(error);
    }

    /**
     * Prepares or holds the request's work if the status is below 400, and otherwise rolls back its writes. Any later
     * statement or call by the handler fails. Call this method exactly once.
     *
     * @param status the handler's response status, or 0 if the handler threw an exception without responding
     */
    public Reply finish(int status) {
        return toPublic(incoming.finish(status));
    }

    static Reply toPublic(ServiceReply response) {
        return new Reply(response.receipts(), response.status(), response.text());
    }
}
