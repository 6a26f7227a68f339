package io.github.concordattx.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import feign.Client;
import feign.Request;
import io.github.concordattx.Action;
import io.github.concordattx.Callers;
import io.github.concordattx.ConcordatException;
import io.github.concordattx.IncomingRequest;
import io.github.concordattx.OutgoingCall;
import io.github.concordattx.Route;
import io.github.concordattx.Service;
import io.github.concordattx.http.ConcordatHttpClient;
import io.github.concordattx.servlet.ConcordatFilter;
import io.github.concordattx.spring.internal.support.Destinations;
import jakarta.servlet.http.HttpServletRequest;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.net.InetSocketAddress;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodyHandlers;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.Semaphore;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.ApplicationContext;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.io.InputStreamResource;
import org.springframework.core.io.buffer.DataBuffer;
import org.springframework.core.io.buffer.DataBufferUtils;
import org.springframework.http.client.JdkClientHttpRequestFactory;
import org.springframework.http.client.SimpleClientHttpRequestFactory;
import org.springframework.http.client.reactive.JdkClientHttpConnector;
import org.springframework.mock.web.MockHttpServletRequest;
import org.springframework.mock.web.MockHttpServletResponse;
import org.springframework.test.context.TestPropertySource;
import org.springframework.test.context.junit.jupiter.SpringJUnitConfig;
import org.springframework.web.client.RestClient;
import org.springframework.web.client.RestTemplate;
import org.springframework.web.reactive.function.client.WebClient;
import reactor.core.publisher.Flux;
import reactor.core.publisher.Mono;

/** Tests the clients from Spring Boot's builders against a service that answers a POST with a redirect. */
@SpringJUnitConfig
@TestPropertySource(properties = "concordat.destinations=127.0.0.1")
@SuppressWarnings({"deprecation", "removal"})
class HttpClientsTest {
    @Configuration(proxyBeanMethods = false)
    @EnableAutoConfiguration
    static class Beans {}

    private record Post(boolean inRun, boolean chunked) {}

    private static final HttpClient FOLLOWS =
            HttpClient.newBuilder().followRedirects(HttpClient.Redirect.NORMAL).build();

    @Autowired
    RestClient.Builder builder;

    @Autowired
    ApplicationContext context;

    private final List<Post> posts = new CopyOnWriteArrayList<>();
    private final Semaphore breakOff = new Semaphore(0);
    private final WebClient webClient = WebClient.builder()
            .filter(ConcordatExchangeFilter.forConnectorWithoutRedirects())
            .build();
    private HttpServer server;
    private String url;

    @BeforeEach
    @SuppressWarnings("AddressSelection")
    void start() throws IOException {
        server = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 0);
        server.createContext("/", this::serve);
        server.createContext("/orders/half", this::serveHalf);
        server.start();
        url = "http://127.0.0.1:" + server.getAddress().getPort() + "/orders";
    }

    @AfterEach
    void stop() {
        breakOff.release();
        server.stop(0);
    }

    private void serve(HttpExchange exchange) throws IOException {
        try (exchange) {
            exchange.getRequestBody().readAllBytes();
            List<String> header = exchange.getRequestHeaders().getOrDefault(OutgoingCall.TRANSACTION, List.of());
            IncomingRequest request;
            try {
                request = Callers.SERVICE.join(Route.ACCEPT, exchange.getRequestMethod(), "/", name -> header);
            } catch (Service.Answered refusal) { // a client has followed the redirect with the header of its POST
                exchange.getResponseHeaders()
                        .set(OutgoingCall.RECEIPTS, refusal.reply().receipts());
                exchange.sendResponseHeaders(refusal.reply().status(), -1);
                return;
            }

            int status = 200;
            if (exchange.getRequestMethod().equals("POST")) {
                posts.add(new Post(request != null, exchange.getRequestHeaders().containsKey("Transfer-Encoding")));
                exchange.getResponseHeaders().set("Location", "/orders/7");
                status = 303;
            }

            if (request != null) {
                exchange.getResponseHeaders()
                        .set(OutgoingCall.RECEIPTS, request.finish(status).receipts());
            }
            exchange.sendResponseHeaders(status, -1);
        }
    }

    /** Sends half of a body, and closes the connection on the test's signal. A query string marks a read-only call. */
    private void serveHalf(HttpExchange exchange) throws IOException {
        String header = exchange.getRequestHeaders().getFirst(OutgoingCall.TRANSACTION);
        boolean writes = exchange.getRequestURI().getQuery() == null;
        exchange.getResponseHeaders()
                .set(
                        OutgoingCall.RECEIPTS,
                        writes
                                ? Callers.receiptFor(exchange.getRequestMethod(), header)
                                : join(exchange.getRequestMethod(), List.of(header))
                                        .finish(200)
                                        .receipts());
        exchange.sendResponseHeaders(200, 20);
        exchange.getResponseBody().write(new byte[10]);
        exchange.getResponseBody().flush();

        breakOff.acquireUninterruptibly();
        throw new IOException("the server closes the connection of a handler that throws");
    }

    /** Returns, for each HTTP client, a call that streams the response body to the application. */
    private Map<String, Callable<InputStream>> streamingCalls(String target) {
        RestClient simple = RestClient.builder()
                .requestFactory(new SimpleClientHttpRequestFactory())
                .requestInterceptor(ConcordatInterceptor.forFactoryWithoutRedirects())
                .build();
        Client feign = new ConcordatFeignCapability().enrich(new Client.Default(null, null));
        Request get = Request.create(Request.HttpMethod.GET, target, Map.of(), null, StandardCharsets.UTF_8, null);

        return Map.of(
                "java.net.http",
                        () -> new ConcordatHttpClient(FOLLOWS)
                                .send(HttpRequest.newBuilder(URI.create(target)).build(), BodyHandlers.ofInputStream())
                                .body(),
                "RestClient",
                        () -> builder.build()
                                .get()
                                .uri(target)
                                .exchange((request, response) -> response.getBody(), false),
                "HttpURLConnection",
                        () -> simple.get().uri(target).exchange((request, response) -> response.getBody(), false),
                "Feign", () -> feign.execute(get, new Request.Options()).body().asInputStream(),
                "WebClient",
                        () -> DataBufferUtils.subscriberInputStream(
                                webClient
                                        .get()
                                        .uri(target)
                                        .retrieve()
                                        .toEntityFlux(DataBuffer.class)
                                        .block()
                                        .getBody(),
                                1));
    }

    private void readUntilItBreaks(Callable<InputStream> call) throws Exception {
        try (InputStream body = call.call()) {
            assertThat(body.read()).isZero();
            breakOff.release();
            try {
                body.readAllBytes();
            } catch (IOException | RuntimeException ignored) {
                // The application treats the call as failed, and continues.
            }
        }
    }

    @Test
    void aBodyThatBreaksOffFailsTheRunIfTheCallHasWritten() throws Exception {
        for (var call : streamingCalls(url + "/half").entrySet()) {
            assertThat(failureOf(() -> readUntilItBreaks(call.getValue())))
                    .as(call.getKey())
                    .contains("was cut off");
        }
        for (var call : streamingCalls(url + "/half?read").entrySet()) {
            assertThat(failureOf(() -> readUntilItBreaks(call.getValue())))
                    .as(call.getKey())
                    .isNull();
        }
    }

    @Test
    void closingABodyEarlyIsHarmless() throws Exception {
        var calls = new HashMap<>(streamingCalls(url + "/half"));
        calls.remove("WebClient"); // The next two tests cover WebClient.
        for (var call : calls.entrySet()) {
            assertThat(failureOf(() -> call.getValue().call().close()))
                    .as(call.getKey())
                    .isNull();
            breakOff.release();
        }
    }

    @Test
    void aSubscriberThatHasSeenEnoughIsHarmless() {
        var response = webClient.get().uri(url + "/half").retrieve();
        assertThat(failureOf(response.bodyToFlux(byte[].class).next()::block)).isNull();
    }

    @Test
    void aTimeoutDuringTheBodyFailsTheRun() {
        var response = webClient.get().uri(url + "/half").retrieve();
        Flux<byte[]> body = response.bodyToFlux(byte[].class)
                .timeout(Mono.never(), chunk -> Mono.delay(Duration.ofMillis(1)))
                .onErrorComplete();
        assertThat(failureOf(body::blockLast)).contains("was cut off");
    }

    private static IncomingRequest join(String method, List<String> headers) {
        try {
            return Callers.SERVICE.join(Route.ACCEPT, method, "/", name -> headers);
        } catch (Service.Answered e) {
            throw new IllegalStateException(e);
        }
    }

    /** Returns why the run cannot commit, or null. */
    private static <E extends Exception> String failureOf(Action<E> handler) throws E {
        IncomingRequest request = join("GET", List.of(Callers.header()));
        request.run(handler);
        return request.finish(200).text();
    }

    private static InputStreamResource upload() {
        return new InputStreamResource(new ByteArrayInputStream(new byte[100]));
    }

    private void post() {
        builder.build().post().uri(url).body(upload()).retrieve().toBodilessEntity();
    }

    private RestTemplate template() {
        return context.getBean(org.springframework.boot.restclient.RestTemplateBuilder.class)
                .build();
    }

    @Test
    void outsideARunABodyIsStreamedWithoutACopiedHeader() {
        builder.defaultHeader(OutgoingCall.TRANSACTION, Callers.header());
        post();
        template().postForLocation(url, upload());
        assertThat(posts).containsExactly(new Post(false, true), new Post(false, true));
    }

    @Test
    void aTemplateTakesPartAfterItsInterceptorsWereReplaced() {
        RestTemplate template = template();
        template.setInterceptors(List.of((request, body, execution) -> execution.execute(request, body)));
        assertThat(failureOf(() -> template.postForLocation(url, "order"))).isNull();
        assertThat(posts).extracting(Post::inRun).containsExactly(true);
    }

    @Test
    void aRetryOfAnInterceptorTakesPart() {
        builder.requestInterceptor((request, body, execution) -> {
            execution.execute(request, body).close();
            return execution.execute(request, body);
        });
        assertThat(failureOf(this::post)).isNull();
        assertThat(posts).extracting(Post::inRun).containsExactly(true, true);
    }

    @Test
    void theApplicationsRequestFactoryFailsTheRunUntilItsRedirectsAreOff() {
        builder.requestFactory(new JdkClientHttpRequestFactory(FOLLOWS));
        assertThat(failureOf(() -> assertThatThrownBy(this::post).isInstanceOf(ConcordatException.class)))
                .contains("forFactoryWithoutRedirects");

        builder.requestFactory(new JdkClientHttpRequestFactory())
                .requestInterceptor(ConcordatInterceptor.forFactoryWithoutRedirects());
        assertThat(failureOf(this::post)).isNull();
        assertThat(posts).extracting(Post::inRun).containsExactly(true);
    }

    @Test
    void theApplicationsConnectorFailsTheRunUntilItsRedirectsAreOff() {
        WebClient.Builder web = WebClient.builder()
                .apply(each -> ConcordatExchangeFilter.addTo(each, new Destinations(List.of("127.0.0.1"))));
        Runnable post =
                () -> web.build().post().uri(url).retrieve().toBodilessEntity().block();

        web.clientConnector(new JdkClientHttpConnector(FOLLOWS));
        assertThat(failureOf(() -> assertThatThrownBy(post::run))).contains("redirect");

        web.clientConnector(new JdkClientHttpConnector());
        assertThat(failureOf(() -> assertThatThrownBy(post::run))).contains("forConnectorWithoutRedirects");

        web.clientConnector(new JdkClientHttpConnector())
                .filter(ConcordatExchangeFilter.forConnectorWithoutRedirects());
        assertThat(failureOf(post::run)).isNull();
        assertThat(posts).extracting(Post::inRun).containsExactly(true);
    }

    @Test
    void aHandlerThatForwardsAllHeadersDoesNotFindTheTransactions() throws Exception {
        MockHttpServletRequest request = new MockHttpServletRequest("GET", "/");
        request.addHeader("concordat-transaction", Callers.header());
        request.addHeader("Tenant", "ann");

        List<String> names = new CopyOnWriteArrayList<>();
        new ConcordatFilter(Callers.SERVICE, any -> Route.ACCEPT)
                .doFilter(
                        request,
                        new MockHttpServletResponse(),
                        (req, res) -> names.addAll(Collections.list(((HttpServletRequest) req).getHeaderNames())));
        assertThat(names).containsExactly("Tenant");
    }

    @Test
    void aSecondFilterDoesNotRunTheHandlerOutsideTheTransaction() throws Exception {
        MockHttpServletRequest request = new MockHttpServletRequest("GET", "/");
        request.addHeader(OutgoingCall.TRANSACTION, Callers.header());
        MockHttpServletResponse response = new MockHttpServletResponse();

        ConcordatFilter filter = new ConcordatFilter(Callers.SERVICE, any -> Route.ACCEPT);
        filter.doFilter(request, response, (req, res) -> filter.doFilter(req, res, (a, b) -> {}));
        assertThat(response.getContentAsString()).contains("installed twice");
    }
}
