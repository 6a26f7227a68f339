package io.github.concordattx.spring;

import java.io.IOException;
import java.io.OutputStream;
import java.io.UncheckedIOException;
import org.springframework.http.StreamingHttpOutputMessage;
import org.springframework.http.client.ClientHttpRequest;
import org.springframework.http.client.ClientHttpResponse;
import org.springframework.http.client.support.HttpRequestWrapper;

/**
 * Wraps a request that is sent outside a run, to remove any transaction header that the application copied from an
 * incoming request. With that header, the service would prepare work that is never committed. An interceptor could
 * remove the header too, but would make the client buffer the request body.
 */
final class OutsideHttpRequest extends HttpRequestWrapper implements ClientHttpRequest, StreamingHttpOutputMessage {
    private final ClientHttpRequest request;

    OutsideHttpRequest(ClientHttpRequest request) {
        super(request);
        this.request = request;
    }

    @Override
    public OutputStream getBody() throws IOException {
        return request.getBody();
    }

    @Override
    public void setBody(Body body) {
        if (request instanceof StreamingHttpOutputMessage streaming) {
            streaming.setBody(body);
            return;
        }

        try {
            body.writeTo(request.getBody());
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }

    @Override
    public ClientHttpResponse execute() throws IOException {
        // Although this thread has no run, an interceptor may have handed it a call that belongs to one. Such a call
        // must keep its header, or the service would commit on its own.
        if (!ConcordatInterceptor.takesPart(request)) {
            SpringHeaders.removeCopiedTransaction(request.getHeaders());
        }
        return request.execute();
    }
}
