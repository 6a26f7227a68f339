package io.github.concordattx.spring;

import feign.Capability;
import feign.Client;
import feign.Request;
import feign.Response;
import io.github.concordattx.OutgoingCall;
import java.io.IOException;
import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.util.Collection;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.TimeUnit;

/**
 * Lets the calls of a Feign client take part in the run of their thread. Every {@code @FeignClient} has it already; add
 * it to any other with {@code Feign.builder().addCapability}.
 */
public final class ConcordatFeignCapability implements Capability {
    @Override
    public Client enrich(Client client) {
        return (request, options) -> {
            try (OutgoingCall call = OutgoingCall.begin()) {
                return call == null ? client.execute(local(request), options) : execute(call, client, request, options);
            }
        };
    }

    private static Response execute(OutgoingCall call, Client client, Request request, Request.Options options)
            throws IOException {
        // Feign's default client ignores interrupts, so only this keeps a call from outlasting its run.
        long left = call.timeLeft().toMillis() + 1;
        long readTimeout = options.readTimeoutMillis() == 0 ? left : Math.min(left, options.readTimeoutMillis());
        Request.Options withoutRedirects = new Request.Options(
                options.connectTimeout(), options.connectTimeoutUnit(), readTimeout, TimeUnit.MILLISECONDS, false);
        Redirects redirects =
                new Redirects(URI.create(request.url()), request.httpMethod().name());

        while (true) {
            Response response = client.execute(join(call, request, redirects), withoutRedirects);
            try {
                call.receive(
                        redirects.uri(),
                        response.status(),
                        header(response, OutgoingCall.RECEIPTS),
                        () -> start(response));
            } catch (RuntimeException e) {
                response.close();
                throw e;
            }

            String location = header(response, "Location").stream().findFirst().orElse(null);
            if (!options.isFollowRedirects() || !Redirects.isRedirect(response.status(), location)) {
                return response;
            }
            response.close();
            call.follow();
            redirects.follow(response.status(), location);
        }
    }

    private static Request local(Request request) {
        Map<String, Collection<String>> headers = new LinkedHashMap<>(request.headers());
        boolean wasCopied = headers.keySet().removeIf(OutgoingCall.TRANSACTION::equalsIgnoreCase);
        return wasCopied
                ? Request.create(
                        request.httpMethod(),
                        request.url(),
                        headers,
                        request.body(),
                        request.charset(),
                        request.requestTemplate())
                : request;
    }

    private static Request join(OutgoingCall call, Request request, Redirects redirects) {
        Map<String, Collection<String>> headers = new TreeMap<>(String.CASE_INSENSITIVE_ORDER);
        headers.putAll(request.headers());
        headers.put(OutgoingCall.TRANSACTION, List.of(call.header()));
        if (!redirects.keepsBody()) {
            headers.remove("Content-Length");
        }
        return Request.create(
                Request.HttpMethod.valueOf(redirects.method()),
                redirects.uri().toString(),
                headers,
                redirects.keepsBody() ? request.body() : null,
                request.charset(),
                request.requestTemplate());
    }

    private static List<String> header(Response response, String name) {
        return List.copyOf(response.headers().getOrDefault(name, List.of()));
    }

    private static String start(Response response) {
        try {
            return response.body() == null
                    ? ""
                    : new String(response.body().asInputStream().readNBytes(2000), StandardCharsets.UTF_8);
        } catch (IOException e) {
            return "";
        }
    }
}
