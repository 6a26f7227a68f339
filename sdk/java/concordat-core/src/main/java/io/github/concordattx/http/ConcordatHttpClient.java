package io.github.concordattx.http;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.OutgoingCall;
import java.io.IOException;
import java.io.InterruptedIOException;
import java.net.Authenticator;
import java.net.CookieHandler;
import java.net.ProxySelector;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.net.http.HttpResponse.BodyHandler;
import java.net.http.HttpResponse.PushPromiseHandler;
import java.net.http.WebSocket;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.function.Consumer;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLParameters;

/**
 * Wraps an {@link HttpClient} so that its calls take part in the calling thread's run. These calls are bounded by the
 * run's timeout, and throw a {@link ConcordatException} if the response means that the run cannot commit. Closing the
 * wrapper closes the underlying client. In a run with holds, keep it open until the transaction has ended.
 *
 * <p>Inside a run, the library follows redirects itself, because a redirect response may carry receipts. If the client
 * is configured to follow redirects, calls go through a copy of the client that has redirects disabled. A
 * client does not reveal its {@code localAddress} or {@code priority}, so a copy has the defaults.
 */
public final class ConcordatHttpClient extends HttpClient {
    private final HttpClient client;
    private final Destinations destinations;
    private final SpareClients<HttpClient> spares;
    /** A copy of the client with redirects disabled, or null until one is needed. */
    private HttpClient twin;
    /** Whether the application has shut down the client. No further copy may then be used in its place. */
    private boolean isShutDown;

    /**
     * Wraps a client. In a run, a call to any host that is neither private nor a destination fails before it is sent.
     *
     * @param destinations the hosts that a run may call besides those that cannot be public, each as a host, {@code
     *     HOST:PORT}, {@code *.DOMAIN} or a URL. Name only your own services, because they receive the signed header
     * @throws IllegalArgumentException if a destination is malformed
     */
    public ConcordatHttpClient(HttpClient client, String... destinations) {
        this.client = Objects.requireNonNull(client, "client");
        this.destinations = new Destinations(destinations);
        spares = new SpareClients<>(() -> SpareClients.copyWithoutRedirects(client));
        OutgoingCall.registerClient();
    }

    @Override
    public <T> HttpResponse<T> send(HttpRequest request, BodyHandler<T> body) throws IOException, InterruptedException {
        try (OutgoingCall call = OutgoingCall.begin()) {
            return call == null ? client.send(outside(request), body) : sendInRun(call, request, body);
        } catch (InterruptedIOException e) {
            if (Thread.interrupted()) {
                throw new InterruptedException(e.getMessage());
            }
            throw e;
        }
    }

    @Override
    public <T> CompletableFuture<HttpResponse<T>> sendAsync(HttpRequest request, BodyHandler<T> body) {
        return sendAsync(request, body, null);
    }

    /** Sends a request asynchronously. Inside a run, server push promises are rejected. */
    @Override
    @SuppressWarnings("FutureReturnValueIgnored")
    public <T> CompletableFuture<HttpResponse<T>> sendAsync(
            HttpRequest request, BodyHandler<T> body, PushPromiseHandler<T> pushes) {
        OutgoingCall call = OutgoingCall.begin();
        if (call == null) {
            return client.sendAsync(outside(request), body, pushes);
        }

        // The call needs its own thread, because sendInRun blocks: it may wait for the run's other calls, follow
        // redirects or resend the request.
        CompletableFuture<HttpResponse<T>> result = new CompletableFuture<>();
        Thread sender = new Thread(
                () -> {
                    try (call) {
                        result.complete(sendInRun(call, request, body));
                    } catch (Throwable e) {
                        result.completeExceptionally(e);
                    }
                },
                "concordat-call");
        sender.setDaemon(true);
        sender.start();

        // After cancel() or orTimeout(), the application considers the call failed, so its work must not commit.
        result.whenComplete((response, e) -> {
            if (e != null && !Thread.currentThread().equals(sender)) {
                call.close();
                sender.interrupt();
            }
        });
        return result;
    }

    /**
     * Removes any transaction header that the application copied into a request outside a run. With that header, the
     * service would prepare work that is never committed.
     */
    private static HttpRequest outside(HttpRequest request) {
        return request.headers().firstValue(OutgoingCall.TRANSACTION).isEmpty()
                ? request
                : HttpRequest.newBuilder(request, (name, value) -> !name.equalsIgnoreCase(OutgoingCall.TRANSACTION))
                        .build();
    }

    private <T> HttpResponse<T> sendInRun(OutgoingCall call, HttpRequest request, BodyHandler<T> body)
            throws IOException {
        destinations.check(call, request.uri(), "the constructor of ConcordatHttpClient");
        return call.send(
                request.uri(),
                request.method(),
                request.headers().map(),
                new HttpClientTransport<>(this, request, head -> new WatchedSubscriber<>(body.apply(head), call)));
    }

    /**
     * Returns a client that does not follow redirects.
     *
     * @param newConnection whether to bypass the pooled connections, so that a load balancer can choose a different
     *     replica. The JDK's client has no such option, so a separate client is returned
     */
    synchronized HttpClient withoutRedirects(boolean newConnection) {
        if (isShutDown) {
            return client; // It rejects the request.
        }

        boolean canCopy = SpareClients.canCopy(client);
        if (newConnection && canCopy) {
            return spares.next();
        }
        if (client.followRedirects() == Redirect.NEVER) {
            return client;
        }
        if (!canCopy) {
            throw new IllegalStateException(client.getClass().getName()
                    + " would follow redirects internally, and lose the work done before each redirect. Build it with"
                    + " Redirect.NEVER, or put ConcordatHttpClient directly around the JDK's client [redirect]");
        }

        if (twin == null) {
            twin = SpareClients.copyWithoutRedirects(client);
        }
        return twin;
    }

    @Override
    public Optional<CookieHandler> cookieHandler() {
        return client.cookieHandler();
    }

    @Override
    public Optional<Duration> connectTimeout() {
        return client.connectTimeout();
    }

    @Override
    public Redirect followRedirects() {
        return client.followRedirects();
    }

    @Override
    public Optional<ProxySelector> proxy() {
        return client.proxy();
    }

    @Override
    public SSLContext sslContext() {
        return client.sslContext();
    }

    @Override
    public SSLParameters sslParameters() {
        return client.sslParameters();
    }

    @Override
    public Optional<Authenticator> authenticator() {
        return client.authenticator();
    }

    @Override
    public Version version() {
        return client.version();
    }

    @Override
    public Optional<Executor> executor() {
        return client.executor();
    }

    @Override
    public WebSocket.Builder newWebSocketBuilder() {
        return client.newWebSocketBuilder();
    }

    @Override
    public void shutdown() {
        stop(HttpClient::shutdown);
    }

    @Override
    public void shutdownNow() {
        stop(HttpClient::shutdownNow);
    }

    @Override
    public void close() {
        stop(HttpClient::close);
    }

    @Override
    public boolean isTerminated() {
        return clients().stream().allMatch(HttpClient::isTerminated);
    }

    @Override
    public boolean awaitTermination(Duration duration) throws InterruptedException {
        long start = System.nanoTime();
        for (HttpClient each : clients()) {
            if (!each.awaitTermination(duration.minusNanos(System.nanoTime() - start))) {
                return false;
            }
        }
        return true;
    }

    private void stop(Consumer<HttpClient> how) {
        synchronized (this) {
            isShutDown = true;
        }
        clients().forEach(how);
    }

    private synchronized List<HttpClient> clients() {
        return twin == null ? List.of(client) : List.of(client, twin);
    }
}
