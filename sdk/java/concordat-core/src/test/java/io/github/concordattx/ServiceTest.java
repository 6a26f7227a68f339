package io.github.concordattx;

import static org.assertj.core.api.Assertions.assertThat;

import io.github.concordattx.http.ConcordatHttpClient;
import java.net.http.HttpClient;
import org.junit.jupiter.api.Test;

class ServiceTest {
    private final Service service = Service.builder().signingKeys(Fixtures.KEYS).build();

    @Test
    void aServiceThatHasWrappedNothingFailsARequestThatShouldWrite() throws Exception {
        Service.HAS_WRAPPED.set(false);
        assertThat(requestWithoutWork()).startsWith("failed rollback-only");

        new ConcordatHttpClient(HttpClient.newHttpClient());
        assertThat(requestWithoutWork()).startsWith("none");
    }

    private String requestWithoutWork() throws Service.Answered {
        Route route = Route.ACCEPT.withIncoming(Route.Incoming.REQUIRE);
        return service.join(route, "GET", "/", Fixtures.headers(null))
                .finish(200)
                .receipts();
    }
}
