package io.github.concordattx.http;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.OutgoingCall;
import java.io.IOException;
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
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLParameters;

/**
 * Wraps an {@link HttpClient}, so that its calls take part in the run of the thread that starts them. Such a call ends
 * with the run's timeout, and throws a {@link ConcordatException} if its response forbids the commit. Closing the
 * wrapper does not close the client.
 */
public final class ConcordatHttpClient extends HttpClient {
    private final HttpClient client;

    public ConcordatHttpClient(HttpClient client) {
        this.client = Objects.requireNonNull(client, "client");
    }

    @Override
    public <T> HttpResponse<T> send(HttpRequest request, BodyHandler<T> body) throws IOException, InterruptedException {
        try (OutgoingCall call = OutgoingCall.begin()) {
            return call == null
                    ? client.send(local(request), body)
                    : receive(call, client.send(join(call, request), body));
        }
    }

    @Override
    public <T> CompletableFuture<HttpResponse<T>> sendAsync(HttpRequest request, BodyHandler<T> body) {
        return sendAsync(request, body, null);
    }

    @Override
    public <T> CompletableFuture<HttpResponse<T>> sendAsync(
            HttpRequest request, BodyHandler<T> body, PushPromiseHandler<T> pushes) {
        OutgoingCall call = OutgoingCall.begin();
        if (call == null) {
            return client.sendAsync(local(request), body, pushes);
        }
        CompletableFuture<HttpResponse<T>> sent;
        try {
            sent = client.sendAsync(join(call, request), body, pushes);
        } catch (RuntimeException e) {
            call.close();
            throw e;
        }
        // The application gets a copy: if it cancelled the stage that closes the call, that stage would never run.
        return sent.thenApply(response -> receive(call, response))
                .whenComplete((response, e) -> call.close())
                .copy();
    }

    private static HttpRequest local(HttpRequest request) {
        return request.headers().firstValue(OutgoingCall.TRANSACTION).isEmpty()
                ? request
                : HttpRequest.newBuilder(request, (name, value) -> !name.equalsIgnoreCase(OutgoingCall.TRANSACTION))
                        .build();
    }

    private static HttpRequest join(OutgoingCall call, HttpRequest request) {
        Duration left = call.timeLeft();
        return HttpRequest.newBuilder(request, (name, value) -> true)
                .setHeader(OutgoingCall.TRANSACTION, call.header())
                .timeout(
                        request.timeout().filter(own -> own.compareTo(left) < 0).orElse(left))
                .build();
    }

    private static <T> HttpResponse<T> receive(OutgoingCall call, HttpResponse<T> response) {
        try {
            response.previousResponse().ifPresent(redirect -> receive(call, redirect));
            call.receive(
                    response.uri(),
                    response.statusCode(),
                    response.headers().allValues(OutgoingCall.RECEIPTS),
                    () -> response.body() instanceof String text ? text : "");
            return response;
        } catch (ConcordatException e) {
            if (response.body() instanceof AutoCloseable body) {
                try {
                    body.close();
                } catch (Exception suppressed) {
                    e.addSuppressed(suppressed);
                }
            }
            throw e;
        }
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
}
