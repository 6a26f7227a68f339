package io.github.concordattx.grpc;

import static org.assertj.core.api.Assertions.assertThat;

import io.github.concordattx.Fixtures;
import io.github.concordattx.internal.support.Json;
import io.grpc.Status;
import java.io.IOException;
import java.util.stream.Stream;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.MethodSource;

class WireTest {
    static Stream<Json> cases() throws IOException {
        return Fixtures.shared("reports.json").at("/grpc").elements();
    }

    @ParameterizedTest
    @MethodSource("cases")
    void codesHaveTheSharedStatuses(Json c) {
        Status status = Status.Code.valueOf(c.at("/code").text()).toStatus();
        assertThat(Wire.callToHttp(status)).hasToString(c.at("/call").toString());
        assertThat(Wire.toHttp(status)).hasToString(c.at("/end_of_hold").toString());
    }
}
