package io.github.concordattx.internal.wire;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import io.github.concordattx.Fixtures;
import io.github.concordattx.internal.support.Json;
import java.io.IOException;
import java.util.Optional;
import org.junit.jupiter.api.Test;

class SigningTest {
    private final Json vectors = Fixtures.shared("headers.json");
    private final Keys keys = Keys.parse(String.join(" , ", Fixtures.strings(vectors.at("/keys"))));

    SigningTest() throws IOException {}

    @Test
    void verifiesTheSharedRequests() {
        assertThat(vectors.at("/requests").elements()).isNotEmpty().allSatisfy(vector -> {
            String header = vector.at("/header").text();
            String method = vector.at("/method").text();
            long now = Long.parseLong(vector.at("/now").text());
            if (vector.at("/valid").value().equals(true)) {
                SignedHeader verified = Signing.verify(method, header, keys, now);
                assertThat(verified.value()).isEqualTo(header);
                if (vector.at("/waits").value() != null) {
                    assertThat(verified.terms().waits().word())
                            .isEqualTo(vector.at("/waits").text());
                    assertThat(verified.terms().began())
                            .isEqualTo(Long.parseLong(vector.at("/began").text()));
                }
            } else {
                assertThatThrownBy(() -> Signing.verify(method, header, keys, now))
                        .isInstanceOf(IllegalArgumentException.class);
            }
        });
    }

    @Test
    void verifiesAndSignsTheSharedResponses() {
        assertThat(vectors.at("/responses").elements()).isNotEmpty().allSatisfy(vector -> {
            SignedHeader request = Signing.verify("POST", vector.at("/request").text(), keys, 1_800_000_000_000L);
            String header = vector.at("/header").text();
            Optional<String> expected =
                    vector.at("/valid").value().equals(true) ? Optional.of(header) : Optional.empty();
            assertThat(request.verifyResponse(header).map(request::signResponse))
                    .isEqualTo(expected);
        });
    }

    @Test
    void aShortKeyIsRefusedAndNotPrinted() {
        assertThatThrownBy(() -> Keys.parse("hunter2"))
                .hasMessageContaining("CONCORDAT_SIGNING_KEYS")
                .hasMessageNotContaining("hunter2");
    }
}
