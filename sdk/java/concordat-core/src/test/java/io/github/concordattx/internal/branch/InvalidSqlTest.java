package io.github.concordattx.internal.branch;

import static org.assertj.core.api.Assertions.assertThat;

import io.github.concordattx.Fixtures;
import io.github.concordattx.internal.support.Json;
import java.io.IOException;
import java.sql.SQLException;
import java.util.stream.Stream;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.MethodSource;

class InvalidSqlTest {
    static Stream<Json> cases() throws IOException {
        return Fixtures.shared("reports.json").at("/sql").elements();
    }

    @ParameterizedTest
    @MethodSource("cases")
    void invalidSqlIsToldFromOtherErrors(Json c) {
        SQLException error =
                new SQLException(c.at("/name").text(), c.at("/state").text());
        assertThat(SqlError.isInvalidSql(error)).isEqualTo(c.at("/invalid").value());
    }
}
