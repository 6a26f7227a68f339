package io.github.concordattx.internal.cluster;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.catchThrowable;

import io.github.concordattx.Fixtures;
import io.github.concordattx.internal.support.Json;
import java.io.IOException;
import org.junit.jupiter.api.Test;

class IdentityTest {
    @Test
    void agreesWithTheSharedIdentities() throws IOException {
        Json cases = Fixtures.shared("identities.json");

        assertThat(Fixtures.strings(cases.at("/nodes"))).isNotEmpty().allMatch(IdentityTest::isNode);
        assertThat(Fixtures.strings(cases.at("/others"))).isNotEmpty().noneMatch(IdentityTest::isNode);
    }

    private static boolean isNode(String id) {
        return catchThrowable(() -> Credentials.verifyNode(id, "")) == null;
    }
}
