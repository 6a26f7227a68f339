package io.github.concordattx.spring;

import io.github.concordattx.Concordat;
import io.github.concordattx.OutgoingCall;
import java.io.IOException;
import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Supplier;
import org.springframework.http.HttpHeaders;
import org.springframework.http.HttpMethod;
import org.springframework.http.HttpRequest;
import org.springframework.http.client.ClientHttpRequestExecution;
import org.springframework.http.client.ClientHttpRequestFactory;
import org.springframework.http.client.ClientHttpRequestInterceptor;
import org.springframework.http.client.ClientHttpResponse;
import org.springframework.http.client.InterceptingClientHttpRequestFactory;
import org.springframework.http.client.support.HttpRequestWrapper;
import org.springframework.web.client.RestClient;
import org.springframework.web.client.RestTemplate;

/**
 * Lets the calls of a {@code RestClient} or {@code RestTemplate} take part in the run of their thread. A client from
 * Spring Boot's builders needs it only if you replace its request factory.
 */
public final class ConcordatInterceptor implements ClientHttpRequestInterceptor {
    /** The attribute of a request that has its {@link OutgoingCall}. */
    private static final String CALL = OutgoingCall.class.getName();

    private static final String FIRST_CALL = FirstCall.class.getName();

    /** The call that began with the creation of a request. A retry of the request finds it taken. */
    private record FirstCall(OutgoingCall call, AtomicBoolean taken) {}

    private ConcordatInterceptor() {}

    /**
     * Returns the interceptor for a client with a request factory of your own. Turn off redirects in that factory first:
     * the library cannot check it, and the run would commit without the work that came before a redirect. As with every
     * interceptor, the client then buffers the bodies of its requests.
     */
    public static ConcordatInterceptor forFactoryWithoutRedirects() {
        return new ConcordatInterceptor();
    }

    /**
     * A client with an interceptor buffers every body, also outside a run. So Spring Boot's clients get only an
     * initializer, and their request factory does the rest; see {@link #switchInRun}.
     */
    @SuppressWarnings({"deprecation", "removal"})
    static void addTo(Object client) {
        if (client instanceof RestClient.Builder builder) {
            builder.requestInitializer(ConcordatInterceptor::beginFirstCall);
        } else {
            ((RestTemplate) client).getClientHttpRequestInitializers().add(ConcordatInterceptor::beginFirstCall);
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
            request.getHeaders().set(OutgoingCall.TRANSACTION, call.header());
        }
    }

    static boolean takesPart(HttpRequest request) {
        return request.getAttributes().containsKey(FIRST_CALL)
                || request.getAttributes().containsKey(CALL);
    }

    private static OutgoingCall takeCall(HttpRequest request) {
        return request.getAttributes().get(FIRST_CALL) instanceof FirstCall first && !first.taken.getAndSet(true)
                ? first.call
                : OutgoingCall.begin();
    }

    @Override
    public ClientHttpResponse intercept(HttpRequest request, byte[] body, ClientHttpRequestExecution execution)
            throws IOException {
        boolean installedTwice = request.getAttributes().containsKey(CALL);
        OutgoingCall call = installedTwice ? null : takeCall(request);
        if (call == null) {
            if (!installedTwice) {
                removeCopiedHeader(request.getHeaders());
            }
            return execution.execute(request, body);
        }

        try (call) {
            request.getAttributes().put(CALL, call);
            request.getHeaders().set(OutgoingCall.TRANSACTION, call.header());
            return receive(call, request.getURI(), execution.execute(request, body));
        } finally {
            request.getAttributes().remove(CALL); // An outer interceptor may retry the request.
        }
    }

    /** An empty list sends nothing. HttpHeaders.remove has different signatures in Spring 6 and 7. */
    static void removeCopiedHeader(HttpHeaders headers) {
        if (headers.getFirst(OutgoingCall.TRANSACTION) != null) {
            headers.put(OutgoingCall.TRANSACTION, new ArrayList<>());
        }
    }

    private static ClientHttpResponse receive(OutgoingCall call, URI uri, ClientHttpResponse response)
            throws IOException {
        try {
            List<String> receipts = response.getHeaders().getValuesAsList(OutgoingCall.RECEIPTS);
            call.receive(uri, response.getStatusCode().value(), receipts, () -> start(response));
            return response;
        } catch (IOException | RuntimeException e) {
            response.close();
            throw e;
        }
    }

    private static String start(ClientHttpResponse response) {
        try {
            return new String(response.getBody().readNBytes(2000), StandardCharsets.UTF_8);
        } catch (IOException e) {
            return "";
        }
    }

    /**
     * Returns a request factory that has this interceptor only in a run.
     *
     * @param twin the same factory without redirects, or null if the factory itself follows none
     */
    static Object switchInRun(Object factory, Supplier<Object> twin) {
        ClientHttpRequestFactory plain = (ClientHttpRequestFactory) factory;
        ClientHttpRequestInterceptor join = (request, body, execution) -> takesPart(request)
                ? new ConcordatInterceptor().intercept(request, body, execution)
                : execution.execute(request, body);
        ClientHttpRequestFactory inRun = twin == null
                ? new InterceptingClientHttpRequestFactory(plain, List.of(join))
                : new InterceptingClientHttpRequestFactory(
                        (uri, method) -> ((ClientHttpRequestFactory) twin.get()).createRequest(uri, method),
                        List.of(join, ConcordatInterceptor::follow));

        return (ClientHttpRequestFactory) (uri, method) -> Concordat.isActive()
                ? inRun.createRequest(uri, method)
                : new LocalHttpRequest(plain.createRequest(uri, method));
    }

    private static ClientHttpResponse follow(HttpRequest first, byte[] body, ClientHttpRequestExecution execution)
            throws IOException {
        Redirects redirects = new Redirects(first.getURI(), first.getMethod().name());
        HttpRequest request = new HttpRequestWrapper(first) {
            @Override
            public URI getURI() {
                return redirects.uri();
            }

            @Override
            public HttpMethod getMethod() {
                return HttpMethod.valueOf(redirects.method());
            }
        };

        while (true) {
            ClientHttpResponse response = execution.execute(request, redirects.keepsBody() ? body : new byte[0]);
            int status = response.getStatusCode().value();
            String location = response.getHeaders().getFirst(HttpHeaders.LOCATION);
            if (!Redirects.isRedirect(status, location)) {
                return response;
            }

            try (response) {
                if (first.getAttributes().get(CALL) instanceof OutgoingCall call) {
                    receive(call, redirects.uri(), response);
                    call.follow();
                }
            }
            redirects.follow(status, location);
            if (!redirects.keepsBody()) {
                request.getHeaders().setContentLength(0);
            }
        }
    }
}
