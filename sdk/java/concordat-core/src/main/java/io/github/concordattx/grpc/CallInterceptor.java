package io.github.concordattx.grpc;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.OutgoingCall;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptor;
import io.grpc.ClientInterceptors;
import io.grpc.ForwardingClientCall;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.StatusException;
import java.io.IOException;
import java.util.Objects;
import java.util.concurrent.Executor;

/**
 * Enlists a channel's calls in the current thread's run.
 *
 * <p>The interceptor adds the signed transaction header to each unary call, and collects the service's receipts from
 * the trailers. Streaming calls cannot take part.
 */
final class CallInterceptor implements ClientInterceptor {
    @Override
    public <Q, R> ClientCall<Q, R> interceptCall(MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
        OutgoingCall call;
        try {
            call = OutgoingCall.begin();
        } catch (ConcordatException e) {
            return failed(forbidden(e));
        }

        if (call == null) {
            return withoutTransaction(next.newCall(method, options));
        }
        if (method.getType() != MethodDescriptor.MethodType.UNARY) {
            call.close();
            return failed(Wire.STREAM);
        }
        return new CallInRun<>(call, new GrpcTransport<>(next, method, options), options.getExecutor());
    }

    private static Status forbidden(ConcordatException e) {
        return Status.ABORTED.withDescription(e.getMessage()).withCause(e);
    }

    private static <Q, R> ClientCall<Q, R> failed(Status status) {
        return new ClientInterceptors.CheckedForwardingClientCall<>(null) {
            @Override
            protected void checkedStart(Listener<R> listener, Metadata headers) throws StatusException {
                throw status.asException();
            }
        };
    }

    /**
     * Wraps a call made outside a run, to strip any transaction header that the application copied from an incoming
     * request. The header would make the service prepare work that is never committed.
     */
    private static <Q, R> ClientCall<Q, R> withoutTransaction(ClientCall<Q, R> call) {
        return new ForwardingClientCall.SimpleForwardingClientCall<>(call) {
            @Override
            public void start(Listener<R> listener, Metadata headers) {
                headers.discardAll(Wire.TRANSACTION);
                super.start(listener, headers);
            }
        };
    }

    /**
     * Buffers the request so that it can be resent, and blocks in {@link #halfClose} until the response arrives. An
     * asynchronous stub's callbacks therefore run on the application's thread, inside the transaction. If they ran on
     * one of the channel's threads, their database work would commit outside the transaction.
     */
    private static final class CallInRun<Q, R> extends ClientCall<Q, R> {
        private final OutgoingCall call;
        private final GrpcTransport<Q, R> transport;
        private final Executor callbacks;
        private Metadata headers;
        private Q request;

        // This field and those below it are guarded by {@code this}.
        private Listener<R> listener;
        private GrpcTransport.Outcome<R> outcome;
        /**
         * Whether {@link #halfClose} has started sending. From then on, only that method sets {@code outcome}, even if
         * the call is cancelled.
         */
        private boolean isSending;
        /** Whether the listener has requested a message. gRPC's flow control forbids delivering one earlier. */
        private boolean wantsMessage;

        private boolean delivered;

        CallInRun(OutgoingCall call, GrpcTransport<Q, R> transport, Executor callbacks) {
            this.call = call;
            this.transport = transport;
            this.callbacks = Objects.requireNonNullElse(callbacks, Runnable::run);
        }

        @Override
        public synchronized void start(Listener<R> listener, Metadata headers) {
            this.listener = listener;
            this.headers = headers;
        }

        @Override
        public void request(int messages) {
            synchronized (this) {
                wantsMessage |= messages > 0;
            }
            deliver();
        }

        @Override
        public void setMessageCompression(boolean enabled) {
            transport.compressesMessage = enabled;
        }

        @Override
        public void sendMessage(Q message) {
            request = message;
        }

        @Override
        public void halfClose() {
            synchronized (this) {
                if (outcome != null) {
                    return; // The call was cancelled.
                }
                isSending = true;
            }

            GrpcTransport.Outcome<R> result;
            try (call) {
                result = transport.send(call, headers, request);
            } catch (ConcordatException e) {
                result = GrpcTransport.Outcome.of(forbidden(e));
            } catch (IOException e) {
                result = GrpcTransport.Outcome.of(
                        Status.CANCELLED.withDescription(e.getMessage()).withCause(e));
            }

            synchronized (this) {
                outcome = result;
            }
            deliver();
        }

        /**
         * Cancels the call. If the response has already arrived, it is still delivered. In that case, the service's
         * work will commit with the run, so the application must not see the call as failed.
         */
        @Override
        public void cancel(String message, Throwable cause) {
            transport.cancel(cause);
            synchronized (this) {
                if (isSending || outcome != null) {
                    return;
                }
                outcome = GrpcTransport.Outcome.of(
                        Status.CANCELLED.withDescription(message).withCause(cause));
            }
            call.close();
            deliver();
        }

        /**
         * Passes the response to the listener exactly once, as soon as the response has arrived and the listener is
         * ready.
         */
        private void deliver() {
            Listener<R> receiver;
            GrpcTransport.Outcome<R> result;
            synchronized (this) {
                receiver = listener;
                result = outcome;
                if (delivered || receiver == null || result == null || (result.message() != null && !wantsMessage)) {
                    return;
                }
                delivered = true;
            }

            callbacks.execute(() -> {
                if (result.headers() != null) {
                    receiver.onHeaders(result.headers());
                }
                if (result.message() != null) {
                    receiver.onMessage(result.message());
                }
                receiver.onClose(result.status(), result.trailers());
            });
        }
    }
}
