package io.github.concordattx.http;

import io.github.concordattx.Transport;
import java.io.ByteArrayOutputStream;
import java.io.Closeable;
import java.io.IOException;
import java.io.InterruptedIOException;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublisher;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse;
import java.net.http.HttpResponse.BodyHandler;
import java.net.http.HttpResponse.BodySubscribers;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Flow;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicReference;
import java.util.stream.Stream;

/**
 * Sends the HTTP requests for a single call made through a {@link ConcordatHttpClient}.
 *
 * <p>One call can take several requests, because the library follows redirects and resends the call until it reaches
 * the replica that holds the run's open branch. The request body must therefore be repeatable, and only the final
 * response may reach the application's body handler.
 */
final class HttpClientTransport<T> implements Transport<HttpResponse<T>> {
    /**
     * The size limit for buffering a request body, in bytes. If the declared content length exceeds this limit, each
     * request reads the body from its publisher again. A publisher that cannot repeat the body supplies fewer bytes
     * than it declared, so the HTTP client fails the request.
     */
    private static final long MAX_BUFFERED = 16 << 20;

    private final ConcordatHttpClient clients;
    private final HttpRequest request;
    private final BodyHandler<T> handler;
    private BodyPublisher body;

    HttpClientTransport(ConcordatHttpClient clients, HttpRequest request, BodyHandler<T> handler) {
        this.clients = clients;
        this.request = request;
        this.handler = handler;
    }

    @Override
    public boolean wantsRedirects() {
        return clients.followRedirects() != HttpClient.Redirect.NEVER;
    }

    @Override
    public Response<HttpResponse<T>> send(Message message) throws IOException {
        // The library handles some responses itself, such as a redirect or a service's refusal to join the transaction.
        // These must not reach the application's body handler, which may write a file or expect JSON. Read their bodies
        // as text instead, for use in error messages.
        AtomicReference<String> text = new AtomicReference<>("");
        BodyHandler<T> choice = head -> message.isInternal().test(head.statusCode(), head.headers()::allValues)
                ? BodySubscribers.mapping(BodySubscribers.ofString(StandardCharsets.UTF_8), read -> {
                    text.set(read);
                    return null;
                })
                : handler.apply(head);

        try {
            HttpResponse<T> response =
                    clients.withoutRedirects(message.newConnection()).send(build(message), choice);
            return new Response<>(
                    response, response.statusCode(), response.headers()::allValues, text::get, () -> discard(response));
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            throw new InterruptedIOException("the call was interrupted [cancelled]");
        }
    }

    private HttpRequest build(Message message) throws IOException, InterruptedException {
        Duration timeout = request.timeout()
                .filter(own -> own.compareTo(message.timeout()) < 0)
                .orElse(message.timeout());
        HttpRequest.Builder builder = HttpRequest.newBuilder(request, (name, value) -> false)
                .uri(message.uri())
                .timeout(timeout);
        message.headers().forEach((name, values) -> values.forEach(value -> builder.header(name, value)));

        if (!message.hasBody()) {
            builder.method(message.method(), BodyPublishers.noBody()).expectContinue(false);
        } else if (request.bodyPublisher().isPresent()) {
            if (body == null) {
                body = repeatable(request.bodyPublisher().get(), timeout);
            }
            builder.method(message.method(), body);
        }
        return builder.build();
    }

    /** Buffers the body for resending. A stream-backed publisher would silently send an empty body the second time. */
    private static BodyPublisher repeatable(BodyPublisher publisher, Duration timeout)
            throws IOException, InterruptedException {
        if (publisher.contentLength() > MAX_BUFFERED) {
            return publisher;
        }

        Collector collector = new Collector(new ByteArrayOutputStream(), new CompletableFuture<>());
        publisher.subscribe(collector);
        try {
            return BodyPublishers.ofByteArray(collector.result.get(timeout.toMillis(), TimeUnit.MILLISECONDS));
        } catch (ExecutionException | TimeoutException e) {
            throw new IOException("cannot read the request body", e);
        }
    }

    private static void discard(HttpResponse<?> response) throws IOException {
        if (response.body() instanceof Closeable stream) {
            stream.close();
        } else if (response.body() instanceof Stream<?> lines) {
            lines.close();
        }
    }

    private record Collector(ByteArrayOutputStream bytes, CompletableFuture<byte[]> result)
            implements Flow.Subscriber<ByteBuffer> {
        @Override
        public void onSubscribe(Flow.Subscription subscription) {
            subscription.request(Long.MAX_VALUE);
        }

        @Override
        public void onNext(ByteBuffer buffer) {
            byte[] chunk = new byte[buffer.remaining()];
            buffer.get(chunk);
            bytes.writeBytes(chunk);
        }

        @Override
        public void onError(Throwable error) {
            result.completeExceptionally(error);
        }

        @Override
        public void onComplete() {
            result.complete(bytes.toByteArray());
        }
    }
}
