package io.github.concordattx.spring;

import io.github.concordattx.Concordat;
import io.github.concordattx.HandOver;
import io.github.concordattx.OutgoingCall;
import io.github.concordattx.Refusals;
import io.github.concordattx.spring.WebClientTransport.RedirectPolicy;
import io.github.concordattx.spring.internal.support.DestinationCheck;
import io.github.concordattx.spring.internal.support.Destinations;
import java.util.Optional;
import java.util.concurrent.Callable;
import java.util.concurrent.CancellationException;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.UnaryOperator;
import org.reactivestreams.Publisher;
import org.springframework.http.client.reactive.ClientHttpConnector;
import org.springframework.web.reactive.function.client.ClientRequest;
import org.springframework.web.reactive.function.client.ClientResponse;
import org.springframework.web.reactive.function.client.ExchangeFilterFunction;
import org.springframework.web.reactive.function.client.ExchangeFunction;
import org.springframework.web.reactive.function.client.WebClient;
import reactor.core.publisher.Flux;
import reactor.core.publisher.Hooks;
import reactor.core.publisher.Mono;
import reactor.core.scheduler.Scheduler;
import reactor.core.scheduler.Schedulers;
import reactor.util.context.Context;

/**
 * Enlists a {@code WebClient}'s calls in the run of the subscribing thread, usually the one that calls {@code block()}.
 * Database statements inside reactive operators run on other threads, and do not take part.
 *
 * <p>Inside a run, the library must see every redirect, because a redirect response can carry the receipts for work
 * that the service has already done. The client's connector therefore must not follow redirects itself.
 *
 * <p>The starter adds this filter to Spring Boot's builder and to every {@code WebClient} bean. In a run, those clients
 * may call only the hosts in {@code concordat.destinations}. In the following cases, add the filter yourself with
 * {@link #forConnectorWithoutRedirects}:
 *
 * <ul>
 *   <li>You create a client some other way.
 *   <li>You replace the connector in Spring Boot's builder.
 *   <li>A service responds with redirects.
 * </ul>
 */
public final class ConcordatExchangeFilter implements ExchangeFilterFunction {
    static final String UNKNOWN_CONNECTOR =
            "this WebClient has a custom connector, whose redirects could lose a service's work, or carry the"
                    + " transaction's signed header to another host. Turn off redirects there, and add the filter"
                    + " ConcordatExchangeFilter.forConnectorWithoutRedirects() [redirect]";

    /**
     * The threads that send calls. Sending is a blocking operation, so using Reactor's bounded shared pool could
     * deadlock: calls waiting for run A's locks could occupy every thread, while A needs a thread to make its last
     * call.
     */
    private static final Scheduler SENDERS =
            Schedulers.newBoundedElastic(Integer.MAX_VALUE, Integer.MAX_VALUE, "concordat-call", 60, true);

    /**
     * Operations that act on the subscriber's run, regardless of which thread invokes them.
     *
     * @param begin begins a call, or returns null outside a run
     * @param refuseConnector fails the run because the connector may have followed a redirect
     */
    private record Caller(Callable<OutgoingCall> begin, Runnable refuseConnector) {
        static final Caller THIS_THREAD = new Caller(OutgoingCall::begin, () -> Refusals.failRun(UNKNOWN_CONNECTOR));
    }

    static {
        // In first.flatMap(x -> second).block(), the second call starts on an HTTP client thread, which knows nothing
        // of the run. Only Reactor's context reaches that thread, so the run must be stored in the context. This global
        // hook stores it there. The hook has access to the run because Reactor calls it on the application's thread at
        // the moment of subscription.
        Hooks.onLastOperator(ConcordatExchangeFilter.class.getName(), ConcordatExchangeFilter::captureRun);
    }

    /** What is known in advance about whether the client's connector follows redirects. */
    private final RedirectPolicy policy;

    /** The connector of a client whose policy is {@code MAY_FOLLOW}, unless it is Spring's default. Otherwise null. */
    private final Object connector;

    private final DestinationCheck destinations;

    ConcordatExchangeFilter(RedirectPolicy policy, Object connector, DestinationCheck destinations) {
        this.policy = policy;
        this.connector = connector;
        this.destinations = destinations;
        OutgoingCall.registerClient();
    }

    /**
     * Returns the filter for a client with a custom connector. You must disable redirects in that connector first. The
     * library cannot verify this. If the connector does follow a redirect, the run commits without the work that the
     * service did before redirecting, and the signed header can reach another host.
     *
     * @param destinations the hosts that a run may call besides those that cannot be public, each as a host, {@code
     *     HOST:PORT}, {@code *.DOMAIN} or a URL. Name only your own services, because they receive the signed header. For a
     *     bean, or a client that a bean builds, {@code concordat.destinations} applies instead
     * @throws IllegalArgumentException if a destination is malformed
     */
    public static ConcordatExchangeFilter forConnectorWithoutRedirects(String... destinations) {
        return new ConcordatExchangeFilter(
                RedirectPolicy.DONT_FOLLOW,
                null,
                DestinationCheck.ofAdapter("forConnectorWithoutRedirects", destinations));
    }

    boolean isFromStarter() {
        return destinations instanceof Destinations;
    }

    /** Returns a copy of this filter with another check. */
    ConcordatExchangeFilter restrictedTo(DestinationCheck check) {
        return new ConcordatExchangeFilter(policy, connector, check);
    }

    /** Stores this thread's run, if any, in the context of a chain that is being subscribed to. */
    private static Publisher<Object> captureRun(Publisher<Object> chain) {
        if (HandOver.ofTask() == null) {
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

    /** Adds the filter to Spring Boot's builder. The redirect policy is learned later, from the connector. */
    static void addTo(Object builder, DestinationCheck destinations) {
        ((WebClient.Builder) builder).filter(new ConcordatExchangeFilter(RedirectPolicy.UNKNOWN, null, destinations));
    }

    /** Returns a connector that behaves as configured outside a run, and does not follow redirects inside a run. */
    @SuppressWarnings("unchecked")
    static Object switchInRun(Transports<?> built) {
        Transports<ClientHttpConnector> connectors = (Transports<ClientHttpConnector>) built;
        ClientHttpConnector choice = (method, uri, callback) ->
                Mono.deferContextual(context -> context.<WebClientTransport>getOrEmpty(WebClientTransport.class)
                        .map(transport -> transport.choose(connectors))
                        .orElse(connectors.configured)
                        .connect(method, uri, callback));
        return connectors.withClassOfConfigured(ClientHttpConnector.class, choice);
    }

    @Override
    public Mono<ClientResponse> filter(ClientRequest request, ExchangeFunction next) {
        // The filter may be installed twice: by Spring Boot and by the application. The outer filter handles the call,
        // and the inner one only contributes what it knows about redirects.
        if (request.attributes().get(WebClientTransport.ATTRIBUTE) instanceof WebClientTransport outer) {
            outer.policy.compareAndSet(RedirectPolicy.UNKNOWN, policy);
            if (policy == RedirectPolicy.DONT_FOLLOW) {
                outer.policy.compareAndSet(RedirectPolicy.MAY_FOLLOW, policy);
            }
            return next.exchange(request);
        }

        return Mono.deferContextual(context -> {
            Caller caller = context.getOrDefault(Caller.class, Caller.THIS_THREAD);
            return Mono.using(
                    () -> Optional.ofNullable(caller.begin.call()),
                    call -> call.isPresent()
                            ? send(
                                    caller,
                                    call.get(),
                                    request,
                                    new WebClientTransport(call.get(), request, next, context, policy, connector))
                            : next.exchange(ClientRequest.from(request)
                                    .headers(SpringHeaders::removeCopiedTransaction)
                                    .build()),
                    call -> call.ifPresent(OutgoingCall::close));
        });
    }

    /**
     * Notifies the call if reading the response body fails. The library has already accepted the receipts in the
     * response header, so the service's writes would otherwise commit although the application saw the call fail.
     *
     * <p>Only the first subscription counts. WebClient subscribes again to release the body, and errors in that second
     * subscription are expected.
     */
    private static ClientResponse watch(ClientResponse response, OutgoingCall call) {
        AtomicBoolean subscribed = new AtomicBoolean();
        return response.mutate()
                .body(body -> Flux.defer(() -> subscribed.getAndSet(true) ? body : watchBody(body, call)))
                .build();
    }

    /**
     * Notifies the call of an error or timeout while the body is being read. A {@code timeout()} further down the chain
     * appears here only as a cancellation, but the application sees an error and may repeat the call.
     *
     * <p>A subscriber that needs no more data, such as {@code bodyToMono(Void.class)}, also cancels. That cancellation
     * is harmless. It can be distinguished from a timeout because it comes from the thread that delivered the data.
     */
    private static <T> Flux<T> watchBody(Flux<T> body, OutgoingCall call) {
        AtomicReference<Thread> deliverer = new AtomicReference<>();
        AtomicBoolean complete = new AtomicBoolean();
        return body.doOnNext(buffer -> deliverer.set(Thread.currentThread()))
                .doOnComplete(() -> complete.set(true))
                .doOnError(call::bodyFailed)
                .doOnCancel(() -> {
                    if (!complete.get() && !Thread.currentThread().equals(deliverer.get())) {
                        call.bodyFailed(new CancellationException("the subscriber stopped waiting for the body"));
                    }
                });
    }

    private Mono<ClientResponse> send(
            Caller caller, OutgoingCall call, ClientRequest request, WebClientTransport transport) {
        destinations.check(call, request.url());
        return Mono.fromCallable(() -> call.send(
                        request.url(), request.method().name(), SpringHeaders.toMap(request.headers()), transport))
                .subscribeOn(SENDERS)
                .flatMap(response -> {
                    // If the policy is still unknown, the application has replaced the whole exchange function. The
                    // replacement may have followed a redirect and lost the receipts in the redirect response.
                    //
                    // That is normally harmless if the call failed, because none of its work commits anyway. In a
                    // serializable run, however, the reads of a failed call must still be checked for conflicts, so the
                    // receipts are always needed.
                    boolean needsReceipts = response.statusCode().value() < 400 || call.isSerializable();
                    boolean mayHaveLostWork = needsReceipts && transport.policy.get() == RedirectPolicy.UNKNOWN;
                    if (!mayHaveLostWork) {
                        return Mono.just(watch(response, call));
                    }

                    caller.refuseConnector.run();
                    return response.releaseBody()
                            .onErrorComplete()
                            .then(Mono.error(new IllegalStateException(UNKNOWN_CONNECTOR)));
                });
    }
}
