package app;

import io.github.concordattx.Concordat;
import java.util.Map;
import java.util.function.Function;

/** A database access and an HTTP client. A step may name another of the clients in its field "via". */
record Variant(Concordat client, Access access, Function<String, Http> http) {
    record Response(int status, String body) {}

    interface Http {
        Response post(String url, Map<String, String> headers, String body) throws Exception;
    }
}
