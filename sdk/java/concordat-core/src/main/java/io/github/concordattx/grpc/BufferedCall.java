package io.github.concordattx.grpc;

import io.github.concordattx.IncomingRequest;
import io.grpc.Context;
import io.grpc.ForwardingServerCall;
import io.grpc.Metadata;
import io.grpc.ServerCall;
import io.grpc.Status;
import java.util.ArrayList;
import java.util.List;

/**
 * Buffers a gRPC response until the handler returns. A {@code @Transactional} handler responds before its local
 * transaction commits, and that commit may still fail.
 */
final class BufferedCall<Q, R> extends ForwardingServerCall.SimpleForwardingServerCall<Q, R> {
    // The buffered response is guarded by {@code this}, because an asynchronous handler responds on another thread.
    private Metadata headers;
    private final List<R> messages = new ArrayList<>();
    private Status status;
    private Metadata trailers;

    BufferedCall(ServerCall<Q, R> call) {
        super(call);
    }

    /**
     * Returns whether the call has been cancelled. This checks the gRPC context, because the call object reports a
     * cancellation or deadline only after the handler returns.
     */
    static boolean isCancelledNow() {
        return Context.current().isCancelled();
    }

    @Override
    public synchronized void sendHeaders(Metadata value) {
        headers = value;
    }

    @Override
    public synchronized void sendMessage(R message) {
        messages.add(message);
    }

    /** Records the status. The first failure wins, even if it follows a success. */
    @Override
    public synchronized void close(Status value, Metadata valueTrailers) {
        if (status == null || status.isOk()) {
            status = value;
            trailers = valueTrailers;
        }
    }

    synchronized boolean isClosed() {
        return status != null;
    }

    /** Prepares, holds or rolls back the work, and sends the response with its receipts. */
    synchronized void release(IncomingRequest incoming) {
        if (status == null || isCancelledNow()) {
            close(Status.CANCELLED, new Metadata());
        }

        IncomingRequest.Reply reply = incoming.finish(Wire.toHttp(status));

        // A reply with text is an error from the library, which replaces the handler's response.
        if (reply.text() != null) {
            ServiceInterceptor.close(delegate(), reply);
            return;
        }

        if (headers != null) {
            super.sendHeaders(headers);
        }
        if (status.isOk()) {
            messages.forEach(super::sendMessage);
        }

        // A handler that propagates a downstream error also propagates its trailers, so replace any receipts in them.
        Metadata withReceipts = new Metadata();
        withReceipts.merge(trailers);
        withReceipts.discardAll(Wire.RECEIPTS);
        withReceipts.put(Wire.RECEIPTS, reply.receipts());
        super.close(status, withReceipts);
    }
}
