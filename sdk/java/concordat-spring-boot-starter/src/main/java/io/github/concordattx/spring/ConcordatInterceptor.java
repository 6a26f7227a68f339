package io.github.concordattx.spring;

import io.github.concordattx.Concordat;
import io.github.concordattx.OutgoingCall;
import io.github.concordattx.spring.internal.support.DestinationCheck;
import io.github.concordattx.spring.internal.support.Destinations;
import java.io.IOException;
import java.util.List;
import java.util.concurrent.atomic.AtomicBoolean;
import org.springframework.http.HttpRequest;
import org.springframework.http.client.ClientHttpRequest;
import org.springframework.http.client.ClientHttpRequestExecution;
import org.springframework.http.client.ClientHttpRequestFactory;
import org.springframework.http.client.ClientHttpRequestInitializer;
import org.springframework.http.client.ClientHttpRequestInterceptor;
import org.springframework.http.client.ClientHttpResponse;
import org.springframework.http.client.InterceptingClientHttpRequestFactory;
import org.springframework.web.client.RestClient;
import org.springframework.web.client.RestTemplate;

/**
 * Enlists the calls of a {@code RestClient} or {@code RestTemplate} in the calling thread's run.
 *
 * <p>Inside a run, the library must see every redirect, because a redirect response can carry the receipts for work
 * that the service has already done. The client's request factory therefore must not follow redirects itself.
 *
 * <p>A client takes part automatically if it is a bean or was created by one of Spring Boot's builders. In a run, such
 * a client may call only the hosts in {@code concordat.destinations}. In the following cases, add this interceptor
 * yourself with {@link #forFactoryWithoutRedirects}:
 *
 * <ul>
 *   <li>You create a client some other way.
 *   <li>You replace the request factory in one of Spring Boot's builders.
 *   <li>A service responds with redirects.
 * </ul>
 *
 * <p>By adding the interceptor, you declare that you have disabled redirects in the request factory. This matters in
 * the last case: if the factory might follow a redirect, the library tells the service to fail instead of redirecting.
 */
public final class ConcordatInterceptor implements ClientHttpRequestInterceptor {
    /** The name of the request attribute that holds the {@link FirstCall}. */
    private static final String FIRST_CALL = FirstCall.class.getName();

    /** The request attribute that holds the load balancer's interceptor, if {@link #balance} has deferred it. */
    private static final String BALANCER = ConcordatInterceptor.class.getName() + ".balancer";

    /** Marks the interceptors through which the starter's request factories apply this one. */
    interface Joining extends ClientHttpRequestInterceptor {}

    /** The request initializer installed on every client that takes part in transactions. */
    record BeginCall(Destinations destinations) implements ClientHttpRequestInitializer {
        @Override
        public void initialize(ClientHttpRequest request) {
            beginFirstCall(request, destinations);
        }
    }

    /**
     * Holds the {@link OutgoingCall} that tracks the first attempt to send a request. {@link BeginCall} begins this
     * call when the request is created, and the interceptor takes it over when the request is sent. If an outer
     * interceptor retries the request, each retry begins a new call.
     */
    private record FirstCall(OutgoingCall call, AtomicBoolean taken) {}

    /** Whether the request factory might follow redirects. If so, services are told to fail rather than redirect. */
    private final boolean mayFollowRedirects;

    /** The check for a request that {@link BeginCall} has not seen, or null if the starter has added this interceptor. */
    private final DestinationCheck destinations;

    ConcordatInterceptor(boolean mayFollowRedirects) {
        this(mayFollowRedirects, null);
    }

    private ConcordatInterceptor(boolean mayFollowRedirects, DestinationCheck destinations) {
        this.mayFollowRedirects = mayFollowRedirects;
        this.destinations = destinations;
        OutgoingCall.registerClient();
    }

    /**
     * Returns the interceptor for a client with a custom request factory. You must disable redirects in that factory
     * first. The library cannot verify that you have done so. If the factory follows a redirect, the run commits
     * without the work that the service did before redirecting, and the signed header can reach another host.
     *
     * <p>Add this as the last interceptor, because it may resend requests. Like any interceptor, it makes the client
     * buffer request bodies.
     *
     * @param destinations the hosts that a run may call besides those that cannot be public, each as a host, {@code
     *     HOST:PORT}, {@code *.DOMAIN} or a URL. Name only your own services, because they receive the signed header. For a
     *     bean, or a client that a bean builds, {@code concordat.destinations} applies instead
     * @throws IllegalArgumentException if a destination is malformed
     */
    public static ConcordatInterceptor forFactoryWithoutRedirects(String... destinations) {
        return new ConcordatInterceptor(false, DestinationCheck.ofAdapter("forFactoryWithoutRedirects", destinations));
    }

    /**
     * Adds the request initializer to a Spring Boot client. Adding an interceptor would make the client buffer bodies
     * even outside a run, so the request factory applies the interceptor instead; see {@link #switchInRun}.
     */
    @SuppressWarnings({"deprecation", "removal"})
    static void addTo(Object client, Destinations destinations) {
        OutgoingCall.registerClient();
        if (client instanceof RestClient.Builder builder) {
            builder.requestInitializer(new BeginCall(destinations));
        } else {
            ((RestTemplate) client).getClientHttpRequestInitializers().add(new BeginCall(destinations));
        }
    }

    /**
     * Begins the call as soon as the request is created, and gives the request a provisional transaction header.
     *
     * <p>This is a safety net. If the application replaces Spring Boot's request factory, the interceptor inside that
     * factory never runs. The provisional header then prevents the service from committing on its own. The run fails
     * too, because the call begun here is still open when the run ends.
     */
    private static void beginFirstCall(ClientHttpRequest request, Destinations destinations) {
        OutgoingCall call = takesPart(request) ? null : OutgoingCall.begin();
        if (call != null) {
            destinations.check(call, request.getURI());
            if (Redirects.bypassesLibrary(request)) {
                throw call.refuse(RestTransport.UNKNOWN_FACTORY);
            }
            request.getAttributes().put(FIRST_CALL, new FirstCall(call, new AtomicBoolean()));
            request.getHeaders().set(OutgoingCall.TRANSACTION, OutgoingCall.FALLBACK_HEADER);
        }
    }

    /** Returns whether the request already belongs to a call in a run. */
    static boolean takesPart(HttpRequest request) {
        return request.getAttributes().containsKey(FIRST_CALL)
                || request.getAttributes().containsKey(RestTransport.ATTRIBUTE);
    }

    private static OutgoingCall takeCall(HttpRequest request) {
        return request.getAttributes().get(FIRST_CALL) instanceof FirstCall first && !first.taken.getAndSet(true)
                ? first.call
                : OutgoingCall.begin();
    }

    /**
     * Runs Spring Cloud's load-balancing interceptor. If the run uses holds, balancing is deferred to
     * {@link #intercept}. That method resends a call until it reaches the replica with the open branch, so it must run
     * the load balancer again for each attempt.
     */
    static ClientHttpResponse balance(
            ClientHttpRequestInterceptor balancer, HttpRequest request, byte[] body, ClientHttpRequestExecution rest)
            throws IOException {
        boolean willHold = request.getAttributes().get(FIRST_CALL) instanceof FirstCall first
                && first.call.isHolding()
                && !request.getAttributes().containsKey(RestTransport.ATTRIBUTE);
        if (!willHold) {
            return balancer.intercept(request, body, rest);
        }

        request.getAttributes().put(BALANCER, balancer);
        return rest.execute(request, body);
    }

    @Override
    public ClientHttpResponse intercept(HttpRequest request, byte[] body, ClientHttpRequestExecution execution)
            throws IOException {
        boolean installedTwice = request.getAttributes().containsKey(RestTransport.ATTRIBUTE);
        if (installedTwice) {
            return execution.execute(request, body);
        }

        try (OutgoingCall call = takeCall(request)) {
            if (call == null) {
                SpringHeaders.removeCopiedTransaction(request.getHeaders());
                return execution.execute(request, body);
            }

            if (destinations != null && !takesPart(request)) {
                destinations.check(call, request.getURI());
            }

            ClientHttpRequestExecution sendOnce =
                    request.getAttributes().get(BALANCER) instanceof ClientHttpRequestInterceptor balancer
                            ? (signed, bytes) -> balancer.intercept(signed, bytes, execution)
                            : execution;
            ClientHttpResponse response = call.send(
                    request.getURI(),
                    request.getMethod().name(),
                    SpringHeaders.toMap(request.getHeaders()),
                    new RestTransport(call, request, body, sendOnce, mayFollowRedirects));
            return new WatchedResponse(response, call, request.getMethod());
        }
    }

    /**
     * Wraps Spring Boot's request factory. The wrapper applies this interceptor inside a run, and uses the configured
     * factory directly outside a run.
     */
    @SuppressWarnings("unchecked")
    static Object switchInRun(Transports<?> built) {
        Transports<ClientHttpRequestFactory> factories = (Transports<ClientHttpRequestFactory>) built;
        Joining join = (request, body, execution) -> takesPart(request)
                ? new ConcordatInterceptor(false)
                        .intercept(request, body, (signed, bytes) -> execute(factories, signed, bytes))
                : execution.execute(request, body);
        ClientHttpRequestFactory inRun = new InterceptingClientHttpRequestFactory(factories.configured, List.of(join));

        ClientHttpRequestFactory choice = (uri, method) -> Concordat.inTransaction()
                ? inRun.createRequest(uri, method)
                : new OutsideHttpRequest(factories.configured.createRequest(uri, method));
        return factories.withClassOfConfigured(ClientHttpRequestFactory.class, choice);
    }

    /** Sends a signed request through a copy of Spring Boot's request factory that does not follow redirects. */
    private static ClientHttpResponse execute(
            Transports<ClientHttpRequestFactory> factories, HttpRequest request, byte[] body) throws IOException {
        // If the configured factory would have followed redirects, the library must follow them in its place.
        RestTransport transport = RestTransport.of(request);
        transport.wantsRedirects = factories.followsRedirects;
        return send(factories.forRun(transport.newConnection), request, body);
    }

    static ClientHttpResponse send(ClientHttpRequestFactory factory, HttpRequest request, byte[] body)
            throws IOException {
        // Even without interceptors, this wrapper is useful: it passes the buffered body to the factory exactly as
        // Spring does at the end of an interceptor chain.
        ClientHttpRequest copy = new InterceptingClientHttpRequestFactory(factory, List.of())
                .createRequest(request.getURI(), request.getMethod());
        SpringHeaders.putAll(SpringHeaders.toMap(request.getHeaders()), copy.getHeaders());
        copy.getAttributes().putAll(request.getAttributes());
        copy.getBody().write(body);
        return copy.execute();
    }
}
