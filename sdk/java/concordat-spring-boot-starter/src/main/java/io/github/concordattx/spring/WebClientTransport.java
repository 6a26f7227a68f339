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

/** Sends the requests of one call of a {@code WebClient}, and blocks for their responses. */
final class WebClientTransport implements Transport<ClientResponse> {
    /** The attribute by which a second filter finds the transport of a request. */
    static final String ATTRIBUTE = WebClientTransport.class.getName();

    /** What the application expects its connector to do with a redirect. */
    enum RedirectPolicy {
        /** Spring Boot's connector would have said, so the application has replaced it. */
        UNKNOWN,
        /** The connector is the application's, and the service is told not to redirect. */
        MAY_FOLLOW,
        FOLLOW,
        DONT_FOLLOW
    }

    /** An encoded body. Its type may have a multipart boundary that belongs to these bytes. */
    @SuppressWarnings("ArrayRecordComponent")
    private record Body(byte[] bytes, MediaType type) {}

    /** Spring Boot's connector sets this, or else a filter that the application has added. */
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
