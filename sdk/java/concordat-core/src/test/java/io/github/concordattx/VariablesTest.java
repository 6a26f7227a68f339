package io.github.concordattx;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.junit.jupiter.api.DynamicTest.dynamicTest;

import io.github.concordattx.internal.support.Json;
import java.io.IOException;
import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.util.HashMap;
import java.util.Map;
import java.util.stream.Stream;
import javax.crypto.spec.SecretKeySpec;
import org.assertj.core.api.InstanceOfAssertFactories;
import org.junit.jupiter.api.DynamicTest;
import org.junit.jupiter.api.TestFactory;

class VariablesTest {
    @TestFactory
    Stream<DynamicTest> agreesWithTheSharedVariables() throws IOException {
        return Fixtures.shared("variables.json")
                .at("/cases")
                .elements()
                .map(vector -> dynamicTest(vector.at("/name").text(), () -> check(vector)));
    }

    private static void check(Json vector) {
        Map<String, String> variables = new HashMap<>();
        ((Map<?, ?>) vector.at("/variables").value())
                .forEach((name, value) -> variables.put((String) name, (String) value));

        String error = vector.at("/error").text();
        if (!error.isEmpty()) {
            assertThatThrownBy(() -> Concordat.builder(variables).build())
                    .hasMessageContaining(error)
                    .hasMessageNotContaining("hunter2");
            return;
        }

        Concordat.Builder builder = Concordat.builder(variables);
        assertThat(builder.build()).isNotNull();
        String token = vector.at("/token").text();
        assertThat(builder)
                .extracting("token", "credentials", "ca")
                .containsExactly(
                        token.isEmpty() ? null : token, path(vector.at("/credentials")), path(vector.at("/ca")));
        assertThat(builder)
                .extracting("nodes", InstanceOfAssertFactories.list(URI.class))
                .map(URI::toString)
                .isEqualTo(Fixtures.strings(vector.at("/nodes")));
        assertThat(builder)
                .extracting("signingKeys.keys.keys", InstanceOfAssertFactories.LIST)
                .extracting("secret", SecretKeySpec.class)
                .map(key -> new String(key.getEncoded(), StandardCharsets.US_ASCII))
                .isEqualTo(Fixtures.strings(vector.at("/keys")));
    }

    private static Path path(Json name) {
        return name.text().isEmpty() ? null : Path.of(name.text());
    }
}
