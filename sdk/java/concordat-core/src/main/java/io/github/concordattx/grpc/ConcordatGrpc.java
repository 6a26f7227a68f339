package io.github.concordattx.grpc;

import io.github.concordattx.OutgoingCall;
import io.github.concordattx.Route;
import io.github.concordattx.Service;
import io.grpc.ClientInterceptor;
import io.grpc.ServerInterceptor;
import io.grpc.ServerServiceDefinition;
import java.util.Objects;
import java.util.function.Function;

/**
 * Lets unary gRPC calls take part in transactions. This adapter interoperates with Go's concordatgrpc.
 *
 * <pre>{@code
 * ManagedChannel orders = channelBuilder.intercept(ConcordatGrpc.clientInterceptor()).build();
 *
 * Route required = Route.ACCEPT.withIncoming(Route.Incoming.REQUIRE);
 * ConcordatGrpc grpc = new ConcordatGrpc(service, path -> path.startsWith("/shop.Orders/") ? required : null);
 * Server server = serverBuilder.addService(grpc.holdsService()).intercept(grpc.serverInterceptor()).build();
 * }</pre>
 *
 * <p>In Spring Boot, inject the starter's instance, which is configured from {@code concordat.routes}.
 */
public final class ConcordatGrpc {
    private final Service service;
    private final Function<String, Route> routes;

    /**
     * Creates the server-side adapter.
     *
     * @param routes maps a method path, such as {@code /shop.Orders/Create}, to its options, or to null if the method
     *     does not take part
     */
    public ConcordatGrpc(Service service, Function<String, Route> routes) {
        this.service = Objects.requireNonNull(service, "service");
        this.routes = Objects.requireNonNull(routes, "routes");
    }

    /**
     * Returns an interceptor that enlists a channel's calls in the calling thread's run. Add it only to channels that
     * lead to your own services, because any recipient of the signed header can call your services within the
     * transaction.
     *
     * <p>Inside a run, a stub method blocks until the call completes, even on an asynchronous stub. The work of a
     * failed call does not commit, and the run may continue. If the run can no longer commit, the call fails with
     * ABORTED, caused by a {@link io.github.concordattx.ConcordatException}. Streaming calls fail with
     * FAILED_PRECONDITION.
     */
    public static ClientInterceptor clientInterceptor() {
        OutgoingCall.registerClient();
        return new CallInterceptor();
    }

    /**
     * Returns an interceptor that joins callers' transactions. Add it last so that it runs first. In that position, it
     * sees the final status even if another interceptor converts an exception to a status. Running first also lets it
     * keep requests to end a hold from reaching the other interceptors.
     *
     * <p>A handler must respond before it returns. Its work is prepared if the status is OK, and rolled back after any
     * other status or an exception. The interceptor itself fails a call with:
     *
     * <ul>
     *   <li>ABORTED if the handler succeeded despite a conflict or an attempt to open a second branch in one database.
     *   <li>INTERNAL if the handler succeeded, but its work cannot commit for another reason.
     *   <li>PERMISSION_DENIED if the service refuses the transaction.
     *   <li>INVALID_ARGUMENT if the route requires a transaction and the call carries none.
     *   <li>FAILED_PRECONDITION for a streaming call in a transaction.
     * </ul>
     */
    public ServerInterceptor serverInterceptor() {
        return new ServiceInterceptor(service, routes);
    }

    /**
     * Returns the {@code concordat.Holds} service, which callers use to end their
     * {@link io.github.concordattx.Transaction#hold holds} on this server. Its requests are authorized by the
     * transaction's signature, and run no application code.
     */
    public ServerServiceDefinition holdsService() {
        return ServiceInterceptor.holdsService(service);
    }
}
