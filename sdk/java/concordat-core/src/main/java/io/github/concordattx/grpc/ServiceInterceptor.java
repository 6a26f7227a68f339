package io.github.concordattx.grpc;

import io.github.concordattx.Concordat;
import io.github.concordattx.IncomingRequest;
import io.github.concordattx.Route;
import io.github.concordattx.Service;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.ServerCall;
import io.grpc.ServerCallHandler;
import io.grpc.ServerInterceptor;
import io.grpc.ServerServiceDefinition;
import io.grpc.Status;
import java.util.ArrayList;
import java.util.List;
import java.util.function.Function;

/** Joins the transaction of a call, and runs any other call as outside work. */
final class ServiceInterceptor implements ServerInterceptor {
    private final Service service;
    private final Function<String, Route> routes;

    ServiceInterceptor(Service service, Function<String, Route> routes) {
        this.service = service;
        this.routes = routes;
    }

    static ServerServiceDefinition holdsService(Service service) {
        return ServerServiceDefinition.builder(Wire.END_OF_HOLD.getServiceName())
                .addMethod(Wire.END_OF_HOLD, (call, headers) -> endHold(service, call, headers))
                .build();
    }

    @Override
    @SuppressWarnings("unchecked") // The name of the method tells its types.
    public <Q, R> ServerCall.Listener<Q> interceptCall(
            ServerCall<Q, R> call, Metadata headers, ServerCallHandler<Q, R> next) {
        MethodDescriptor<Q, R> method = call.getMethodDescriptor();
        if (method.getFullMethodName().equals(Wire.END_OF_HOLD.getFullMethodName())) {
            return endHold(service, (ServerCall<Q, Wire.Empty>) call, headers);
        }

        Route route = routes.apply(Wire.path(method));
        boolean isIgnored = route != null && route.incoming() == Route.Incoming.IGNORE;
        if (!headers.containsKey(Wire.TRANSACTION) || isIgnored) {
            return serveWithoutTransaction(route, call, headers, next);
        }
        if (method.getType() != MethodDescriptor.MethodType.UNARY) {
            call.close(Wire.STREAM, new Metadata());
            return new ServerCall.Listener<>() {};
        }

        call.request(2); // The handler reports a second message as an error.
        return new InTransaction<>(route, call, headers, next);
    }

    private static <Q> ServerCall.Listener<Q> endHold(
            Service service, ServerCall<Q, Wire.Empty> call, Metadata headers) {
        call.request(1);
        return new ServerCall.Listener<>() {
            @Override
            public void onHalfClose() {
                try {
                    service.endHold(null, "OPTIONS", Wire.headers(headers));
                    call.close(Status.INVALID_ARGUMENT.withDescription("this method only ends a hold"), new Metadata());
                } catch (Service.Answered answered) {
                    if (answered.reply().status() < 400) {
                        call.sendHeaders(new Metadata());
                        call.sendMessage(Wire.Empty.MESSAGE);
                    }
                    close(call, answered.reply());
                }
            }
        };
    }

    /** Sends an answer of the library's own. */
    static void close(ServerCall<?, ?> call, IncomingRequest.Reply reply) {
        Metadata trailers = new Metadata();
        if (reply.receipts() != null) {
            trailers.put(Wire.RECEIPTS, reply.receipts());
        }
        Status status = Wire.toStatus(reply.status());
        call.close(status.isOk() ? status : status.withDescription(reply.text()), trailers);
    }

    private <Q, R> ServerCall.Listener<Q> serveWithoutTransaction(
            Route route, ServerCall<Q, R> call, Metadata headers, ServerCallHandler<Q, R> next) {
        headers.discardAll(Wire.TRANSACTION);
        try {
            service.join(route, "POST", Wire.path(call.getMethodDescriptor()), name -> List.of());
        } catch (Service.Answered required) {
            close(call, required.reply());
            return new ServerCall.Listener<>() {};
        }
        return new OutsideWork<>(Concordat.callOutside(() -> next.startCall(call, headers)));
    }

    /** A strict data source must know each event of the call as part of an ordinary request. */
    private static final class OutsideWork<Q> extends ServerCall.Listener<Q> {
        private final ServerCall.Listener<Q> handler;

        OutsideWork(ServerCall.Listener<Q> handler) {
            this.handler = handler;
        }

        @Override
        public void onMessage(Q message) {
            Concordat.outside(() -> handler.onMessage(message));
        }

        @Override
        public void onHalfClose() {
            Concordat.outside(handler::onHalfClose);
        }

        @Override
        public void onCancel() {
            Concordat.outside(handler::onCancel);
        }

        @Override
        public void onComplete() {
            Concordat.outside(handler::onComplete);
        }

        @Override
        public void onReady() {
            Concordat.outside(handler::onReady);
        }
    }

    /**
     * gRPC delivers each event of a call on any thread, and may never deliver the next. So this waits for the whole request,
     * and then joins, runs the later interceptors and the handler, and finishes, all in one event.
     */
    private final class InTransaction<Q, R> extends ServerCall.Listener<Q> {
        private final Route route;
        private final ServerCall<Q, R> call;
        private final Metadata headers;
        private final ServerCallHandler<Q, R> next;
        private final List<Q> messages = new ArrayList<>();
        private ServerCall.Listener<Q> handler = new ServerCall.Listener<>() {};

        InTransaction(Route route, ServerCall<Q, R> call, Metadata headers, ServerCallHandler<Q, R> next) {
            this.route = route;
            this.call = call;
            this.headers = headers;
            this.next = next;
        }

        @Override
        public void onMessage(Q message) {
            messages.add(message);
        }

        @Override
        public void onHalfClose() {
            String path = Wire.path(call.getMethodDescriptor());
            IncomingRequest incoming;
            try {
                incoming = service.join(route, "POST", path, Wire.headers(headers));
            } catch (Service.Answered answered) {
                close(call, answered.reply());
                return;
            }
            incoming.matched(path);

            // If the handler passed its metadata on, the next service would prepare work that nobody commits.
            headers.discardAll(Wire.TRANSACTION);

            BufferedCall<Q, R> buffered = new BufferedCall<>(call);
            try {
                incoming.run(() -> runHandler(buffered));
            } catch (RuntimeException | Error e) {
                // gRPC would answer with the same status, but without the trailer that reports a conflict.
                buffered.close(Status.UNKNOWN.withDescription("Application error processing RPC"), new Metadata());
                throw e;
            } finally {
                buffered.release(incoming);
            }
        }

        private void runHandler(BufferedCall<Q, R> buffered) {
            handler = next.startCall(buffered, headers);
            messages.forEach(handler::onMessage);
            handler.onHalfClose();

            if (!buffered.isClosed() && !BufferedCall.isCancelledNow()) {
                String problem = "an asynchronous response cannot take part in a transaction, and work on its other"
                        + " thread may have committed alone. Do the work on the method's thread, and respond"
                        + " before the method returns";
                Concordat.setRollbackOnly(problem);
                buffered.close(Status.INTERNAL.withDescription(problem), new Metadata());
            }
        }

        @Override
        public void onCancel() {
            Concordat.outside(handler::onCancel);
        }

        @Override
        public void onComplete() {
            Concordat.outside(handler::onComplete);
        }
    }
}
