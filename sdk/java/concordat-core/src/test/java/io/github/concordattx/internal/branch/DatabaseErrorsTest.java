package io.github.concordattx.internal.branch;

import static org.assertj.core.api.Assertions.assertThat;

import io.github.concordattx.Fixtures;
import io.github.concordattx.internal.support.Json;
import io.github.concordattx.internal.wire.Failure;
import java.io.IOException;
import java.sql.SQLException;
import java.util.Map;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.MethodSource;

class DatabaseErrorsTest {
    private static final Map<String, Failure.Kind> CONFLICTS = Map.of(
            "lock-timeout", Failure.Kind.LOCK_TIMEOUT,
            "deadlock", Failure.Kind.DEADLOCK,
            "serialization", Failure.Kind.SERIALIZATION_FAILURE,
            "other", Failure.Kind.OTHER_CONFLICT);

    static Stream<Json> cases() throws IOException {
        return Fixtures.shared("database-errors.json").at("/errors").elements();
    }

    @ParameterizedTest
    @MethodSource("cases")
    void errorsAreClassifiedAsInTheOtherLibraries(Json c) {
        int number = c.at("/number").value() instanceof Number n ? n.intValue() : 0;
        Dialect dialect = number == 0 ? new Postgres(null, null, null) : new Mysql(null, null, null);
        SQLException error =
                new SQLException(c.at("/name").text(), c.at("/state").text(), number);

        Failure failure = dialect.classify(error);
        assertThat(failure == null ? null : failure.kind())
                .isEqualTo(CONFLICTS.get(c.at("/conflict").text()));
        assertThat(dialect.canFollowCommit(error)).isEqualTo(c.at("/ambiguous").value() != null);
        assertThat(dialect.reportsRollback(error)).isEqualTo(c.at("/rollback").value() != null);
    }

    @Test
    void aMysqlErrorWithoutANumberComesFromTheDriverAndMayHideACommit() {
        assertThat(new Mysql(null, null, null).canFollowCommit(new SQLException("interrupted", "S1000")))
                .isTrue();
    }
}
