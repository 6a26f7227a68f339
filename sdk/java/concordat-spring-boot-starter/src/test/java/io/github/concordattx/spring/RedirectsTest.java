package io.github.concordattx.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.catchThrowable;

import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpHandler;
import com.sun.net.httpserver.HttpServer;
import io.github.concordattx.Callers;
import io.github.concordattx.IncomingRequest;
import io.github.concordattx.OutgoingCall;
import io.github.concordattx.Route;
import io.github.concordattx.Service;
import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.http.HttpClient;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Consumer;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Tag;
import org.junit.jupiter.api.Test;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.boot.http.client.ClientHttpRequestFactoryBuilder;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.context.ApplicationContext;
import org.springframework.http.client.BufferingClientHttpRequestFactory;
import org.springframework.http.client.ClientHttpRequest;
import org.springframework.http.client.ClientHttpRequestFactory;
import org.springframework.http.client.HttpComponentsClientHttpRequestFactory;
import org.springframework.http.client.InterceptingClientHttpRequestFactory;
import org.springframework.http.client.JdkClientHttpRequestFactory;
import org.springframework.http.client.JettyClientHttpRequestFactory;
import org.springframework.http.client.ReactorClientHttpRequestFactory;
import org.springframework.http.client.SimpleClientHttpRequestFactory;
import org.springframework.http.client.reactive.ClientHttpConnector;
import org.springframework.http.client.reactive.HttpComponentsClientHttpConnector;
import org.springframework.http.client.reactive.JdkClientHttpConnector;
import org.springframework.http.client.reactive.JettyClientHttpConnector;
import org.springframework.http.client.reactive.ReactorClientHttpConnector;
import org.springframework.web.client.RestClient;
import org.springframework.web.client.RestTemplate;
import org.springframework.web.reactive.function.client.ExchangeFunctions;
import org.springframework.web.reactive.function.client.WebClient;

/** Tests that no client bean carries the signed header through a gateway's redirect to another server. */
@Tag("other-http-clients")
@SuppressWarnings({"deprecation", "removal"})
class RedirectsTest {
    private static final HttpClient JDK_FOLLOWS =
            HttpClient.newBuilder().followRedirects(HttpClient.Redirect.NORMAL).build();

    private final List<HttpServer> servers = new ArrayList<>();
    /** Each request as its path, followed by " signed" if it has a signed header. */
    private final List<String> seen = new CopyOnWriteArrayList<>();

    private String gateway;

    @BeforeEach
    void start() throws IOException {
        String stranger = listen(exchange -> respond(exchange, 404));
        gateway = listen(exchange -> {
            String path = exchange.getRequestURI().getPath();
            exchange.getResponseHeaders().set("Location", path.equals("/away") ? stranger + "/stranger" : "/here");
            respond(exchange, path.equals("/here") ? 404 : 307);
        });
    }

    @AfterEach
    void stop() {
        servers.forEach(server -> server.stop(0));
    }

    private String listen(HttpHandler handler) throws IOException {
        HttpServer server = HttpServer.create(new InetSocketAddress(InetAddress.ofLiteral("127.0.0.1"), 0), 0);
        server.createContext("/", handler);
        server.start();
        servers.add(server);
        return "http://127.0.0.1:" + server.getAddress().getPort();
    }

    private void respond(HttpExchange exchange, int status) throws IOException {
        try (exchange) {
            String header = String.valueOf(exchange.getRequestHeaders().getFirst(OutgoingCall.TRANSACTION));
            seen.add(exchange.getRequestURI().getPath() + (header.contains(";sig=") ? " signed" : ""));
            exchange.sendResponseHeaders(status, -1);
        }
    }

    private static void withStarter(Consumer<ApplicationContext> test) {
        new ApplicationContextRunner()
                .withUserConfiguration(HttpClientsTest.Beans.class)
                .withPropertyValues("concordat.destinations=127.0.0.1")
                .run(test::accept);
    }

    private static Object asBean(ApplicationContext context, Object client) {
        return context.getAutowireCapableBeanFactory().initializeBean(client, "client");
    }

    /** Returns the requests that the servers have seen, and then any error. */
    private String get(Object client, String path) {
        seen.clear();
        String url = gateway + path;
        Throwable error = catchThrowable(() -> {
            switch (client) {
                case RestTemplate template -> template.getForObject(url, String.class);
                case RestClient rest -> rest.get().uri(url).retrieve().toBodilessEntity();
                default ->
                    ((WebClient) client)
                            .get()
                            .uri(url)
                            .retrieve()
                            .toBodilessEntity()
                            .block();
            }
        });
        return seen + " " + error;
    }

    private String getInRun(Object client, String path) {
        try {
            IncomingRequest request = Callers.SERVICE.join(Route.ACCEPT, "GET", "/", name -> List.of(Callers.header()));
            StringBuilder result = new StringBuilder();
            request.run(() -> result.append(get(client, path)));
            return result + " " + request.finish(200).text();
        } catch (Service.Answered e) {
            throw new IllegalStateException(e);
        }
    }

    private void assertRepaired(String name, Object client) {
        assertThat(getInRun(client, "/away"))
                .as(name)
                .startsWith("[/away signed]")
                .contains("another origin");
        assertThat(getInRun(client, "/moved"))
                .as(name)
                .startsWith("[/moved signed, /here signed]")
                .endsWith(" null");
        assertThat(get(client, "/away")).as(name).startsWith("[/away, /stranger]");
    }

    private void assertRefused(Object client) {
        assertThat(getInRun(client, "/away")).startsWith("[]").endsWith("[redirect]");
        assertThat(get(client, "/away")).startsWith("[/away, /stranger]");
    }

    private static WebClient webClient(ClientHttpConnector connector) {
        return WebClient.builder().clientConnector(connector).build();
    }

    @Test
    void theLibraryFollowsInPlaceOfEachRequestFactory() {
        withStarter(context -> {
            JettyClientHttpRequestFactory jetty = new JettyClientHttpRequestFactory();
            Map<String, ClientHttpRequestFactory> factories = Map.of(
                    "subclass", new SimpleClientHttpRequestFactory() {},
                    "JDK", new JdkClientHttpRequestFactory(JDK_FOLLOWS),
                    "Apache", new HttpComponentsClientHttpRequestFactory(),
                    "Jetty", jetty,
                    "Reactor",
                            new ReactorClientHttpRequestFactory(reactor.netty.http.client.HttpClient.create()
                                    .followRedirect(true)),
                    "buffering", new BufferingClientHttpRequestFactory(new HttpComponentsClientHttpRequestFactory()),
                    "intercepting",
                            new InterceptingClientHttpRequestFactory(new SimpleClientHttpRequestFactory(), List.of()),
                    "Boot",
                            context.getBean(ClientHttpRequestFactoryBuilder.class)
                                    .build());
            factories.forEach((name, factory) -> {
                assertRepaired(name, asBean(context, new RestTemplate(factory)));
                assertRepaired(
                        name,
                        asBean(
                                context,
                                RestClient.builder().requestFactory(factory).build()));
            });
            assertRepaired("create", asBean(context, RestClient.create()));
            assertThat(catchThrowable(jetty::destroy)).isNull();
        });
    }

    @Test
    void theLibraryFollowsInPlaceOfTheConnectorsOfApacheAndJetty() {
        withStarter(context -> {
            var apache = new HttpComponentsClientHttpConnector();
            assertRepaired("Apache", asBean(context, webClient(apache)));
            assertThat(catchThrowable(apache::close)).isNull();

            var jetty = new org.eclipse.jetty.client.HttpClient();
            assertRepaired("Jetty", asBean(context, webClient(new JettyClientHttpConnector(jetty))));
            assertThat(catchThrowable(jetty::stop)).isNull();
        });
    }

    @Test
    void aClientThatFollowsNoRedirectStillReturnsIt() {
        withStarter(context -> {
            for (Object client : List.of(
                    new RestTemplate(new JdkClientHttpRequestFactory()),
                    new RestTemplate(new ReactorClientHttpRequestFactory()),
                    WebClient.create(),
                    webClient(new JdkClientHttpConnector()))) {
                assertThat(getInRun(asBean(context, client), "/away")).isEqualTo("[/away signed] null null");
            }
        });
    }

    @Test
    void aClientThatCannotBeRepairedIsRefusedBeforeItSends() {
        ClientHttpRequestFactory simple = new SimpleClientHttpRequestFactory();
        ClientHttpRequestFactory unknown =
                (uri, method) -> (ClientHttpRequest) new ProxyFactory(simple.createRequest(uri, method)).getProxy();
        ClientHttpConnector jdk = new JdkClientHttpConnector(JDK_FOLLOWS);

        withStarter(context -> {
            for (Object client : List.of(
                    new RestTemplate(unknown),
                    RestClient.builder().requestFactory(unknown).build(),
                    webClient(jdk),
                    WebClient.builder()
                            .exchangeFunction(ExchangeFunctions.create(jdk))
                            .build(),
                    webClient(new ReactorClientHttpConnector(
                            reactor.netty.http.client.HttpClient.create().followRedirect(true))))) {
                assertRefused(asBean(context, client));
            }
            assertRefused(context.getBean(RestClient.Builder.class)
                    .requestFactory(simple)
                    .build());
            assertRefused(context.getBean(RestClient.Builder.class)
                    .requestFactory(simple)
                    .requestInterceptor((request, body, execution) -> execution.execute(request, body))
                    .build());
        });
    }

    @Test
    void aRequestThatBypassesTheLibraryIsNotSigned() {
        withStarter(context -> {
            RestClient client = context.getBean(RestClient.Builder.class)
                    .requestFactory(new SimpleClientHttpRequestFactory() {})
                    .requestInterceptor((request, body, execution) -> execution.execute(request, body))
                    .build();
            assertThat(getInRun(client, "/away"))
                    .startsWith("[/away, /stranger]")
                    .contains("forFactoryWithoutRedirects");
        });
    }

    @Test
    void theApplicationStillConfiguresEachReactiveRequestOnce() {
        AtomicInteger calls = new AtomicInteger();
        WebClient client = WebClient.builder()
                .defaultRequest(spec -> spec.httpRequest(request -> calls.incrementAndGet()))
                .build();
        withStarter(context -> getInRun(asBean(context, client), "/here"));
        assertThat(calls).hasValue(1);
    }
}
