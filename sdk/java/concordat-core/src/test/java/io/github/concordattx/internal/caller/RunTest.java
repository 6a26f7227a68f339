package io.github.concordattx.internal.caller;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.sun.net.httpserver.HttpServer;
import io.github.concordattx.Concordat;
import io.github.concordattx.ConcordatException;
import io.github.concordattx.Outcome;
import io.github.concordattx.Transaction;
import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.util.ArrayList;
import java.util.List;
import org.junit.jupiter.api.Test;

class RunTest {
    @Test
    void afterARejectedSubmitOnlyAnAbortCountsAsARollback() throws IOException {
        assertThat(outcomesIfTheReleaseSays("ABORT")).containsExactly(Outcome.ABORT);
        assertThat(outcomesIfTheReleaseSays("OUTCOME_UNSPECIFIED")).containsExactly(Outcome.UNDECIDED);
    }

    /** Returns the outcomes that a run's callbacks receive, given the cluster's response to its Release. */
    private static List<Outcome> outcomesIfTheReleaseSays(String outcome) throws IOException {
        HttpServer node = HttpServer.create(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0), 0);
        node.createContext("/", exchange -> {
            boolean isSubmit = exchange.getRequestURI().getPath().equals("/v1/transactions");
            String body = isSubmit
                    ? "{'details': {'action': 'FAIL', 'rejected': 'true'}}"
                    : "{'cluster_id': 'c', 'ready': true, 'leader': 'n1', 'index': '1', 'outcome': '" + outcome + "'}";
            exchange.sendResponseHeaders(isSubmit ? 403 : 200, 0);
            exchange.getResponseBody().write(body.replace('\'', '"').getBytes(UTF_8));
            exchange.close();
        });
        node.createContext("/v1/transactions/chosen:check", exchange -> {
            exchange.sendResponseHeaders(200, 0);
            exchange.getResponseBody().write("{\"free\": true}".getBytes(UTF_8));
            exchange.close();
        });
        node.start();

        List<Outcome> outcomes = new ArrayList<>();
        try {
            Transaction transaction = Concordat.builder()
                    .nodes(List.of("http://127.0.0.1:" + node.getAddress().getPort()))
                    .build()
                    .transaction()
                    .id("chosen");
            assertThatThrownBy(() -> transaction.run(() -> {
                        Concordat.addPayload("kv", "1");
                        Concordat.afterCompletion(outcomes::add);
                    }))
                    .isInstanceOf(ConcordatException.class);
        } finally {
            node.stop(0);
        }
        return outcomes;
    }
}
