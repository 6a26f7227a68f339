package io.github.concordattx.spring;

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
 * Sends the requests for one {@code WebClient} call, blocking until each response arrives.
 *
 * <p>The library may send a call more than once, to follow a redirect or to reach the replica that holds the run's open
 * branch. This class therefore keeps the encoded body, and tracks how the client's connector treats redirects.
 */
final class WebClientTransport implements Transport<ClientResponse> {
    /** The request attribute through which a second instance of the filter finds this transport. */
    static final String ATTRIBUTE = WebClientTransport.class.getName();

    /** What the application expects its connector to do with a redirect. */
    enum RedirectPolicy {
        /** No policy was reported, which means that the application has replaced Spring Boot's connector. */
        UNKNOWN,
        /** A custom connector might follow redirects, so the service is told not to send any. */
        MAY_FOLLOW,
        FOLLOW,
        DONT_FOLLOW
    }

    /** An encoded body. The content type is kept with the bytes, because it may contain their multipart boundary. */
    @SuppressWarnings("ArrayRecordComponent")
    private record Body(byte[] bytes, MediaType type) {}

    /** Set by Spring Boot's connector, or else by a filter that the application added. */
    final AtomicReference<RedirectPolicy> policy;

    private final ClientRequest original;
    private final ExchangeFunction next;
    private final ContextView context;
    private volatile boolean newConnection;
    private volatile Body body;

    WebClientTransport(ClientRequest original, ExchangeFunction next, ContextView context, RedirectPolicy policy) {
        this.original = original;
        this.next = next;
        this.context = context;
        this.policy = new AtomicReference<>(policy);
    }

    @Override
    public boolean wantsRedirects() {
        return policy.get() == RedirectPolicy.FOLLOW;
    }

    @Override
    public boolean mayFollowRedirects() {
        return policy.get() == RedirectPolicy.MAY_FOLLOW;
    }

    /** Returns the connector for the request that is being sent. */
    ClientHttpConnector choose(Transports<ClientHttpConnector> connectors) {
        policy.set(connectors.followsRedirects ? RedirectPolicy.FOLLOW : RedirectPolicy.DONT_FOLLOW);
        return (method, uri, callback) -> connectors.forRun(newConnection).connect(method, uri, request -> {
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
                .body((out, codecs) -> message.hasBody() ? writeBody(out, codecs) : out.setComplete())
                .build();

        Duration timeout = message.timeout();
        ClientResponse response = next.exchange(request)
                .contextWrite(empty -> empty.putAll(context).put(WebClientTransport.class, this))
                .block(timeout);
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

    /** Encodes the body only once. A stream or a hot publisher would be empty the second time. */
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
