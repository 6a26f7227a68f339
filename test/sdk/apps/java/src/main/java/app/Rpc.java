package app;

import com.fasterxml.jackson.databind.JsonNode;
import io.github.concordattx.Concordat;
import io.github.concordattx.Service;
import jakarta.servlet.http.HttpServlet;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse;
import java.net.http.HttpResponse.BodyHandlers;
import java.nio.charset.StandardCharsets;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.function.UnaryOperator;

/**
 * A variant whose calls and routes are those of Dubbo or gRPC. The suite speaks HTTP, so two translators without the library
 * stand in between, and a call of the step "call" takes this way:
 *
 * <pre>
 * the library's client -RPC-> egress -HTTP-> the suite's proxies -HTTP-> gateway -RPC-> the library's server
 * </pre>
 */
abstract class Rpc {
    /** Null in the other variants. */
    static final Rpc INSTANCE =
            Main.VARIANT.contains("+dubbo") ? new Dubbo() : Main.VARIANT.contains("+grpc") ? new Grpc() : null;

    static final String TRANSACTION = "concordat-transaction";
    static final String RECEIPTS = "concordat-receipts";
    /** Tells the egress where a call goes. */
    static final String URL = "egress-url";

    private static final List<String> PASSED_ON = List.of(
            TRANSACTION, "concordat-run", "traceparent", "authorization", "x-tenant", "idempotency-key", "if-match");
    private static final HttpClient HTTP =
            HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();

    record Reply(int status, String body, List<String> receipts) {}

    /** Starts the library's server with so many threads, and the egress. */
    abstract void start(Service service, Variant variant, int threads) throws Exception;

    /** Returns the host and port of the library's server. */
    abstract String address();

    /** Calls the egress with the library's client. */
    abstract Variant.Response call(String url, Map<String, String> headers, String body) throws Exception;

    /** Runs the step "rpc", which calls the library's servers without a translator. */
    abstract Variant.Response callDirectly(JsonNode step) throws Exception;

    /** Calls the library's server with a plain client. Without a route, it ends a hold. */
    abstract Reply forward(String route, Map<String, String> headers, String body) throws Exception;

    static Variant.Response serve(Variant variant, String route, boolean seesHeader, String script) {
        return route.matches("/headers|/ignored")
                ? new Variant.Response(
                        200, "{\"results\": [\"%s\", \"%s\"]}".formatted(Concordat.inTransaction(), seesHeader))
                : Script.serve(variant, script);
    }

    /** An error carries the HTTP status and the report as one text. */
    static String pack(int status, String body) {
        return status + " " + body;
    }

    /** Returns null if the text is not that of {@link #pack}. */
    static Variant.Response unpack(String text) {
        return text != null && text.matches("(?s)\\d{3} .*")
                ? new Variant.Response(Integer.parseInt(text.substring(0, 3)), text.substring(4))
                : null;
    }

    /** Sends what the egress has received. Without a body, it ends a hold. */
    static Reply sendOverHttp(UnaryOperator<String> headers, String body) throws IOException, InterruptedException {
        HttpRequest.Builder request = HttpRequest.newBuilder(URI.create(headers.apply(URL)));
        for (String name : PASSED_ON) {
            if (headers.apply(name) != null) {
                request.header(name, headers.apply(name));
            }
        }
        if (body == null) {
            request.method("OPTIONS", BodyPublishers.noBody());
        } else {
            request.POST(BodyPublishers.ofString(body));
        }

        HttpResponse<String> response = HTTP.send(request.build(), BodyHandlers.ofString());
        return new Reply(
                response.statusCode(), response.body(), response.headers().allValues(RECEIPTS));
    }

    @SuppressWarnings("serial")
    static final class Gateway extends HttpServlet {
        @Override
        protected void service(HttpServletRequest request, HttpServletResponse response) throws IOException {
            Map<String, String> headers = new HashMap<>();
            for (String name : PASSED_ON) {
                if (request.getHeader(name) != null) {
                    headers.put(name, String.join(",", Collections.list(request.getHeaders(name))));
                }
            }
            boolean endsHold = request.getMethod().equals("OPTIONS")
                    && headers.getOrDefault(TRANSACTION, "").contains(";end=");
            String body = new String(request.getInputStream().readAllBytes(), StandardCharsets.UTF_8);

            Script.unchecked(() -> {
                Reply reply = INSTANCE.forward(endsHold ? null : request.getRequestURI(), headers, body);
                response.setStatus(reply.status());
                reply.receipts().forEach(value -> response.addHeader(RECEIPTS, value));
                response.getOutputStream().write(reply.body().getBytes(StandardCharsets.UTF_8));
            });
        }
    }
}
