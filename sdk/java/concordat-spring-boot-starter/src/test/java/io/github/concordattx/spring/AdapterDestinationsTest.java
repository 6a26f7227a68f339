package io.github.concordattx.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.catchThrowable;

import feign.Client;
import feign.Request;
import io.github.concordattx.Callers;
import io.github.concordattx.Concordat;
import io.github.concordattx.IncomingRequest;
import io.github.concordattx.Route;
import io.github.concordattx.Service;
import io.github.concordattx.http.ConcordatHttpClient;
import java.io.IOException;
import java.net.Proxy;
import java.net.ProxySelector;
import java.net.SocketAddress;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodyHandlers;
import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.Map;
import java.util.concurrent.atomic.AtomicInteger;
import org.assertj.core.api.ThrowableAssert.ThrowingCallable;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.http.HttpMethod;
import org.springframework.mock.http.client.MockClientHttpRequest;
import org.springframework.web.client.RestClient;
import org.springframework.web.reactive.function.client.WebClient;

/** Tests the adapters that an application adds itself. Every transport fails before it could look up a host. */
class AdapterDestinationsTest {
    private static final URI PUBLIC = URI.create("https://api.example.com/?secret");

    private final AtomicInteger sent = new AtomicInteger();

    private IllegalStateException send() {
        sent.incrementAndGet();
        return new IllegalStateException("there is no network");
    }

    private RestClient restClient(String... destinations) {
        return RestClient.builder()
                .requestFactory((uri, method) -> new MockClientHttpRequest(method, uri) {
                    @Override
                    protected org.springframework.http.client.ClientHttpResponse executeInternal() {
                        throw send();
                    }
                })
                .requestInterceptor(ConcordatInterceptor.forFactoryWithoutRedirects(destinations))
                .build();
    }

    private WebClient webClient(String... destinations) {
        return WebClient.builder()
                .exchangeFunction(request -> {
                    throw send();
                })
                .filter(ConcordatExchangeFilter.forConnectorWithoutRedirects(destinations))
                .build();
    }

    private HttpClient httpClient(String... destinations) {
        ProxySelector beforeAnyLookup = new ProxySelector() {
            @Override
            public List<Proxy> select(URI uri) {
                throw send();
            }

            @Override
            public void connectFailed(URI uri, SocketAddress address, IOException error) {}
        };
        return new ConcordatHttpClient(
                HttpClient.newBuilder().proxy(beforeAnyLookup).build(), destinations);
    }

    private Object client(String kind, String... destinations) {
        return switch (kind) {
            case "RestClient" -> restClient(destinations);
            case "WebClient" -> webClient(destinations);
            case "HttpClient" -> httpClient(destinations);
            default ->
                new ConcordatFeignCapability(destinations).enrich((Client) (request, options) -> {
                    throw send();
                });
        };
    }

    private static ThrowingCallable get(Object client, URI uri) {
        return switch (client) {
            case RestClient rest ->
                () -> rest.method(HttpMethod.GET).uri(uri).retrieve().toBodilessEntity();
            case WebClient web ->
                () -> web.get().uri(uri).retrieve().toBodilessEntity().block();
            case HttpClient http -> () -> http.send(HttpRequest.newBuilder(uri).build(), BodyHandlers.discarding());
            default ->
                () -> ((Client) client)
                        .execute(
                                Request.create(
                                        Request.HttpMethod.GET,
                                        uri.toString(),
                                        Map.of(),
                                        null,
                                        StandardCharsets.UTF_8,
                                        null),
                                new Request.Options());
        };
    }

    /** Returns why the run cannot commit, or null. */
    private static String failureOf(ThrowingCallable call) throws Service.Answered {
        IncomingRequest request = Callers.SERVICE.join(Route.ACCEPT, "GET", "/", name -> List.of(Callers.header()));
        request.run(() -> assertThat(catchThrowable(call)).isNotNull());
        return request.finish(200).text();
    }

    @ParameterizedTest
    @ValueSource(strings = {"RestClient", "WebClient", "HttpClient", "Feign"})
    void aRunCallsOnlyPrivateAndNamedHosts(String kind) throws Exception {
        Object client = client(kind, "other.example.com");
        assertThat(failureOf(get(client, PUBLIC)))
                .contains("pass \"api.example.com\" to", "[destination-not-listed]")
                .doesNotContain("secret");
        assertThat(sent).hasValue(0);

        assertThat(failureOf(get(client(kind, "api.example.com"), PUBLIC))).isNull();
        assertThat(failureOf(get(client, URI.create("http://127.0.0.1:1/")))).isNull();
        assertThat(failureOf(() -> {
                    throw Concordat.callOutside(() -> catchThrowable(get(client, PUBLIC)));
                }))
                .isNull();
        assertThat(sent).hasValue(3);
    }

    @Test
    void aBeanFollowsThePropertyInstead() {
        new ApplicationContextRunner()
                .withUserConfiguration(HttpClientsTest.Beans.class)
                .withBean("rest", RestClient.class, this::restClient)
                .withBean("web", WebClient.class, this::webClient)
                .withPropertyValues("concordat.destinations=api.example.com")
                .run(context -> {
                    for (String name : List.of("rest", "web")) {
                        assertThat(failureOf(get(context.getBean(name), PUBLIC)))
                                .isNull();
                        assertThat(failureOf(get(context.getBean(name), URI.create("http://127.0.0.1:1/"))))
                                .contains("concordat.destinations");
                    }
                    assertThat(sent).hasValue(2);
                });
    }
}
