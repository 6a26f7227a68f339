package io.github.concordattx.spring;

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

/** Sends the requests of one call of a {@code RestClient} or {@code RestTemplate}. */
final class RestTransport implements Transport<ClientHttpResponse> {
    /** The attribute by which the request factory finds the transport of a request. */
    static final String ATTRIBUTE = RestTransport.class.getName();

    /** Spring Boot's request factory sets this, because only it knows what the application has configured. */
    volatile boolean wantsRedirects;

    volatile boolean newConnection;

    private final HttpRequest original;
    private final byte[] body;
    private final ClientHttpRequestExecution execution;
    private final boolean mayFollowRedirects;

    RestTransport(HttpRequest original, byte[] body, ClientHttpRequestExecution execution, boolean mayFollowRedirects) {
        this.mayFollowRedirects = mayFollowRedirects;
        this.original = original;
        this.body = body;
        this.execution = execution;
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

    /** The original stays as it is, because an outer interceptor may retry it. */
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
