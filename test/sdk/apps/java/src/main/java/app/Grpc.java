package app;

import com.fasterxml.jackson.databind.JsonNode;
import com.google.protobuf.StringValue;
import io.github.concordattx.Concordat;
import io.github.concordattx.Route;
import io.github.concordattx.Service;
import io.github.concordattx.grpc.ConcordatGrpc;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptors;
import io.grpc.Context;
import io.grpc.Contexts;
import io.grpc.EquivalentAddressGroup;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.NameResolver;
import io.grpc.NameResolverProvider;
import io.grpc.NameResolverRegistry;
import io.grpc.Server;
import io.grpc.ServerCall;
import io.grpc.ServerCallHandler;
import io.grpc.ServerInterceptor;
import io.grpc.ServerServiceDefinition;
import io.grpc.Status;
import io.grpc.StatusOr;
import io.grpc.StatusRuntimeException;
import io.grpc.netty.shaded.io.grpc.netty.NettyChannelBuilder;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.MetadataUtils;
import io.grpc.stub.ServerCalls;
import io.grpc.stub.StreamObserver;
import java.io.IOException;
import java.io.InputStream;
import java.io.UncheckedIOException;
import java.net.InetSocketAddress;
import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicReference;

/** grpc-java. Its method Script/Run is that of the Go application. */
final class Grpc extends Rpc {
    private static final int LARGE = 16 << 20;
    private static final List<String> ROUTES = List.of(
            "Run",
            "Late",
            "Fickle",
            "Default",
            "Idle",
            "Guarded",
            "Headers",
            "Required",
            "Ignored",
            "Refused",
            "Independent",
            "No_read_waits",
            "Serializable",
            "Repeatable-read",
            "Read-committed",
            "Read-uncommitted");

    /** The table of docs/design/libraries/adapters.md, and the statuses that cases expect back. */
    private static final Map<Integer, Status> STATUSES = Map.of(
            400, Status.INVALID_ARGUMENT,
            401, Status.UNAUTHENTICATED,
            403, Status.PERMISSION_DENIED,
            404, Status.NOT_FOUND,
            405, Status.UNIMPLEMENTED,
            409, Status.ABORTED,
            421, Status.FAILED_PRECONDITION,
            429, Status.RESOURCE_EXHAUSTED,
            500, Status.INTERNAL,
            503, Status.UNAVAILABLE);

    private static final Metadata.Key<byte[]> REPORT = Metadata.Key.of("report-bin", Metadata.BINARY_BYTE_MARSHALLER);
    private static final Context.Key<Metadata> HEADERS = Context.key("headers");

    /** Balances between the replicas, and retries after the step fail with 503. */
    private static final Map<String, ?> POLICY = Map.of(
            "loadBalancingConfig",
            List.of(Map.of("round_robin", Map.of())),
            "methodConfig",
            List.of(Map.of(
                    "name",
                    List.of(Map.of()),
                    "retryPolicy",
                    Map.of(
                            "maxAttempts",
                            3.0,
                            "initialBackoff",
                            "0.01s",
                            "maxBackoff",
                            "0.01s",
                            "backoffMultiplier",
                            1.0,
                            "retryableStatusCodes",
                            List.of("UNAVAILABLE")))));

    private static final MethodDescriptor.Marshaller<String> TEXT = new MethodDescriptor.Marshaller<>() {
        @Override
        public InputStream stream(String value) {
            return StringValue.of(value).toByteString().newInput();
        }

        @Override
        public String parse(InputStream stream) {
            try {
                return StringValue.parseFrom(stream).getValue();
            } catch (IOException e) {
                throw new UncheckedIOException(e);
            }
        }
    };

    private static final MethodDescriptor<String, String> END = method("concordat.Holds/End");
    private static final MethodDescriptor<String, String> POST = method("Egress/Post");
    private static final MethodDescriptor<String, String> STREAM = method("Script/Stream").toBuilder()
            .setType(MethodDescriptor.MethodType.SERVER_STREAMING)
            .build();

    private final Map<String, Channel> replicas = new ConcurrentHashMap<>();
    private Server server;
    private Channel toServer;
    private Channel toEgress;

    private static MethodDescriptor<String, String> method(String name) {
        return MethodDescriptor.newBuilder(TEXT, TEXT)
                .setType(MethodDescriptor.MethodType.UNARY)
                .setFullMethodName(name)
                .build();
    }

    private static Metadata.Key<String> key(String name) {
        return Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER);
    }

    private static Route route(String path) {
        String name = path.replaceAll(".*/", "/").toLowerCase(Locale.ROOT);
        return Plain.routeOf(name.matches("/late|/fickle|/stream") ? "/run" : name);
    }

    @Override
    void start(Service service, Variant variant, int threads) throws IOException {
        java.util.logging.Logger.getLogger("")
                .getHandlers()[0]
                .setFilter(record -> Objects.toString(record.getLoggerName()).startsWith("io.github.concordattx."));
        NameResolverRegistry.getDefaultRegistry().register(new Replicas());

        ServerServiceDefinition.Builder scripts = ServerServiceDefinition.builder("Script");
        for (String name : ROUTES) {
            scripts.addMethod(
                    method("Script/" + name),
                    ServerCalls.asyncUnaryCall((script, response) -> serve(variant, name, script, response)));
        }
        scripts.addMethod(
                STREAM,
                ServerCalls.asyncServerStreamingCall((script, response) -> serve(variant, "Run", script, response)));

        ConcordatGrpc grpc = new ConcordatGrpc(service, Grpc::route);
        server = listen().executor(Executors.newFixedThreadPool(threads))
                .addService(scripts.build())
                .addService(grpc.holdsService())
                .intercept(new Guard())
                .intercept(grpc.serverInterceptor())
                .build()
                .start();
        toServer = connect(address()).build();

        Server egress = listen().addService(ServerServiceDefinition.builder("Egress")
                        .addMethod(POST, Grpc::toHttp)
                        .build())
                .addService(ServerServiceDefinition.builder("concordat.Holds")
                        .addMethod(END, Grpc::toHttp)
                        .build())
                .build()
                .start();
        toEgress = connect("127.0.0.1:" + egress.getPort())
                .intercept(ConcordatGrpc.clientInterceptor())
                .build();
    }

    private static NettyServerBuilder listen() {
        return NettyServerBuilder.forAddress(new InetSocketAddress("127.0.0.1", 0))
                .maxInboundMessageSize(LARGE)
                .maxInboundMetadataSize(LARGE);
    }

    private static NettyChannelBuilder connect(String target) {
        return NettyChannelBuilder.forTarget(target)
                .usePlaintext()
                .maxInboundMessageSize(LARGE)
                .maxInboundMetadataSize(LARGE);
    }

    private static void serve(Variant variant, String name, String script, StreamObserver<String> response) {
        Variant.Response result = serve(
                variant,
                "/" + name.toLowerCase(Locale.ROOT),
                HEADERS.get().containsKey(key(TRANSACTION)),
                script.startsWith("[") ? "{\"steps\": " + script + "}" : script);

        if (result.status() >= 400) {
            response.onError(status(result.status()).asRuntimeException(report(result.status(), result.body())));
        } else if (!name.equals("Late")) {
            response.onNext(result.body());
            response.onCompleted();
        }
        if (name.equals("Fickle")) { // as when @Transactional cannot commit
            throw new IllegalStateException("failed after the response");
        }
    }

    private static Status status(int http) {
        return http < 400 ? Status.OK : STATUSES.getOrDefault(http == 502 || http == 504 ? 503 : http, Status.UNKNOWN);
    }

    private static Metadata report(int status, String body) {
        Metadata trailers = new Metadata();
        trailers.put(REPORT, pack(status, body).getBytes(StandardCharsets.UTF_8));
        return trailers;
    }

    /** The application's authentication, which would reject the end of a hold. */
    private static final class Guard implements ServerInterceptor {
        @Override
        public <Q, R> ServerCall.Listener<Q> interceptCall(
                ServerCall<Q, R> call, Metadata headers, ServerCallHandler<Q, R> next) {
            String name = call.getMethodDescriptor().getFullMethodName();
            if (!name.startsWith("Script/")
                    || (name.endsWith("/Guarded") && !"Bearer secret".equals(headers.get(key("authorization"))))) {
                call.close(Status.UNAUTHENTICATED, new Metadata());
                return new ServerCall.Listener<>() {};
            }
            return Contexts.interceptCall(Context.current().withValue(HEADERS, headers), call, headers, next);
        }
    }

    private static ServerCall.Listener<String> toHttp(ServerCall<String, String> call, Metadata headers) {
        call.request(1);
        return new ServerCall.Listener<>() {
            @Override
            public void onMessage(String script) {
                Reply reply;
                try {
                    boolean endsHold = call.getMethodDescriptor() == END;
                    reply = sendOverHttp(name -> headers.get(key(name)), endsHold ? null : script);
                } catch (IOException | InterruptedException e) {
                    call.close(Status.UNAVAILABLE.withDescription(e.toString()), new Metadata());
                    return;
                }

                Metadata trailers = reply.status() < 400 ? new Metadata() : report(reply.status(), reply.body());
                reply.receipts().forEach(value -> trailers.put(key(RECEIPTS), value));
                if (reply.status() < 400) {
                    call.sendHeaders(new Metadata());
                    call.sendMessage(reply.body());
                }
                call.close(
                        status(reply.status())
                                .withDescription(reply.body()
                                        .substring(
                                                0, Math.min(2000, reply.body().length()))),
                        trailers);
            }
        };
    }

    @Override
    String address() {
        return "127.0.0.1:" + server.getPort();
    }

    private static Channel withHeaders(Channel channel, Map<String, String> headers) {
        Metadata metadata = new Metadata();
        headers.forEach((name, value) -> metadata.put(key(name), value));
        return ClientInterceptors.intercept(channel, MetadataUtils.newAttachHeadersInterceptor(metadata));
    }

    @Override
    Variant.Response call(String url, Map<String, String> headers, String body) {
        Channel channel = withHeaders(withHeaders(toEgress, headers), Map.of(URL, url, TRANSACTION, "copied"));
        try {
            // A callback or a background step outlives the context of its handler.
            return Context.current()
                    .fork()
                    .call(() -> new Variant.Response(
                            200, ClientCalls.blockingUnaryCall(channel, POST, CallOptions.DEFAULT, body)));
        } catch (Exception e) {
            return responseIn((RuntimeException) e);
        }
    }

    private static Variant.Response responseIn(RuntimeException e) {
        Metadata trailers = Status.trailersFromThrowable(e);
        if (trailers == null || !trailers.containsKey(REPORT)) {
            throw e;
        }
        return unpack(new String(trailers.get(REPORT), StandardCharsets.UTF_8));
    }

    @Override
    Variant.Response callDirectly(JsonNode step) throws Exception {
        String addresses = String.join(
                ",", step.path("to").valueStream().map(JsonNode::asText).toList());
        Channel channel = replicas.computeIfAbsent(
                addresses,
                all -> connect("replicas:///" + all)
                        .defaultServiceConfig(POLICY)
                        .intercept(ConcordatGrpc.clientInterceptor())
                        .build());
        CallOptions options = step.has("deadline")
                ? CallOptions.DEFAULT.withDeadlineAfter(step.get("deadline").asLong(), TimeUnit.MILLISECONDS)
                : CallOptions.DEFAULT;
        String script = step.has("steps") ? step.get("steps").toString() : "[]";

        try {
            String how = step.path("how").asText("Run");
            return new Variant.Response(
                    200,
                    switch (how) {
                        case "stream" ->
                            ClientCalls.blockingServerStreamingCall(channel, STREAM, options, script)
                                    .next();
                        case "future" -> callAsynchronously(channel.newCall(method("Script/Run"), options), script);
                        default -> ClientCalls.blockingUnaryCall(channel, method("Script/" + how), options, script);
                    });
        } catch (ExecutionException e) {
            return responseIn((RuntimeException) e.getCause());
        } catch (RuntimeException e) {
            return responseIn(e);
        }
    }

    /** The callback must run in the transaction. */
    private static String callAsynchronously(ClientCall<String, String> call, String script) throws Exception {
        CompletableFuture<String> result = new CompletableFuture<>();
        ClientCalls.asyncUnaryCall(call, script, new StreamObserver<>() {
            @Override
            public void onNext(String report) {
                result.complete(Concordat.inTransaction() ? report : "{\"results\": [\"lost\"]}");
            }

            @Override
            public void onError(Throwable error) {
                result.completeExceptionally(error);
            }

            @Override
            public void onCompleted() {}
        });
        return result.get();
    }

    @Override
    Reply forward(String route, Map<String, String> headers, String body) {
        String name = ROUTES.stream()
                .filter(candidate -> ("/" + candidate).equalsIgnoreCase(route))
                .findAny()
                .orElse("Refused");
        AtomicReference<Metadata> trailers = new AtomicReference<>();
        Channel channel = ClientInterceptors.intercept(
                withHeaders(toServer, headers),
                MetadataUtils.newCaptureMetadataInterceptor(new AtomicReference<>(), trailers));

        Variant.Response response;
        try {
            response = new Variant.Response(
                    200,
                    ClientCalls.blockingUnaryCall(
                            channel, route == null ? END : method("Script/" + name), CallOptions.DEFAULT, body));
        } catch (StatusRuntimeException e) {
            int status = STATUSES.entrySet().stream()
                    .filter(entry -> entry.getValue().getCode() == e.getStatus().getCode())
                    .mapToInt(Map.Entry::getKey)
                    .findAny()
                    .orElse(500);
            response =
                    trailers.get().containsKey(REPORT) ? responseIn(e) : new Variant.Response(status, e.getMessage());
        }

        List<String> receipts = new ArrayList<>();
        if (trailers.get().containsKey(key(RECEIPTS))) {
            trailers.get().getAll(key(RECEIPTS)).forEach(receipts::add);
        }
        return new Reply(response.status(), response.body(), receipts);
    }

    /** Resolves replicas:///HOST:PORT,HOST:PORT. */
    private static final class Replicas extends NameResolverProvider {
        @Override
        public NameResolver newNameResolver(URI target, NameResolver.Args arguments) {
            List<EquivalentAddressGroup> addresses = Arrays.stream(
                            target.getPath().substring(1).split(","))
                    .map(address -> new InetSocketAddress("127.0.0.1", Integer.parseInt(address.replaceAll(".*:", ""))))
                    .map(EquivalentAddressGroup::new)
                    .toList();
            return new NameResolver() {
                @Override
                public String getServiceAuthority() {
                    return "script";
                }

                @Override
                public void start(Listener2 listener) {
                    listener.onResult(ResolutionResult.newBuilder()
                            .setAddressesOrError(StatusOr.fromValue(addresses))
                            .build());
                }

                @Override
                public void shutdown() {}
            };
        }

        @Override
        public String getDefaultScheme() {
            return "replicas";
        }

        @Override
        protected boolean isAvailable() {
            return true;
        }

        @Override
        protected int priority() {
            return 0;
        }
    }
}
