package io.github.concordattx.grpc;

import io.github.concordattx.OutgoingCall;
import io.github.concordattx.Transport;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.io.InputStream;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;

/** The gRPC wire format shared by all libraries. See "gRPC" in docs/design/libraries/adapters.md. */
final class Wire {
    static final Metadata.Key<String> TRANSACTION = key(OutgoingCall.TRANSACTION);
    static final Metadata.Key<String> RECEIPTS = key(OutgoingCall.RECEIPTS);
    /** Names the method that began a hold, so that a gateway can route the request that ends the hold. */
    static final Metadata.Key<String> FIRST_METHOD = key("concordat-method");

    static final Status STREAM = Status.FAILED_PRECONDITION.withDescription(
            "a stream cannot take part in a transaction; use a unary call, or open it inside Concordat.outside if its"
                    + " work may commit independently [streamed-response]");

    /** An empty message. It encodes to zero bytes, so this adapter needs no Protocol Buffers dependency. */
    enum Empty {
        MESSAGE
    }

    private static final MethodDescriptor.Marshaller<Empty> NO_BYTES = new MethodDescriptor.Marshaller<>() {
        @Override
        public InputStream stream(Empty value) {
            return InputStream.nullInputStream();
        }

        @Override
        public Empty parse(InputStream stream) {
            return Empty.MESSAGE;
        }
    };

    static final MethodDescriptor<Empty, Empty> END_OF_HOLD = MethodDescriptor.newBuilder(NO_BYTES, NO_BYTES)
            .setType(MethodDescriptor.MethodType.UNARY)
            .setFullMethodName("concordat.Holds/End")
            .build();

    /** The gRPC equivalents of the HTTP statuses that have a specific meaning to the library. */
    private static final Map<Integer, Status.Code> CODES = Map.of(
            200, Status.Code.OK,
            400, Status.Code.INVALID_ARGUMENT,
            401, Status.Code.UNAUTHENTICATED,
            403, Status.Code.PERMISSION_DENIED,
            405, Status.Code.UNIMPLEMENTED,
            409, Status.Code.ABORTED,
            421, Status.Code.FAILED_PRECONDITION,
            429, Status.Code.RESOURCE_EXHAUSTED);

    /**
     * Overrides {@link #toHttp} for an application's call, so that the caller's report tells a service that declines
     * (4xx) from one that is broken (5xx). It does not apply to the request that ends a hold, whose status decides
     * whether the run is retried.
     */
    private static final Map<Status.Code, Integer> CALL_STATUSES = Map.of(
            Status.Code.CANCELLED, 499,
            Status.Code.NOT_FOUND, 404,
            Status.Code.ALREADY_EXISTS, 409,
            Status.Code.OUT_OF_RANGE, 400,
            Status.Code.UNIMPLEMENTED, 501);

    private Wire() {}

    static Status toStatus(int httpStatus) {
        return CODES.getOrDefault(httpStatus, Status.Code.INTERNAL).toStatus();
    }

    static int callToHttp(Status status) {
        return CALL_STATUSES.getOrDefault(status.getCode(), toHttp(status));
    }

    static int toHttp(Status status) {
        Status.Code code = status.getCode();
        if (code == Status.Code.UNAVAILABLE || code == Status.Code.DEADLINE_EXCEEDED) {
            return 503; // Report an outage rather than an application error.
        }
        return CODES.entrySet().stream()
                .filter(entry -> entry.getValue() == code)
                .map(Map.Entry::getKey)
                .findAny()
                .orElse(500);
    }

    static Metadata.Key<String> key(String name) {
        return Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER);
    }

    static Transport.Headers headers(Metadata metadata) {
        return name -> {
            List<String> values = new ArrayList<>();
            Iterable<String> found = metadata.getAll(key(name));
            if (found != null) {
                found.forEach(values::add);
            }
            return values;
        };
    }

    static String path(MethodDescriptor<?, ?> method) {
        return "/" + method.getFullMethodName();
    }
}
