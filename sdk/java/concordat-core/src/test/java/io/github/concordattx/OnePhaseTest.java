package io.github.concordattx;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.sun.net.httpserver.HttpServer;
import io.github.concordattx.internal.request.Context;
import io.github.concordattx.internal.support.Timers;
import io.github.concordattx.internal.wire.RunState;
import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.MethodSource;

/** Injects events during a one-phase commit, which the black-box suite in test/sdk cannot time precisely. */
class OnePhaseTest {
    private static final String STATUS =
            "{\"cluster_id\": \"c\", \"ready\": true, \"leader\": \"n1\", \"index\": \"1\"}";

    private final FakePostgres database = new FakePostgres();
    private final DataSource source = new ConcordatDataSource(database.pool).withPlainPool(true);
    private final List<Outcome> outcomes = new ArrayList<>();
    /** The paths of all requests sent to the cluster, except status requests. */
    private final List<String> posted = new CopyOnWriteArrayList<>();

    private HttpServer node;
    private Transaction transaction;
    private RunState run;

    @BeforeEach
    void startNode() throws IOException {
        node = HttpServer.create(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0), 0);
        node.createContext("/", exchange -> {
            if (exchange.getRequestMethod().equals("POST")) {
                posted.add(exchange.getRequestURI().getPath());
            }
            exchange.sendResponseHeaders(200, 0);
            exchange.getResponseBody().write(STATUS.getBytes(UTF_8));
            exchange.close();
        });
        node.start();

        String url = "http://127.0.0.1:" + node.getAddress().getPort();
        Concordat client = Concordat.builder().nodes(List.of(url)).build();
        transaction = client.transaction().maxRetries(10);
        transaction = transaction.onePhaseCommit(true);
    }

    @AfterEach
    void stopNode() {
        node.stop(0);
        assertThat(database.inUse).hasValue(0);
    }

    private void write() throws SQLException {
        run = Context.currentRequest().run;
        Concordat.afterCompletion(outcomes::add);
        try (Connection connection = source.getConnection();
                Statement statement = connection.createStatement()) {
            statement.execute("UPDATE 1");
        }
    }

    private void duringCommit(Action<SQLException> event) {
        database.interceptor = sql -> {
            if (sql.endsWith("COMMIT")) {
                event.run();
            }
        };
    }

    private void checkCommitted(Result<Void> result) {
        assertThat(result.onePhase()).isTrue();
        assertThat(outcomes).containsExactly(Outcome.COMMIT);
        assertThat(posted).isEmpty();
    }

    private void checkUnknown() {
        assertThatThrownBy(() -> transaction.run(this::write))
                .isInstanceOfSatisfying(
                        ConcordatException.UnknownOutcome.class,
                        e -> assertThat(e.reason()).isEqualTo("ONE_PHASE"));
        assertThat(outcomes).last().isEqualTo(Outcome.UNDECIDED);
    }

    @Test
    void aTimeoutComesTooLate() throws SQLException {
        duringCommit(() -> run.checkTimeoutOf(Timers.now()));
        checkCommitted(transaction.run(this::write));
        assertThat(run.hasTimedOut()).isTrue();
    }

    @Test
    void anInterruptComesTooLateAndIsKept() throws SQLException {
        duringCommit(() -> Thread.currentThread().interrupt());
        Result<Void> result = transaction.run(this::write);
        assertThat(Thread.interrupted()).isTrue();
        checkCommitted(result);
    }

    @Test
    void aConnectionWithoutAStatementIsNoSecondBranch() throws SQLException {
        FakePostgres unused = new FakePostgres();
        DataSource other = new ConcordatDataSource(unused.pool).withPlainPool(true);
        checkCommitted(transaction.run(() -> {
            write();
            other.getConnection().close();
        }));
        assertThat(unused.inUse).hasValue(0);
    }

    static Stream<SQLException> errorsThatProveNothing() {
        return Stream.of(
                new SQLException("the driver has reconnected", "08S02"),
                new SQLException("the server shuts down", "57P01"),
                new SQLException("no SQLSTATE"),
                new SQLException("the driver is out of memory", "53200", new OutOfMemoryError()));
    }

    @ParameterizedTest
    @MethodSource("errorsThatProveNothing")
    void someErrorsLeaveTheOutcomeUnknownEvenIfTheRollbackSucceeds(SQLException error) {
        duringCommit(() -> {
            throw error;
        });
        checkUnknown();
        assertThat(database.trips).containsOnlyOnce("UPDATE 1").endsWith("ROLLBACK");
        assertThat(posted).isEmpty();
    }

    @Test
    void aConflictIsNotRetriedIfItsRollbackFails() {
        database.interceptor = sql -> {
            if (sql.endsWith("COMMIT") || sql.equals("ROLLBACK")) {
                throw new SQLException("the server is crashing", "40001");
            }
        };
        checkUnknown();
        assertThat(database.trips).containsOnlyOnce("UPDATE 1").contains("abort");
    }

    @Test
    void aBugOfTheDriverLeavesTheOutcomeUnknown() {
        duringCommit(() -> {
            throw new IllegalStateException("a bug");
        });
        checkUnknown();
        assertThat(database.trips).contains("abort");
    }

    /** A run cut short by the deadline normally reports the previous run's conflict, which implies a rollback. */
    @Test
    void anEarlierConflictDoesNotHideAnUnknownOutcome() {
        transaction = transaction.timeout(Duration.ofSeconds(60)).deadline(Duration.ofSeconds(50));
        duringCommit(() -> {
            if (outcomes.isEmpty()) {
                throw new SQLException("a serialization failure", "40001");
            }
            run.checkTimeoutOf(Timers.now());
            throw new SQLException("the connection is lost", "08006");
        });
        checkUnknown();
        assertThat(outcomes).containsExactly(Outcome.ABORT, Outcome.UNDECIDED);
    }
}
