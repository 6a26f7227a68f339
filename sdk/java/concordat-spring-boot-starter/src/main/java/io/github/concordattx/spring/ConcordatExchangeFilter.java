package io.github.concordattx.spring;

import io.github.concordattx.Concordat;
import io.github.concordattx.ConcordatException;
import io.github.concordattx.LocalScope;
import io.github.concordattx.OutgoingCall;
import java.io.IOException;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.Callable;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Supplier;
import java.util.function.UnaryOperator;
import org.reactivestreams.Publisher;
import org.springframework.http.HttpHeaders;
import org.springframework.http.HttpMethod;
import org.springframework.http.client.reactive.ClientHttpConnector;
import org.springframework.web.reactive.function.BodyInserters;
import org.springframework.web.reactive.function.client.ClientRequest;
import org.springframework.web.reactive.function.client.ClientResponse;
import org.springframework.web.reactive.function.client.ExchangeFilterFunction;
import org.springframework.web.reactive.function.client.ExchangeFunction;
import org.springframework.web.reactive.function.client.WebClient;
import reactor.core.publisher.Flux;
import reactor.core.publisher.Hooks;
import reactor.core.publisher.Mono;
import reactor.util.context.Context;

/**
 * Lets the calls of a {@code WebClient} take part in the run of the thread that subscribes, usually with {@code
 * block()}. Spring Boot's builder has it already. Add it to a client that you create without that, or whose connector
 * you replace. Statements inside reactive operators run on other threads, and take no part.
 */
public final class ConcordatExchangeFilter implements ExchangeFilterFunction {
    private static final String UNKNOWN_CONNECTOR =
            "this WebClient has a connector of your own, which may have followed a redirect and lost the work before it."
                    + " Turn off redirects there, and add the filter ConcordatExchangeFilter.forConnectorWithoutRedirects()";

    /** Acts in the subscriber's run, on any thread. */
    private record Caller(Callable<OutgoingCall> begin, Runnable refuseConnector) {
        static final Caller THIS_THREAD =
                new Caller(OutgoingCall::begin, () -> Concordat.setRollbackOnly(UNKNOWN_CONNECTOR));
    }

    /** What the application expects its connector to do with a redirect. */
    private enum RedirectPolicy {
        UNKNOWN,
        FOLLOW,
        DONT_FOLLOW
    }

    /** One call. Spring Boot's connector sets the policy, or else a filter that the application has added. */
    private record Exchange(
            Caller caller, OutgoingCall call, Redirects redirects, AtomicReference<RedirectPolicy> policy) {}

    static {
        // A call after flatMap or a retry starts on a thread of the HTTP client, where it would commit alone. Only
        // Reactor's context reaches that thread, and only this hook sees the subscription at the end of the chain.
        Hooks.onLastOperator(ConcordatExchangeFilter.class.getName(), ConcordatExchangeFilter::captureRun);
    }

    private final RedirectPolicy policy;

    private ConcordatExchangeFilter(RedirectPolicy policy) {
        this.policy = policy;
    }

    /**
     * Returns the filter for a client with a connector of your own. Turn off redirects in that connector first: the
     * library cannot check it, and the run would commit without the work that came before a redirect.
     */
    public static ConcordatExchangeFilter forConnectorWithoutRedirects() {
        return new ConcordatExchangeFilter(RedirectPolicy.DONT_FOLLOW);
    }

    private static Publisher<Object> captureRun(Publisher<Object> chain) {
        if (!worksForRun()) {
            return chain;
        }

        Caller caller = new Caller(
                Concordat.propagate(Caller.THIS_THREAD.begin), Concordat.propagate(Caller.THIS_THREAD.refuseConnector));
        UnaryOperator<Context> capture =
                context -> context.hasKey(Caller.class) ? context : context.put(Caller.class, caller);
        if (chain instanceof Mono<Object> mono) {
            return mono.contextWrite(capture);
        }
        return chain instanceof Flux<Object> flux ? flux.contextWrite(capture) : chain;
    }

    /** This includes a guarded task, such as an {@code @Async} method: its calls must fail on every thread. */
    private static boolean worksForRun() {
        try {
            return LocalScope.begin() != null;
        } catch (ConcordatException.NoTransaction guarded) {
            return true;
        }
    }

    static void addTo(Object builder) {
        ((WebClient.Builder) builder).filter(new ConcordatExchangeFilter(RedirectPolicy.UNKNOWN));
    }

    /** Combines a connector with its twin that follows no redirects, which is null if the connector follows none. */
    static Object switchInRun(Object connector, Supplier<Object> twin) {
        return (ClientHttpConnector) (method, uri, callback) -> Mono.deferContextual(context -> {
            Optional<Exchange> exchange = context.getOrEmpty(Exchange.class);
            exchange.ifPresent(
                    inRun -> inRun.policy.set(twin == null ? RedirectPolicy.DONT_FOLLOW : RedirectPolicy.FOLLOW));
            return ((ClientHttpConnector) (exchange.isPresent() && twin != null ? twin.get() : connector))
                    .connect(method, uri, callback);
        });
    }

    @Override
    public Mono<ClientResponse> filter(ClientRequest request, ExchangeFunction next) {
        // The filter may be installed twice: by Spring Boot and by the application.
        if (request.attributes().get(Exchange.class.getName()) instanceof Exchange outer) {
            outer.policy.compareAndSet(RedirectPolicy.UNKNOWN, policy);
            return next.exchange(request);
        }

        return Mono.deferContextual(context -> {
            Caller caller = context.getOrDefault(Caller.class, Caller.THIS_THREAD);
            return Mono.using(
                    () -> Optional.ofNullable(caller.begin.call()),
                    call -> call.isPresent()
                            ? exchange(caller, call.get(), request, next)
                            : next.exchange(ClientRequest.from(request)
                                    .headers(ConcordatInterceptor::removeCopiedHeader)
                                    .build()),
                    call -> call.ifPresent(OutgoingCall::close));
        });
    }

    private Mono<ClientResponse> exchange(
            Caller caller, OutgoingCall call, ClientRequest request, ExchangeFunction next) {
        Exchange exchange = new Exchange(
                caller, call, new Redirects(request.url(), request.method().name()), new AtomicReference<>(policy));
        return send(exchange, request, next).contextWrite(Context.of(Exchange.class, exchange));
    }

    private static Mono<ClientResponse> send(Exchange exchange, ClientRequest first, ExchangeFunction next) {
        Redirects redirects = exchange.redirects;
        ClientRequest.Builder request = ClientRequest.from(first)
                .url(redirects.uri())
                .method(HttpMethod.valueOf(redirects.method()))
                .attribute(Exchange.class.getName(), exchange)
                .headers(headers -> headers.set(OutgoingCall.TRANSACTION, exchange.call.header()));
        if (!redirects.keepsBody()) {
            request.body(BodyInserters.empty()).headers(headers -> headers.setContentLength(0));
        }

        return next.exchange(request.build())
                .flatMap(response -> receive(exchange, response))
                .flatMap(response -> {
                    int status = response.statusCode().value();
                    String location = response.headers().asHttpHeaders().getFirst(HttpHeaders.LOCATION);
                    if (exchange.policy.get() != RedirectPolicy.FOLLOW || !Redirects.isRedirect(status, location)) {
                        return Mono.just(response);
                    }
                    exchange.call.follow();
                    return response.releaseBody().then(Mono.defer(() -> {
                        try {
                            redirects.follow(status, location);
                            return send(exchange, first, next);
                        } catch (IOException e) {
                            return Mono.error(e);
                        }
                    }));
                });
    }

    /** The body may explain a failure, but this thread must not block for it. So it is read first where it may be needed. */
    private static Mono<ClientResponse> receive(Exchange exchange, ClientResponse response) {
        int status = response.statusCode().value();
        List<String> receipts = response.headers().header(OutgoingCall.RECEIPTS);
        Mono<String> body = exchange.call.needsBody(status, receipts)
                ? response.bodyToMono(String.class).onErrorComplete()
                : Mono.empty();
        return body.defaultIfEmpty("")
                .doOnNext(text -> exchange.call.receive(exchange.redirects.uri(), status, receipts, () -> text))
                .doOnNext(text -> refuseUnknownConnector(exchange, status))
                .onErrorResume(e -> response.releaseBody().onErrorComplete().then(Mono.error(e)))
                .thenReturn(response);
    }

    /** A response does not show whether a redirect came before it. A failed call leaves nothing either way. */
    private static void refuseUnknownConnector(Exchange exchange, int status) {
        if (status < 400 && exchange.policy.get() == RedirectPolicy.UNKNOWN) {
            exchange.caller.refuseConnector.run();
            throw new IllegalStateException(UNKNOWN_CONNECTOR);
        }
    }
}
