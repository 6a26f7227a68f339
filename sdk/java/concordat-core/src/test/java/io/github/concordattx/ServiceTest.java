package io.github.concordattx;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import io.github.concordattx.http.ConcordatHttpClient;
import io.github.concordattx.internal.request.Admission;
import io.github.concordattx.internal.request.Context;
import java.net.http.HttpClient;
import java.util.ArrayList;
import java.util.List;
import java.util.logging.Logger;
import org.junit.jupiter.api.Test;

class ServiceTest {
    private final Service service = Service.builder().signingKeys(Fixtures.KEYS).build();

    @Test
    void aServiceThatHasWrappedNothingFailsARequestThatShouldWrite() throws Exception {
        Admission.HAS_WRAPPED.set(false);
        assertThat(requestWithoutWork()).startsWith("failed rollback-only");

        new ConcordatHttpClient(HttpClient.newHttpClient());
        assertThat(requestWithoutWork()).startsWith("none");
    }

    @Test
    void aServiceNeedsAKeyUnlessItDeclaresOtherwise() {
        Service.Builder builder = Service.builder().signingKeys(SigningKeys.parse(null));
        assertThatThrownBy(builder::build).hasMessageContaining("CONCORDAT_SIGNING_KEYS");

        Service withoutKey = builder.requireKey(false).build();
        assertThatThrownBy(() -> withoutKey.join(Route.ACCEPT, "GET", "/", Fixtures.headers(null)))
                .hasMessageContaining("refused");
    }

    @Test
    void aPathWithADotSegmentIsRefused() throws Exception {
        Route ignoring = Route.ACCEPT.withIncoming(Route.Incoming.IGNORE);
        for (String path : List.of("/a/../b", "/a/./b", "/a/..", "/a/%2e%2E/b", "/a/..;x=1/b", "/a%2F..%2fb")) {
            for (Route route : List.of(Route.ACCEPT, ignoring)) {
                assertThatThrownBy(() -> service.join(route, "GET", path, Fixtures.headers(null)), path)
                        .hasMessageEndingWith("[route-not-enabled]");
            }
            assertThat(service.join(Route.ACCEPT, "GET", path, name -> List.of()))
                    .isNull();
        }

        service.join(Route.ACCEPT, "GET", "/a/.../..b/c./.well-known", Fixtures.headers(null))
                .finish(500);
    }

    @Test
    void aMountedApplicationWithARequestObjectOfItsOwnCannotCommitAlone() {
        IncomingRequest outer = Fixtures.incoming();
        Context context = Context.of(Fixtures.requestOf(outer));
        Work<IncomingRequest, Service.Answered> inner = () -> service.join(Route.ACCEPT, "GET", "/", name -> List.of());

        assertThatThrownBy(() -> Context.call(context, inner)).hasMessageEndingWith("[middleware-twice]");
        assertThat(outer.finish(200).receipts()).startsWith("failed rollback-only");
    }

    @Test
    void refusalsAreLoggedWithinBounds() {
        List<String> lines = new ArrayList<>();
        Logger logger = Logger.getLogger("io.github.concordattx.Service");
        logger.setFilter(entry -> !lines.add(entry.getMessage()));
        try {
            for (String id : "a a <b> c d e f g h i j k l".split(" ", -1)) {
                assertThatThrownBy(() -> service.join(Route.ACCEPT, "GET", "/", name -> List.of(id + ":12345678")))
                        .isInstanceOf(Service.Answered.class);
            }
        } finally {
            logger.setFilter(null);
        }

        assertThat(lines).hasSize(10).allMatch(line -> line.endsWith("[invalid-header]") && !line.contains("<b>"));
        assertThat(lines)
                .filteredOn(line -> line.contains("transaction a is refused"))
                .hasSize(1);
    }

    private String requestWithoutWork() throws Service.Answered {
        Route route = Route.ACCEPT.withIncoming(Route.Incoming.REQUIRE);
        return service.join(route, "GET", "/", Fixtures.headers(null))
                .finish(200)
                .receipts();
    }
}
