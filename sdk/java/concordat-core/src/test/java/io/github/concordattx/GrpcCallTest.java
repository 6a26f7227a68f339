package io.github.concordattx;

import static org.assertj.core.api.Assertions.assertThat;

import io.github.concordattx.grpc.ConcordatGrpc;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.io.InputStream;
import java.util.ArrayList;
import java.util.List;
import org.junit.jupiter.api.Test;

class GrpcCallTest {
    private static final class Bytes implements MethodDescriptor.Marshaller<InputStream> {
        @Override
        public InputStream stream(InputStream value) {
            return value;
        }

        @Override
        public InputStream parse(InputStream stream) {
            return stream;
        }
    }

    /** Records the configuration of each call, and fails the call. */
    private static final class RecordingChannel extends Channel {
        final List<String> events = new ArrayList<>();

        @Override
        public <Q, R> ClientCall<Q, R> newCall(MethodDescriptor<Q, R> method, CallOptions options) {
            events.add(options.getCompressor());
            return new ClientCall<>() {
                @Override
                public void start(Listener<R> listener, Metadata headers) {
                    listener.onClose(Status.NOT_FOUND, new Metadata());
                }

                @Override
                public void setMessageCompression(boolean enabled) {
                    events.add("compression " + enabled);
                }

                @Override
                public void sendMessage(Q message) {
                    events.add("message");
                }

                @Override
                public void request(int messages) {}

                @Override
                public void cancel(String message, Throwable cause) {}

                @Override
                public void halfClose() {}
            };
        }

        @Override
        public String authority() {
            return "orders";
        }
    }

    private static List<String> call() {
        MethodDescriptor<InputStream, InputStream> method = MethodDescriptor.newBuilder(new Bytes(), new Bytes())
                .setType(MethodDescriptor.MethodType.UNARY)
                .setFullMethodName("shop.Orders/Create")
                .build();
        RecordingChannel channel = new RecordingChannel();

        ClientCall<InputStream, InputStream> call = ConcordatGrpc.clientInterceptor()
                .interceptCall(method, CallOptions.DEFAULT.withCompression("gzip"), channel);
        call.start(new ClientCall.Listener<>() {}, new Metadata());
        call.setMessageCompression(false);
        call.sendMessage(InputStream.nullInputStream());
        call.halfClose();
        return channel.events;
    }

    @Test
    void aCallKeepsItsCompression() {
        List<String> outside = call();
        assertThat(outside).containsExactly("gzip", "compression false", "message");

        IncomingRequest handler = Fixtures.incoming();
        handler.run(() -> assertThat(call()).isEqualTo(outside));
        Fixtures.requestOf(handler).close();
    }
}
