package io.github.concordattx.spring;

import io.github.concordattx.OutgoingCall;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import org.springframework.http.HttpHeaders;
import org.springframework.http.HttpMethod;
import org.springframework.http.HttpStatusCode;
import org.springframework.http.client.ClientHttpResponse;

/** A response of a {@code RestClient} or {@code RestTemplate} with a {@link WatchedBody}. */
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

        // A buffered body has arrived already, and the application may ask for it again to read it twice.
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
