package app;

import feign.FeignException;
import feign.RequestTemplate;
import feign.codec.Encoder;
import io.github.concordattx.OutgoingCall;
import java.io.IOException;
import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import org.springframework.cloud.openfeign.FeignClient;
import org.springframework.cloud.openfeign.FeignClientFactory;
import org.springframework.context.ApplicationContext;
import org.springframework.http.HttpMethod;
import org.springframework.http.HttpRequest;
import org.springframework.http.client.ClientHttpRequestExecution;
import org.springframework.http.client.ClientHttpResponse;
import org.springframework.util.ReflectionUtils;
import org.springframework.util.StreamUtils;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RequestHeader;
import org.springframework.web.client.NoOpResponseErrorHandler;
import org.springframework.web.client.RestClient;
import org.springframework.web.client.RestTemplate;
import org.springframework.web.reactive.function.client.WebClient;
import reactor.core.publisher.Mono;

/** The HTTP clients that Spring builds. Most have a stale transaction header, as if they forwarded all headers. */
final class Clients {
    @FeignClient(name = "scripts", url = "http://replaced.invalid")
    interface Scripts {
        @PostMapping(consumes = "text/plain", headers = OutgoingCall.TRANSACTION + "=copied")
        String post(URI url, @RequestHeader Map<String, String> headers, @RequestBody String body);
    }

    private final ApplicationContext context;
    private final Map<String, Variant.Http> built = new ConcurrentHashMap<>();

    Clients(ApplicationContext context) {
        this.context = context;
    }

    /** The default is the last word of the variant. */
    Variant.Http get(String via) {
        return built.computeIfAbsent(via.isEmpty() ? Main.VARIANT.replaceAll(".*[+]", "") : via, name -> switch (name) {
            case "restclient" -> restClient(context.getBean(RestClient.Builder.class));
            case "resttemplate" -> restTemplate(buildTemplate(context));
            case "newTemplate", "builtTemplate" -> restTemplate(context.getBean(name, RestTemplate.class));
            case "authorized" ->
                restClient(context.getBean(RestClient.Builder.class).clone().requestInterceptor(Clients::authorize));
            case "feign" -> feign();
            case "webclient" -> webClient();
            default -> throw new IllegalArgumentException(name);
        });
    }

    /** It follows the interceptor of a load balancer, and must still reach every try of a call. */
    private static ClientHttpResponse authorize(HttpRequest request, byte[] body, ClientHttpRequestExecution execution)
            throws IOException {
        request.getHeaders().setBearerAuth("secret");
        return execution.execute(request, body);
    }

    private static Variant.Http restClient(RestClient.Builder builder) {
        RestClient http = builder.build();
        return (url, headers, body) -> http.post()
                .uri(url)
                .headers(all -> headers.forEach(all::set))
                .header(OutgoingCall.TRANSACTION, "copied")
                .body(body)
                .exchange((request, response) -> read(response));
    }

    @SuppressWarnings("removal")
    static RestTemplate buildTemplate(ApplicationContext context) {
        Object builder = context.getBean("restTemplateBuilder"); // Its package differs between Spring Boot 3 and 4.
        return (RestTemplate)
                ReflectionUtils.invokeMethod(ReflectionUtils.findMethod(builder.getClass(), "build"), builder);
    }

    @SuppressWarnings("removal")
    private static Variant.Http restTemplate(RestTemplate http) {
        http.setErrorHandler(new NoOpResponseErrorHandler());
        return (url, headers, body) -> http.execute(
                url,
                HttpMethod.POST,
                request -> {
                    headers.forEach(request.getHeaders()::set);
                    http.httpEntityCallback(body).doWithRequest(request);
                },
                Clients::read);
    }

    private static Variant.Response read(ClientHttpResponse response) throws IOException {
        return new Variant.Response(
                response.getStatusCode().value(), StreamUtils.copyToString(response.getBody(), StandardCharsets.UTF_8));
    }

    private Variant.Http feign() {
        Scripts http = context.getBean(Scripts.class);

        // Spring Cloud OpenFeign 5 fills its list of converters at the first use, without a lock. A concurrent
        // call could find it empty.
        Encoder encoder = context.getBean(FeignClientFactory.class).getInstance("scripts", Encoder.class);
        encoder.encode("first", String.class, new RequestTemplate().header("Content-Type", "text/plain"));

        return (url, headers, body) -> {
            try {
                return new Variant.Response(200, http.post(URI.create(url), headers, body));
            } catch (FeignException e) {
                if (e.status() < 0) {
                    throw e;
                }
                return new Variant.Response(e.status(), e.contentUTF8());
            }
        };
    }

    /** The call starts on another thread, as the second call of a chain does. */
    private Variant.Http webClient() {
        WebClient http = context.getBean(WebClient.Builder.class)
                .codecs(codecs -> codecs.defaultCodecs().maxInMemorySize(-1))
                .build();
        return (url, headers, body) -> Mono.delay(Duration.ZERO)
                .flatMap(tick -> http.post()
                        .uri(url)
                        .headers(all -> headers.forEach(all::set))
                        .header(OutgoingCall.TRANSACTION, "copied")
                        .bodyValue(body)
                        .exchangeToMono(response -> response.toEntity(String.class)))
                .map(response -> new Variant.Response(response.getStatusCode().value(), response.getBody()))
                .block();
    }
}
