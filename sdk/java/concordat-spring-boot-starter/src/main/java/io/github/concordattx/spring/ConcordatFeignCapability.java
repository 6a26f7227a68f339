package io.github.concordattx.spring;

import feign.Capability;
import feign.Client;
import feign.InvocationHandlerFactory;
import feign.Request;
import io.github.concordattx.OutgoingCall;
import io.github.concordattx.Transport;
import io.github.concordattx.spring.internal.support.DestinationCheck;
import java.io.IOException;
import java.io.InputStream;
import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.util.Collection;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.TimeUnit;

/**
 * Enlists a Feign client's calls in the calling thread's run. This capability is added to every {@code @FeignClient}
 * automatically, and then allows only the hosts in {@code concordat.destinations} in a run. Add it to other clients
 * with {@code Feign.builder().addCapability}.
 */
public final class ConcordatFeignCapability implements Capability {
    private final DestinationCheck destinations;

    /**
     * Creates a capability for a client that you build yourself.
     *
     * @param destinations the hosts that a run may call besides those that cannot be public, each as a host, {@code
     *     HOST:PORT}, {@code *.DOMAIN} or a URL. Name only your own services, because they receive the signed header
     * @throws IllegalArgumentException if a destination is malformed
     */
    public ConcordatFeignCapability(String... destinations) {
        this(DestinationCheck.ofAdapter("the constructor of ConcordatFeignCapability", destinations));
    }

    ConcordatFeignCapability(DestinationCheck destinations) {
        this.destinations = destinations;
    }

    @Override
    public Client enrich(Client client) {
        OutgoingCall.registerClient();
        return (request, options) -> {
            try (OutgoingCall call = OutgoingCall.begin()) {
                if (call == null) {
                    return client.execute(outside(request), options);
                }

                URI uri = URI.create(request.url());
                destinations.check(call, uri);

                String method = request.httpMethod().name();
                feign.Response response =
                        call.send(uri, method, request.headers(), new FeignTransport(client, request, options));
                return watch(response, call, method);
            }
        };
    }

    /** Prevents a transactional call from being sent if a circuit breaker has moved it off the run's thread. */
    @Override
    public InvocationHandlerFactory enrich(InvocationHandlerFactory factory) {
        return (target, methods) -> new FeignThreadCheck(factory, target, methods);
    }

    /**
     * Wraps a streamed response body so that read errors are reported to the library. By the time the body is read, the
     * library has accepted the receipts. If an error went unreported, the service's writes would commit even though the
     * application saw the call fail.
     */
    private static feign.Response watch(feign.Response response, OutgoingCall call, String method) throws IOException {
        feign.Response.Body body = response.body();
        boolean hasArrived = body == null || body.isRepeatable();
        if (hasArrived) {
            return response;
        }

        try {
            InputStream watched = new WatchedBody(body.asInputStream(), call, method, headers(response));
            return response.toBuilder().body(watched, body.length()).build();
        } catch (IOException e) {
            call.bodyFailed(e);
            response.close();
            throw e;
        }
    }

    private static Transport.Headers headers(feign.Response response) {
        return name -> List.copyOf(response.headers().getOrDefault(name, List.of()));
    }

    /**
     * Removes any transaction header that the application copied into a request outside a run. With that header, the
     * service would prepare work that is never committed.
     */
    private static Request outside(Request request) {
        Map<String, Collection<String>> headers = new LinkedHashMap<>(request.headers());
        boolean wasCopied = headers.keySet().removeIf(OutgoingCall.TRANSACTION::equalsIgnoreCase);
        return wasCopied
                ? Request.create(
                        request.httpMethod(),
                        request.url(),
                        headers,
                        request.body(),
                        request.charset(),
                        request.requestTemplate())
                : request;
    }

    /**
     * Sends the requests of one call. Feign's redirects are disabled, because a redirect response can carry receipts.
     * The library follows redirects itself if the application's options ask for that.
     */
    private record FeignTransport(Client client, Request original, Request.Options options)
            implements Transport<feign.Response> {
        @Override
        public boolean wantsRedirects() {
            return options.isFollowRedirects();
        }

        @Override
        public Response<feign.Response> send(Message message) throws IOException {
            Map<String, Collection<String>> headers = new LinkedHashMap<>(message.headers());

            // The library asks for a new connection when pooled connections keep reaching a replica that is busy or
            // does not have the run's hold. Closing those connections lets the load balancer choose again.
            if (message.newConnection()) {
                headers.put("Connection", List.of("close"));
            }
            Request request = Request.create(
                    Request.HttpMethod.valueOf(message.method()),
                    message.uri().toString(),
                    headers,
                    message.hasBody() ? original.body() : null,
                    original.charset(),
                    original.requestTemplate());

            // Feign's default client ignores interrupts, so only the read timeout stops a call from outlasting its run.
            long left = message.timeout().toMillis();
            long readTimeout = options.readTimeoutMillis() == 0 ? left : Math.min(left, options.readTimeoutMillis());
            Request.Options withoutRedirects = new Request.Options(
                    options.connectTimeout(), options.connectTimeoutUnit(), readTimeout, TimeUnit.MILLISECONDS, false);

            feign.Response response = client.execute(request, withoutRedirects);
            return new Response<>(response, response.status(), headers(response), () -> bodyPrefix(response), response);
        }

        /** Returns the beginning of the body, for an error message. */
        private static String bodyPrefix(feign.Response response) throws IOException {
            return response.body() == null
                    ? ""
                    : new String(response.body().asInputStream().readNBytes(2000), StandardCharsets.UTF_8);
        }
    }
}
