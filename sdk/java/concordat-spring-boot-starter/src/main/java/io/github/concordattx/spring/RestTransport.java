package io.github.concordattx.spring;

import io.github.concordattx.OutgoingCall;
import io.github.concordattx.Transport;
import java.io.IOException;
import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.util.HashMap;
import java.util.Map;
import org.springframework.http.HttpHeaders;
import org.springframework.http.HttpMethod;
import org.springframework.http.HttpRequest;
import org.springframework.http.client.ClientHttpRequestExecution;
import org.springframework.http.client.ClientHttpResponse;
import org.springframework.http.client.support.HttpRequestWrapper;

/**
 * Sends the requests for one {@code RestClient} or {@code RestTemplate} call.
 *
 * <p>One call can take several requests, because the library follows redirects itself, and resends a call that reached
 * a busy replica or a replica without the run's hold.
 */
final class RestTransport implements Transport<ClientHttpResponse> {
    /** The request attribute through which the request factory finds this transport. */
    static final String ATTRIBUTE = RestTransport.class.getName();

    static final String UNKNOWN_FACTORY =
            "this client has a custom request factory, which could carry the transaction's signed header through a"
                    + " redirect, so the call was not sent. Turn off redirects there, and add"
                    + " ConcordatInterceptor.forFactoryWithoutRedirects() as the last interceptor [redirect]";

    /**
     * Whether the library should follow redirects on the application's behalf. The wrapper around the request factory
     * sets this while sending, because only that wrapper knows the application's setting.
     */
    volatile boolean wantsRedirects;

    /**
     * Tells the request factory's wrapper to avoid pooled connections, because they keep reaching the wrong replica.
     */
    volatile boolean newConnection;

    private final OutgoingCall call;
    private final HttpRequest original;
    private final byte[] body;
    private final ClientHttpRequestExecution execution;
    /**
     * Whether a custom request factory might follow redirects itself, which would lose the receipts that they carry.
     */
    private final boolean mayFollowRedirects;

    RestTransport(
            OutgoingCall call,
            HttpRequest original,
            byte[] body,
            ClientHttpRequestExecution execution,
            boolean mayFollowRedirects) {
        this.call = call;
        this.mayFollowRedirects = mayFollowRedirects;
        this.original = original;
        this.body = body;
        this.execution = execution;
    }

    /** Returns the transport that is sending a signed request. */
    static RestTransport of(HttpRequest signed) {
        return (RestTransport) signed.getAttributes().get(ATTRIBUTE);
    }

    /** Takes over the redirects of the request that is about to be sent, or refuses the call. */
    void noteRedirects(Redirects.Result result) {
        if (result == Redirects.Result.UNKNOWN) {
            throw call.refuse(UNKNOWN_FACTORY);
        }
        wantsRedirects = result == Redirects.Result.TURNED_OFF;
    }

    @Override
    public boolean wantsRedirects() {
        return wantsRedirects;
    }

    @Override
    public boolean mayFollowRedirects() {
        return mayFollowRedirects;
    }

    @Override
    public Response<ClientHttpResponse> send(Message message) throws IOException {
        newConnection = message.newConnection();
        ClientHttpResponse response = execution.execute(toRequest(message), message.hasBody() ? body : new byte[0]);
        try {
            return new Response<>(
                    response,
                    response.getStatusCode().value(),
                    SpringHeaders.view(response.getHeaders()),
                    () -> new String(response.getBody().readNBytes(2000), StandardCharsets.UTF_8),
                    response);
        } catch (IOException | RuntimeException e) {
            response.close();
            throw e;
        }
    }

    /** Builds a new request instead of modifying the original, which an outer interceptor may retry. */
    private HttpRequest toRequest(Message message) {
        HttpHeaders headers = new HttpHeaders();
        SpringHeaders.putAll(message.headers(), headers);
        if (message.newConnection()) {
            headers.setConnection("close");
        }

        Map<String, Object> attributes = new HashMap<>(original.getAttributes());
        attributes.put(ATTRIBUTE, this);

        return new HttpRequestWrapper(original) {
            @Override
            public URI getURI() {
                return message.uri();
            }

            @Override
            public HttpMethod getMethod() {
                return HttpMethod.valueOf(message.method());
            }

            @Override
            public HttpHeaders getHeaders() {
                return headers;
            }

            @Override
            public Map<String, Object> getAttributes() {
                return attributes;
            }
        };
    }
}
