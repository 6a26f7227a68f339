package io.github.concordattx.internal.branch;

import static org.assertj.core.api.Assertions.assertThat;

import io.github.concordattx.FakePostgres;
import io.github.concordattx.Fixtures;
import io.github.concordattx.internal.branch.ErrorTable.Step;
import io.github.concordattx.internal.support.Json;
import io.github.concordattx.internal.wire.Failure;
import io.github.concordattx.internal.wire.Holding;
import io.github.concordattx.internal.wire.RunState;
import io.github.concordattx.internal.wire.Terms;
import io.github.concordattx.internal.wire.Waits;
import java.io.IOException;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.List;
import java.util.Locale;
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
            "interrupted", Failure.Kind.DATABASE_INTERRUPTED,
            "other", Failure.Kind.OTHER_CONFLICT);

    private static final RunState RUN = new RunState(
            RunState.Role.SERVICE,
            new Terms("id", "Run45678", 60_000, 60_000, System.currentTimeMillis() + 60_000, Waits.LONG, 0, false),
            Holding.ON);

    /** An error in the test vectors that all libraries share. */
    record Vector(Json fields) {
        String text(String field) {
            return fields.at("/" + field).text();
        }

        boolean has(String field) {
            return fields.at("/" + field).value() != null;
        }

        Dialect dialect() {
            return dialectFor(has("number"));
        }

        SQLException error() {
            int number = fields.at("/number").value() instanceof Number n ? n.intValue() : 0;
            return new SQLException(text(has("message") ? "message" : "name"), text("state"), number);
        }

        List<Step> steps() {
            return has("step")
                    ? List.of(Step.valueOf(constant(text("step"))))
                    : List.of(Step.BEGIN, Step.STATEMENT, Step.PREPARE);
        }

        ErrorTable.Row rowIn(Step step) {
            return ErrorTable.classify(error(), step, dialect());
        }

        @Override
        public String toString() {
            return text("name");
        }
    }

    private static Dialect dialectFor(boolean isMysql) {
        try {
            Connection connection = new FakePostgres().pool.getConnection();
            return isMysql
                    ? new Mysql(connection, null, new Call(RUN, null), new Effects())
                    : new Postgres(connection, null, new Call(RUN, null), new Effects());
        } catch (SQLException e) {
            throw new AssertionError(e);
        }
    }

    private static String constant(String word) {
        return word.toUpperCase(Locale.ROOT).replace('-', '_');
    }

    static Stream<Vector> vectors() throws IOException {
        return Fixtures.shared("database-errors.json").at("/errors").elements().map(Vector::new);
    }

    @ParameterizedTest
    @MethodSource("vectors")
    void anErrorHasTheKindAndTheNameThatTheOtherLibrariesGiveIt(Vector v) {
        for (Step step : v.steps()) {
            assertThat(v.rowIn(step).kind().name())
                    .as("the kind in %s", step)
                    .isEqualTo(v.has("kind") ? constant(v.text("kind")) : "ORDINARY");

            if (v.has("error")) {
                Failure failure = SqlError.explain(v.error(), step, v.dialect());
                assertThat(failure.toException("id", null).errorName())
                        .as("the name in %s", step)
                        .isEqualTo(v.text("error"));
            }
        }
    }

    @Test
    void everyRowOfTheTableHasAVector() throws IOException {
        assertThat(vectors().flatMap(v -> v.steps().stream().map(v::rowIn))).containsAll(ErrorTable.ROWS);
    }

    @ParameterizedTest
    @MethodSource("vectors")
    void anErrorHasTheConsequencesThatItHasInTheOtherLibraries(Vector v) {
        Failure failure = SqlError.failureOf(v.error(), Step.STATEMENT, v.dialect());
        assertThat(failure != null && failure.isConflict() ? failure.kind() : null)
                .isEqualTo(CONFLICTS.get(v.text("conflict")));

        assertThat(SqlError.hasEndedSession(v.error())).isEqualTo(v.has("disconnects"));
        assertThat(SqlError.canFollowCommit(v.error(), v.dialect())).isEqualTo(v.has("ambiguous"));
        assertThat(SqlError.reportsRollback(v.error(), v.dialect())).isEqualTo(v.has("rollback"));
    }

    @Test
    void aMysqlErrorWithoutANumberComesFromTheDriverAndMayHideACommit() {
        assertThat(SqlError.canFollowCommit(new SQLException("interrupted", "S1000"), dialectFor(/* isMysql= */ true)))
                .isTrue();
    }
}
