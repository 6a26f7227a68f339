package io.github.concordattx.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import feign.Feign;
import feign.RequestLine;
import io.github.concordattx.Callers;
import io.github.concordattx.Concordat;
import io.github.concordattx.ConcordatException;
import io.github.concordattx.IncomingRequest;
import io.github.concordattx.OutgoingCall;
import io.github.concordattx.Route;
import io.github.concordattx.Service;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.net.HttpURLConnection;
import java.net.InetSocketAddress;
import java.net.URI;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.http.client.ClientHttpRequestFactoryBuilder;
import org.springframework.boot.http.client.reactive.ClientHttpConnectorBuilder;
import org.springframework.boot.restclient.RestTemplateBuilder;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.context.ApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.io.InputStreamResource;
import org.springframework.http.client.BufferingClientHttpRequestFactory;
import org.springframework.http.client.SimpleClientHttpRequestFactory;
import org.springframework.web.client.RestClient;
import org.springframework.web.client.RestTemplate;
import org.springframework.web.reactive.function.client.WebClient;

/** Tests HTTP client beans, however they were created. The suite in test/sdk covers Spring Cloud's load balancer. */
@SuppressWarnings({"deprecation", "removal"})
class HttpClientBeansTest {
    interface Orders {
        @RequestLine("POST")
        void post(URI url, String body);
    }

    @Configuration(proxyBeanMethods = false)
    @EnableAutoConfiguration
    static class Beans {
        @Bean
        RestTemplate template() {
            return new RestTemplate();
        }

        @Bean
        RestTemplate buffering() {
            return new RestTemplate(new BufferingClientHttpRequestFactory(new SimpleClientHttpRequestFactory()));
        }

        @Bean
        RestTemplate declared() {
            RestTemplate template = new RestTemplate();
            template.getInterceptors().add(ConcordatInterceptor.forFactoryWithoutRedirects());
            return template;
        }

        @Bean
        RestTemplate fromBoot(RestTemplateBuilder builder) {
            return builder.build();
        }

        @Bean
        RestClient client() {
            return RestClient.create();
        }

        @Bean
        RestClient.Builder builder() {
            return RestClient.builder();
        }

        @Bean
        RestClient derived(ApplicationContext context) {
            return context.getBean("builder", RestClient.Builder.class)
                    .clone()
                    .defaultHeader("Tenant", "ann")
                    .build();
        }

        @Bean
        WebClient web() {
            return WebClient.create();
        }

        @Bean
        WebClient.Builder webBuilder() {
            return WebClient.builder();
        }

        @Bean({"feign", "alias"})
        Orders feign(ConcordatFeignCapability capability) {
            return Feign.builder().addCapability(capability).target(Orders.class, "http://unused");
        }
    }

    private static final List<String> CLIENTS = List.of(
            "template",
            "buffering",
            "declared",
            "fromBoot",
            "client",
            "builder",
            "derived",
            "web",
            "webBuilder",
            "feign");

    private static final String EXCLUSIONS =
            "concordat.excluded-clients=template,declared,fromBoot,client,builder,web,webBuilder,alias";

    private record Post(boolean inRun, boolean chunked) {}

    private final ApplicationContextRunner unconfigured =
            new ApplicationContextRunner().withUserConfiguration(Beans.class);
    private final ApplicationContextRunner runner = unconfigured.withPropertyValues("concordat.destinations=127.0.0.1");
    private final List<Post> posts = new CopyOnWriteArrayList<>();
    private HttpServer server;
    private String url;

    @BeforeEach
    @SuppressWarnings("AddressSelection")
    void start() throws IOException {
        server = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 0);
        server.createContext("/", this::serve);
        server.start();
        url = "http://127.0.0.1:" + server.getAddress().getPort();
    }

    @AfterEach
    void stop() {
        server.stop(0);
    }

    private void serve(HttpExchange exchange) throws IOException {
        try (exchange) {
            exchange.getRequestBody().readAllBytes();
            List<String> header = exchange.getRequestHeaders().getOrDefault(OutgoingCall.TRANSACTION, List.of());
            posts.add(new Post(!header.isEmpty(), exchange.getRequestHeaders().containsKey("Transfer-Encoding")));

            int status = exchange.getRequestURI().getPath().equals("/moved") ? 303 : 200;
            exchange.getResponseHeaders().set("Location", "/");
            if (!header.isEmpty()) {
                IncomingRequest.Reply reply =
                        join(exchange.getRequestMethod(), header).finish(status);
                exchange.getResponseHeaders().set(OutgoingCall.RECEIPTS, reply.receipts());
                status = reply.status();
            }
            exchange.sendResponseHeaders(status, -1);
        }
    }

    private static IncomingRequest join(String method, List<String> header) {
        try {
            return Callers.SERVICE.join(Route.ACCEPT, method, "/", name -> header);
        } catch (Service.Answered e) {
            throw new IllegalStateException(e);
        }
    }

    /** Returns why the run cannot commit, or null. */
    private static String failureOf(Runnable handler) {
        IncomingRequest request = join("GET", List.of(Callers.header()));
        request.run(() -> {
            try {
                handler.run();
            } catch (ConcordatException ignored) {
                // The run has recorded the failure, and finish() reports it.
            }
        });
        return request.finish(200).text();
    }

    private void post(Object client, String path) {
        Object upload = new InputStreamResource(new ByteArrayInputStream(new byte[100]));
        switch (client) {
            case RestTemplate template -> template.postForLocation(url + path, upload);
            case RestClient rest ->
                rest.post().uri(url + path).body(upload).retrieve().toBodilessEntity();
            case RestClient.Builder builder ->
                post(builder.defaultHeader("Tenant", "ann").build(), path);
            case WebClient web ->
                web.post().uri(url + path).retrieve().toBodilessEntity().block();
            case WebClient.Builder builder -> post(builder.build(), path);
            default -> ((Orders) client).post(URI.create(url + path), "order");
        }
    }

    private boolean takesPart(Object client) {
        posts.clear();
        assertThat(failureOf(() -> post(client, "/"))).isNull();
        assertThat(posts).hasSize(1);
        return posts.get(0).inRun;
    }

    @Test
    void everyBeanTakesPart() {
        runner.run(context -> {
            assertThat(CLIENTS).allMatch(name -> takesPart(context.getBean(name)));
            assertThat(takesPart(
                            context.getBean("client", RestClient.class).mutate().build()))
                    .isTrue();
        });
    }

    @Test
    void outsideARunNothingChanges() {
        runner.run(context -> {
            List.of("template", "client", "builder", "derived").forEach(name -> post(context.getBean(name), "/"));
            assertThat(posts).containsOnly(new Post(false, true));
            assertThat(context.getBean("template", RestTemplate.class).getRequestFactory())
                    .isInstanceOf(SimpleClientHttpRequestFactory.class);
        });
    }

    @Test
    void instrumentationThatIsInstalledLaterSeesEveryCall() {
        runner.run(context -> {
            for (String name : List.of("template", "buffering", "declared", "fromBoot")) {
                RestTemplate template = context.getBean(name, RestTemplate.class);
                List<Boolean> seen = new CopyOnWriteArrayList<>();
                template.getInterceptors().add(0, (request, body, execution) -> {
                    seen.add(Concordat.inTransaction());
                    return execution.execute(request, body);
                });

                post(template, "/");
                assertThat(takesPart(template)).isTrue();
                assertThat(seen).as(name).containsExactly(false, true);
            }
        });
    }

    /** A factory that records the timeout of each request. */
    static class RecordingFactory extends SimpleClientHttpRequestFactory {
        private final List<Integer> timeouts;

        RecordingFactory(List<Integer> timeouts) {
            this.timeouts = timeouts;
        }

        @Override
        protected void prepareConnection(HttpURLConnection connection, String method) throws IOException {
            super.prepareConnection(connection, method);
            timeouts.add(connection.getReadTimeout());
        }
    }

    @Test
    void aFactoryFromBootKeepsItsClassAndItsLaterTimeouts() {
        List<Integer> timeouts = new CopyOnWriteArrayList<>();
        ClientHttpRequestFactoryBuilder<?> factories = settings -> new RecordingFactory(timeouts);
        runner.withBean(ClientHttpRequestFactoryBuilder.class, () -> factories).run(context -> {
            RestTemplate template = context.getBean("fromBoot", RestTemplate.class);
            RecordingFactory factory = (RecordingFactory) template.getRequestFactory();
            for (int timeout : List.of(50_000, 60_000)) { // before and after the first call in a run
                factory.setReadTimeout(timeout);
                post(template, "/");
                assertThat(takesPart(template)).isTrue();
            }
            assertThat(timeouts).containsExactly(50_000, 50_000, 60_000, 60_000);

            factory.setChunkSize(10);
            post(template, "/");
            assertThatThrownBy(() -> takesPart(template)).hasMessageContaining("setChunkSize was called");
        });
    }

    @Test
    void whatBootBuildsKeepsItsClass() {
        for (ClientHttpRequestFactoryBuilder<?> builder :
                List.of(ClientHttpRequestFactoryBuilder.simple(), ClientHttpRequestFactoryBuilder.jdk())) {
            runner.withBean(ClientHttpRequestFactoryBuilder.class, () -> builder)
                    .run(context -> {
                        RestTemplate template = context.getBean("fromBoot", RestTemplate.class);
                        assertThat(template.getRequestFactory())
                                .isInstanceOf(builder.build().getClass());
                        assertThat(takesPart(template)).isTrue();
                        assertThat(context.getBean(ClientHttpConnectorBuilder.class)
                                        .build())
                                .isInstanceOf(ClientHttpConnectorBuilder.detect()
                                        .build()
                                        .getClass());
                    });
        }
    }

    @Test
    void aRedirectFailsTheRunUnlessTheLibraryIsSureToSeeIt() {
        runner.run(context -> {
            for (String name : List.of("buffering", "client", "builder", "web", "webBuilder")) {
                assertThat(failureOf(() -> post(context.getBean(name), "/moved")))
                        .as(name)
                        .contains("redirect");
            }
            for (String name : List.of("template", "declared", "fromBoot")) {
                assertThat(failureOf(() -> post(context.getBean(name), "/moved")))
                        .as(name)
                        .isNull();
            }
        });
    }

    @Test
    @SuppressWarnings("AddressSelection")
    void aPlainTemplateFollowsARedirectOnlyWithinItsOrigin() throws IOException {
        HttpServer gateway = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 0);
        gateway.createContext("/", exchange -> {
            try (exchange) {
                exchange.getResponseHeaders().set("Location", url);
                exchange.sendResponseHeaders(307, -1);
            }
        });
        gateway.start();
        String toOtherOrigin = "http://127.0.0.1:" + gateway.getAddress().getPort();

        try {
            runner.run(context -> {
                RestTemplate template = context.getBean("template", RestTemplate.class);
                assertThatThrownBy(() -> failureOf(() -> template.getForObject(toOtherOrigin, String.class)))
                        .hasMessageEndingWith("[redirect]");
                assertThat(posts).isEmpty();

                assertThat(failureOf(() -> template.getForObject(url + "/moved", String.class)))
                        .isNull();
                template.getForObject(toOtherOrigin, String.class);
                assertThat(posts).extracting(Post::inRun).containsExactly(true, true, false);
            });
        } finally {
            gateway.stop(0);
        }
    }

    @Test
    void onePropertyExcludesABeanAndWhatIsBuiltFromIt() {
        runner.withPropertyValues(EXCLUSIONS)
                .run(context -> assertThat(CLIENTS.stream().filter(name -> takesPart(context.getBean(name))))
                        .containsExactly("buffering"));
    }

    private void assertRefused(Object client) {
        posts.clear();
        assertThat(failureOf(() -> assertThatThrownBy(() -> post(client, "/?secret"))))
                .contains(url.replace("http://", ""), "concordat.destinations")
                .doesNotContain("secret");
        assertThat(posts).isEmpty();
    }

    @Test
    void aCallToAnUnnamedHostIsRefusedBeforeItIsSent() {
        for (String others : List.of("", "payments, 127.0.0.1:1")) {
            unconfigured.withPropertyValues("concordat.destinations=" + others).run(context -> {
                for (String name : CLIENTS) {
                    Object client = context.getBean(name);
                    assertRefused(client);

                    post(client, "/");
                    assertThat(failureOf(() -> Concordat.outside(() -> post(client, "/"))))
                            .isNull();
                    assertThat(posts).as(name).extracting(Post::inRun).containsExactly(false, false);
                }
                assertRefused(
                        context.getBean("client", RestClient.class).mutate().build());
            });
        }
    }

    @Test
    void theBuildersOfBootRefuseAnUnnamedHostWithAnyTransport() {
        new ApplicationContextRunner()
                .withUserConfiguration(HttpClientsTest.Beans.class)
                .run(context -> {
                    assertRefused(context.getBean(RestClient.Builder.class));
                    assertRefused(context.getBean(RestClient.Builder.class)
                            .requestFactory(new SimpleClientHttpRequestFactory()));
                });
    }

    @Test
    void aClientThatIsExcludedOrAdaptedByHandNeedNotNameAPrivateHost() {
        unconfigured.withPropertyValues(EXCLUSIONS + ",buffering").run(context -> {
            assertThat(CLIENTS).noneMatch(name -> takesPart(context.getBean(name)));
            assertThat(List.of(
                            RestClient.builder().requestInterceptor(ConcordatInterceptor.forFactoryWithoutRedirects()),
                            WebClient.builder().filter(ConcordatExchangeFilter.forConnectorWithoutRedirects()),
                            Feign.builder()
                                    .addCapability(new ConcordatFeignCapability())
                                    .target(Orders.class, "http://unused")))
                    .allMatch(this::takesPart);
        });
    }

    @Test
    void aWrongNameStopsTheStart() {
        runner.withPropertyValues("concordat.destinations=*")
                .run(context -> assertThat(context).getFailure().hasStackTraceContaining("concordat.destinations"));
        runner.withPropertyValues("concordat.excluded-clients=tempalte")
                .run(context -> assertThat(context).getFailure().hasMessageContaining("no such bean"));
        runner.withBean("mail", Object.class)
                .withPropertyValues("concordat.excluded-clients=mail")
                .run(context -> assertThat(context).getFailure().hasMessageContaining("Concordat.outside"));
    }
}
