package io.github.concordattx.spring;

import io.github.concordattx.OutgoingCall;
import io.github.concordattx.Transport;
import java.time.Duration;
import java.util.concurrent.atomic.AtomicReference;
import org.reactivestreams.Publisher;
import org.springframework.core.io.buffer.DataBuffer;
import org.springframework.core.io.buffer.DataBufferUtils;
import org.springframework.http.HttpHeaders;
import org.springframework.http.HttpMethod;
import org.springframework.http.MediaType;
import org.springframework.http.client.reactive.ClientHttpConnector;
import org.springframework.http.client.reactive.ClientHttpRequest;
import org.springframework.http.client.reactive.ClientHttpRequestDecorator;
import org.springframework.web.reactive.function.BodyInserter;
import org.springframework.web.reactive.function.client.ClientRequest;
import org.springframework.web.reactive.function.client.ClientResponse;
import org.springframework.web.reactive.function.client.ExchangeFunction;
import reactor.core.publisher.Flux;
import reactor.core.publisher.Mono;
import reactor.util.context.ContextView;

/**
 * Sends the HTTP requests for one {@code WebClient} call inside a run, blocking until each response arrives.
 * {@link ConcordatExchangeFilter} creates one instance per call, and uses it on a thread that may block.
 *
 * <p>One call can take several requests, so this class keeps the encoded body. The library resends a call that reached
 * a busy replica, or a replica that does not have the run's hold. It also follows redirects itself, because a redirect
 * response can carry receipts. If a POST prepares an order and answers 303, a connector that followed the redirect
 * would drop the receipt, and the run would commit without the order.
 *
 * <p>A filter cannot inspect the client's connector to see whether it follows redirects. The starter therefore wraps
 * the connectors that Spring Boot builds. The wrapper finds this transport in the Reactor context, and calls
 * {@link #choose} for each request.
 */
final class WebClientTransport implements Transport<ClientResponse> {
    /**
     * The request attribute that refers to this transport. If both the starter and the application have added the
     * filter, the attribute tells the inner filter that the call is already being handled.
     */
    static final String ATTRIBUTE = WebClientTransport.class.getName();

    /** What is known about how the client's connector handles redirects. */
    enum RedirectPolicy {
        /**
         * The initial value for a client from Spring Boot's builder. If the policy is still unknown when the request is
         * written, the application has replaced the connector, and the call is refused.
         */
        UNKNOWN,
        /**
         * The starter does not control the connector, so {@link Redirects} examines each request. The service is told
         * to fail rather than redirect.
         */
        MAY_FOLLOW,
        /** The application wants redirects followed. The library follows them in place of the connector. */
        FOLLOW,
        /** The connector does not follow redirects, and the application receives them as responses. */
        DONT_FOLLOW
    }

    /** An encoded body. The content type is kept with the bytes, because it may specify the multipart boundary. */
    @SuppressWarnings("ArrayRecordComponent")
    private record Body(byte[] bytes, MediaType type) {}

    /**
     * The client's redirect policy. It may remain unknown until the first request is sent, at which point
     * {@link #choose} normally sets it. An application can also declare that redirects are disabled by adding a second
     * {@link ConcordatExchangeFilter}. That filter then sets the policy.
     */
    final AtomicReference<RedirectPolicy> policy;

    /** See {@link Redirects#turnOffReactive}. */
    private final Object connector;
    /** Whether the connector would have followed a redirect of the current request, had it not been turned off. */
    private volatile boolean turnedOffRedirects;

    private final OutgoingCall call;
    private final ClientRequest original;
    /** The rest of the filter chain, which ends at the connector. */
    private final ExchangeFunction next;
    /**
     * The subscriber's Reactor context. Blocking starts a new subscription, which would otherwise lose that context.
     */
    private final ContextView context;
    /** Whether the current request should avoid pooled connections, because they keep reaching the wrong replica. */
    private volatile boolean newConnection;
    /** The request body, or null until the first request has encoded it. */
    private volatile Body body;

    WebClientTransport(
            OutgoingCall call,
            ClientRequest original,
            ExchangeFunction next,
            ContextView context,
            RedirectPolicy policy,
            Object connector) {
        this.call = call;
        this.connector = connector;
        this.original = original;
        this.next = next;
        this.context = context;
        this.policy = new AtomicReference<>(policy);
    }

    @Override
    public boolean wantsRedirects() {
        return policy.get() == RedirectPolicy.FOLLOW || turnedOffRedirects;
    }

    @Override
    public boolean mayFollowRedirects() {
        return policy.get() == RedirectPolicy.MAY_FOLLOW;
    }

    /**
     * Records the application's redirect setting, and returns a connector that does not follow redirects.
     *
     * @param connectors the connector that Spring Boot configured, and its copies with redirects disabled
     */
    ClientHttpConnector choose(Transports<ClientHttpConnector> connectors) {
        policy.set(connectors.followsRedirects ? RedirectPolicy.FOLLOW : RedirectPolicy.DONT_FOLLOW);
        return (method, uri, callback) -> connectors.forRun(newConnection).connect(method, uri, request -> {
            // If a new connection was requested, close this one after the response, so that the load balancer can route
            // the next attempt to another replica. The JDK's client forbids the Connection header, so with that client,
            // forRun() supplies a new connector instead.
            if (newConnection && connectors.canCloseConnections()) {
                request.getHeaders().setConnection("close");
            }
            return callback.apply(request);
        });
    }

    @Override
    public Response<ClientResponse> send(Message message) {
        newConnection = message.newConnection();
        ClientRequest request = ClientRequest.from(original)
                .url(message.uri())
                .method(HttpMethod.valueOf(message.method()))
                .attribute(ATTRIBUTE, this)
                .headers(HttpHeaders::clear)
                .headers(headers -> SpringHeaders.putAll(message.headers(), headers))
                .httpRequest(this::beforeWrite)
                .body((out, codecs) -> message.hasBody() ? writeBody(out, codecs) : out.setComplete())
                .build();

        Duration timeout = message.timeout();
        ClientResponse response = next.exchange(request)
                .contextWrite(empty -> empty.putAll(context).put(WebClientTransport.class, this))
                .block(timeout);

        // The library calls the two lambdas below only for a response that the application will not receive. The first
        // reads the body for an error message, and the second releases the connection.
        return new Response<>(
                response,
                response.statusCode().value(),
                response.headers()::header,
                () -> response.bodyToMono(String.class)
                        .timeout(timeout)
                        .onErrorComplete()
                        .defaultIfEmpty("")
                        .block(),
                () -> response.releaseBody().timeout(timeout).onErrorComplete().block());
    }

    /** Refuses the call, before any of it is sent, if the connector could carry the signed header through a redirect. */
    private void beforeWrite(ClientHttpRequest out) {
        ClientHttpRequest request = out;
        while (request instanceof ClientHttpRequestDecorator decorator) {
            request = decorator.getDelegate();
        }
        Redirects.Result result = switch (policy.get()) {
            case FOLLOW, DONT_FOLLOW -> Redirects.Result.WERE_OFF;
            case MAY_FOLLOW -> Redirects.turnOffReactive(request, connector);
            case UNKNOWN -> Redirects.Result.UNKNOWN;
        };
        if (result == Redirects.Result.UNKNOWN) {
            throw call.refuse(ConcordatExchangeFilter.UNKNOWN_CONNECTOR);
        }
        turnedOffRedirects = result == Redirects.Result.TURNED_OFF;
    }

    /**
     * Writes the request body. The first request runs the application's encoder and records the bytes, and later
     * requests replay them. Encoding again would not work, because a stream or a hot publisher can be read only once.
     */
    private Mono<Void> writeBody(ClientHttpRequest out, BodyInserter.Context codecs) {
        if (body != null) {
            return writeEncoded(out);
        }

        ClientHttpRequest recorder = new ClientHttpRequestDecorator(out) {
            @Override
            public Mono<Void> writeWith(Publisher<? extends DataBuffer> buffers) {
                return DataBufferUtils.join(buffers)
                        .map(WebClientTransport::toBytes)
                        .defaultIfEmpty(new byte[0])
                        .flatMap(bytes -> {
                            body = new Body(bytes, out.getHeaders().getContentType());
                            return writeEncoded(out);
                        });
            }

            @Override
            public Mono<Void> writeAndFlushWith(Publisher<? extends Publisher<? extends DataBuffer>> parts) {
                return writeWith(Flux.<DataBuffer>concat(parts));
            }
        };
        return original.body().insert(recorder, codecs);
    }

    private Mono<Void> writeEncoded(ClientHttpRequest out) {
        out.getHeaders().setContentType(body.type);
        out.getHeaders().setContentLength(body.bytes.length);
        return out.writeWith(Mono.fromSupplier(() -> out.bufferFactory().wrap(body.bytes)));
    }

    private static byte[] toBytes(DataBuffer buffer) {
        byte[] bytes = new byte[buffer.readableByteCount()];
        DataBufferUtils.release(buffer.read(bytes));
        return bytes;
    }
}
