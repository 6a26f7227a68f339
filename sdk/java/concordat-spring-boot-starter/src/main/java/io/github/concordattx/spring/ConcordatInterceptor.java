package io.github.concordattx.spring;

import io.github.concordattx.Concordat;
import io.github.concordattx.OutgoingCall;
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
 * Lets the calls of a {@code RestClient} or {@code RestTemplate} take part in the run of their thread. You need it only for
 * a client that is neither a bean nor from Spring Boot's builders, if you replace the request factory of such a builder,
 * or if a service answers the client with redirects.
 */
public final class ConcordatInterceptor implements ClientHttpRequestInterceptor {
    private static final String FIRST_CALL = FirstCall.class.getName();

    private static final String BALANCER = ConcordatInterceptor.class.getName() + ".balancer";

    /** The initializer of the clients that take part. */
    static final ClientHttpRequestInitializer BEGIN_CALL = ConcordatInterceptor::beginFirstCall;

    /** The call that began with the creation of a request. A retry of the request finds it taken. */
    private record FirstCall(OutgoingCall call, AtomicBoolean taken) {}

    private final boolean mayFollowRedirects;

    ConcordatInterceptor(boolean mayFollowRedirects) {
        this.mayFollowRedirects = mayFollowRedirects;
        OutgoingCall.registerClient();
    }

    /**
     * Returns the interceptor for a client with a request factory of your own. Turn off redirects in that factory first:
     * the library cannot check it, and the run would commit without the work that came before a redirect. Add it as the last
     * interceptor, because it may send a request again. As with every interceptor, the client then buffers its bodies.
     */
    public static ConcordatInterceptor forFactoryWithoutRedirects() {
        return new ConcordatInterceptor(false);
    }

    /**
     * A client with an interceptor buffers every body, also outside a run. So Spring Boot's clients get only an
     * initializer, and their request factory does the rest; see {@link #switchInRun}.
     */
    @SuppressWarnings({"deprecation", "removal"})
    static void addTo(Object client) {
        OutgoingCall.registerClient();
        if (client instanceof RestClient.Builder builder) {
            builder.requestInitializer(BEGIN_CALL);
        } else {
            ((RestTemplate) client).getClientHttpRequestInitializers().add(BEGIN_CALL);
        }
    }

    /**
     * The application may have replaced the request factory, and Spring does not tell. Then the header still keeps the
     * service from committing alone, and the run fails because nobody has closed this call.
     */
    private static void beginFirstCall(HttpRequest request) {
        OutgoingCall call = takesPart(request) ? null : OutgoingCall.begin();
        if (call != null) {
            request.getAttributes().put(FIRST_CALL, new FirstCall(call, new AtomicBoolean()));
            request.getHeaders()
                    .set(
                            OutgoingCall.TRANSACTION,
                            call.fallbackHeader(request.getMethod().name()));
        }
    }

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
     * Runs the interceptor of Spring Cloud's load balancer. A holding call is sent again until it reaches its holder, so
     * the balancer must choose for each try. It is therefore left to {@link #intercept}, at the end of the chain.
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

            ClientHttpRequestExecution sendOnce =
                    request.getAttributes().get(BALANCER) instanceof ClientHttpRequestInterceptor balancer
                            ? (signed, bytes) -> balancer.intercept(signed, bytes, execution)
                            : execution;
            ClientHttpResponse response = call.send(
                    request.getURI(),
                    request.getMethod().name(),
                    SpringHeaders.toMap(request.getHeaders()),
                    new RestTransport(request, body, sendOnce, mayFollowRedirects));
            return new WatchedResponse(response, call, request.getMethod());
        }
    }

    /** Returns a request factory that has this interceptor only in a run. */
    @SuppressWarnings("unchecked")
    static Object switchInRun(Transports<?> built) {
        Transports<ClientHttpRequestFactory> factories = (Transports<ClientHttpRequestFactory>) built;
        ClientHttpRequestInterceptor join = (request, body, execution) -> takesPart(request)
                ? new ConcordatInterceptor(false)
                        .intercept(request, body, (signed, bytes) -> execute(factories, signed, bytes))
                : execution.execute(request, body);
        ClientHttpRequestFactory inRun = new InterceptingClientHttpRequestFactory(factories.configured, List.of(join));

        return (ClientHttpRequestFactory) (uri, method) -> Concordat.inTransaction()
                ? inRun.createRequest(uri, method)
                : new OutsideHttpRequest(factories.configured.createRequest(uri, method));
    }

    private static ClientHttpResponse execute(
            Transports<ClientHttpRequestFactory> factories, HttpRequest request, byte[] body) throws IOException {
        RestTransport transport = (RestTransport) request.getAttributes().get(RestTransport.ATTRIBUTE);
        transport.wantsRedirects = factories.followsRedirects;

        // This wrapper hands the body to the factory in the same way as after any other interceptor.
        ClientHttpRequest copy = new InterceptingClientHttpRequestFactory(
                        factories.forRun(transport.newConnection), List.of())
                .createRequest(request.getURI(), request.getMethod());
        SpringHeaders.putAll(SpringHeaders.toMap(request.getHeaders()), copy.getHeaders());
        copy.getAttributes().putAll(request.getAttributes());
        copy.getBody().write(body);
        return copy.execute();
    }
}
