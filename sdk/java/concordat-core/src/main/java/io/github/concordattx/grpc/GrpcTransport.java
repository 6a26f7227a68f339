package io.github.concordattx.grpc;

import io.github.concordattx.OutgoingCall;
import io.github.concordattx.Transport;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.Context;
import io.grpc.Deadline;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.io.IOException;
import java.io.InterruptedIOException;
import java.net.URI;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;

/**
 * Sends the requests of one gRPC call. A call may need several requests: if one replica of the service holds the run's
 * open branch, the library resends the call until it reaches that replica. If the call begins a hold, the library keeps
 * this transport, and uses it at the end of the run to ask the service to prepare or roll back.
 */
final class GrpcTransport<Q, R> implements Transport<GrpcTransport.Outcome<R>> {
    /** The complete response to a unary call. The headers and the message may be null. */
    record Outcome<R>(Metadata headers, R message, Status status, Metadata trailers) {
        static <R> Outcome<R> of(Status status) {
            return new Outcome<>(null, null, status, new Metadata());
        }
    }

    private final Channel channel;
    private final MethodDescriptor<Q, R> method;
    private final CallOptions options;
    /** Inherits the deadline and cancellation of the calling handler, if any. */
    private final Context.CancellableContext context = Context.current().withCancellation();

    /**
     * The application's binary metadata. The library handles only text headers, so this class adds the binary ones to
     * each request.
     */
    private final Metadata binaryHeaders = new Metadata();

    private Q request;
    /** False if the application has exempted its message from the call's compression. */
    boolean compressesMessage = true;

    GrpcTransport(Channel channel, MethodDescriptor<Q, R> method, CallOptions options) {
        this.channel = channel;
        this.method = method;
        this.options = options;
    }

    /** Hands the call to the library, which signs it and invokes {@link #send(Message)} for each request. */
    Outcome<R> send(OutgoingCall call, Metadata headers, Q message) throws IOException {
        request = message;
        binaryHeaders.merge(headers);

        Map<String, List<String>> text = new HashMap<>();
        for (String name : headers.keys()) {
            if (!name.endsWith(Metadata.BINARY_HEADER_SUFFIX)) {
                text.put(name, Wire.headers(headers).values(name));
                binaryHeaders.discardAll(Wire.key(name));
            }
        }

        try {
            return call.send(URI.create(Wire.path(method)), "POST", text, this);
        } finally {
            context.close();
        }
    }

    @Override
    public Response<Outcome<R>> send(Message message) throws IOException {
        Metadata headers = new Metadata();
        headers.merge(binaryHeaders);
        message.headers().forEach((name, values) -> values.forEach(value -> headers.put(Wire.key(name), value)));

        Deadline ofRun = Deadline.after(message.timeout().toMillis(), TimeUnit.MILLISECONDS);

        // The only message without a body is the library's request to prepare or roll back the hold.
        Outcome<R> outcome = message.hasBody() ? call(headers, ofRun) : endHold(headers, ofRun);
        int status = message.hasBody() ? Wire.callToHttp(outcome.status) : Wire.toHttp(outcome.status);
        return new Response<>(outcome, status, Wire.headers(outcome.trailers), outcome.status::toString, () -> {});
    }

    void cancel(Throwable cause) {
        context.cancel(cause);
    }

    private Outcome<R> call(Metadata headers, Deadline ofRun) throws IOException {
        Deadline own = options.getDeadline();
        return exchange(context, method, request, headers, own == null ? ofRun : own.minimum(ofRun));
    }

    /**
     * Asks the service to prepare or roll back the hold. The request reuses the credentials and authority of the call
     * that began the hold. It does not inherit that call's deadline or cancellation, because the deadline may have
     * passed, or the call's context may have been cancelled.
     */
    private Outcome<R> endHold(Metadata headers, Deadline ofRun) throws IOException {
        // Name the method that began the hold, so that a gateway can route this request to the same service.
        headers.discardAll(Wire.FIRST_METHOD);
        headers.put(Wire.FIRST_METHOD, Wire.path(method));

        Outcome<?> ended = exchange(context.fork(), Wire.END_OF_HOLD, Wire.Empty.MESSAGE, headers, ofRun);
        // If the channel has been shut down, gRPC returns UNAVAILABLE instead of throwing an exception, so report that
        // status as a transport failure.
        if (ended.status.getCode() == Status.Code.UNAVAILABLE) {
            throw new IOException(ended.status.asException());
        }
        return new Outcome<>(null, null, ended.status, ended.trailers);
    }

    /**
     * Makes a call and runs its callbacks on this thread, as a blocking stub does. Waiting for the channel's executor
     * to run them could deadlock if that executor has no free thread.
     */
    private <A, B> Outcome<B> exchange(
            Context scope, MethodDescriptor<A, B> target, A message, Metadata headers, Deadline deadline)
            throws IOException {
        BlockingQueue<Runnable> callbacks = new LinkedBlockingQueue<>();
        Collector<B> collector = new Collector<>();
        ClientCall<A, B> call;

        Context outer = scope.attach();
        try {
            call = channel.newCall(target, options.withDeadline(deadline).withExecutor(callbacks::add));
            call.start(collector, headers);
            call.request(2); // Allow an unexpected second message, which would block onClose if left unread.
            if (!compressesMessage) {
                call.setMessageCompression(false);
            }
            call.sendMessage(message);
            call.halfClose();
        } finally {
            scope.detach(outer);
        }

        boolean interrupted = false;
        while (collector.outcome == null) {
            try {
                callbacks.take().run();
            } catch (InterruptedException e) {
                interrupted = true;
                call.cancel("the call was interrupted", e);
            }
        }
        if (interrupted) {
            Thread.currentThread().interrupt();
            throw new InterruptedIOException("the call was interrupted [cancelled]");
        }
        return collector.outcome;
    }

    private static final class Collector<B> extends ClientCall.Listener<B> {
        private Metadata headers;
        private B message;
        private int messages;
        private volatile Outcome<B> outcome;

        @Override
        public void onHeaders(Metadata value) {
            headers = value;
        }

        @Override
        public void onMessage(B value) {
            message = value;
            messages++;
        }

        /**
         * Fails the call unless exactly one message arrived. With any other number, the stub reports a failure to the
         * application, so the library must not accept the call's receipts and commit its work.
         */
        @Override
        public void onClose(Status status, Metadata trailers) {
            Status checked = status.isOk() && messages != 1
                    ? Status.INTERNAL.withDescription(
                            "a unary call received " + messages + " messages [internal-error]")
                    : status;
            outcome = new Outcome<>(headers, checked.isOk() ? message : null, checked, trailers);
        }
    }
}
