package io.github.concordattx.spring;

import io.github.concordattx.Concordat;
import io.github.concordattx.OutgoingCall;
import java.io.IOException;
import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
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
 * Lets the calls of a {@code RestClient} or {@code RestTemplate} take part in the run of their thread. Spring Boot's
 * builders have it already. Add it to a client that you create without them, and turn off redirects in its request
 * factory: the receipts of a redirect that the factory follows are lost.
 */
public final class ConcordatInterceptor implements ClientHttpRequestInterceptor {
    /** The attribute of a request that has its {@link OutgoingCall}. */
    private static final String CALL = OutgoingCall.class.getName();

    @SuppressWarnings({"deprecation", "removal"})
    static void addTo(Object client) {
        if (client instanceof RestClient.Builder builder) {
            builder.requestInterceptor(new ConcordatInterceptor());
        } else {
            ((RestTemplate) client).getInterceptors().add(new ConcordatInterceptor());
        }
    }

    @Override
    public ClientHttpResponse intercept(HttpRequest request, byte[] body, ClientHttpRequestExecution execution)
            throws IOException {
        boolean installedTwice = request.getAttributes().containsKey(CALL);
        OutgoingCall call = installedTwice ? null : OutgoingCall.begin();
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

    /** Combines a request factory that follows redirects with its twin that does not. */
    static Object switchInRun(Object factory, Supplier<Object> twin) {
        ClientHttpRequestFactory inRun = new InterceptingClientHttpRequestFactory(
                (uri, method) -> ((ClientHttpRequestFactory) twin.get()).createRequest(uri, method),
                List.of(ConcordatInterceptor::follow));
        return (ClientHttpRequestFactory) (uri, method) ->
                (Concordat.isActive() ? inRun : (ClientHttpRequestFactory) factory).createRequest(uri, method);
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
