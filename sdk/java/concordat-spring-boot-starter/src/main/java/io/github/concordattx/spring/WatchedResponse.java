package io.github.concordattx.spring;

import io.github.concordattx.OutgoingCall;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import org.springframework.http.HttpHeaders;
import org.springframework.http.HttpMethod;
import org.springframework.http.HttpStatusCode;
import org.springframework.http.client.ClientHttpResponse;

/** A {@code RestClient} or {@code RestTemplate} response whose body is wrapped in a {@link WatchedBody}. */
final class WatchedResponse implements ClientHttpResponse {
    private final ClientHttpResponse response;
    private final OutgoingCall call;
    private final HttpMethod method;
    private InputStream watched;

    WatchedResponse(ClientHttpResponse response, OutgoingCall call, HttpMethod method) {
        this.response = response;
        this.call = call;
        this.method = method;
    }

    @Override
    public InputStream getBody() throws IOException {
        if (watched != null) {
            return watched;
        }

        InputStream body;
        try {
            body = response.getBody();
        } catch (IOException | RuntimeException e) {
            call.bodyFailed(e);
            throw e;
        }

        // Do not wrap or cache a buffered body. It has fully arrived, and the application may want to reread it.
        if (body instanceof ByteArrayInputStream) {
            return body;
        }
        watched = new WatchedBody(body, call, method.name(), SpringHeaders.view(getHeaders()));
        return watched;
    }

    @Override
    public HttpStatusCode getStatusCode() throws IOException {
        return response.getStatusCode();
    }

    @Override
    public String getStatusText() throws IOException {
        return response.getStatusText();
    }

    @Override
    public HttpHeaders getHeaders() {
        return response.getHeaders();
    }

    @Override
    public void close() {
        response.close();
    }
}
