package io.github.concordattx;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import io.github.concordattx.internal.branch.Dialect;
import io.github.concordattx.internal.support.Timers;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.function.Function;
import javax.sql.DataSource;
import org.h2.jdbcx.JdbcDataSource;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

class TestModeTest {
    private final TestMode mode = new TestMode();
    private final Transaction transaction = mode.client().transaction();
    private final JdbcDataSource h2 = new JdbcDataSource();
    private final DataSource source = ConcordatDataSource.ofAnyDatabase(h2);

    @BeforeEach
    void createTable() throws SQLException {
        h2.setURL("jdbc:h2:mem:" + UUID.randomUUID() + ";DB_CLOSE_DELAY=-1");
        execute("CREATE TABLE t (n int)");
    }

    private void execute(String sql) throws SQLException {
        try (Connection connection = source.getConnection();
                Statement statement = connection.createStatement()) {
            statement.execute(sql);
        }
    }

    private List<String> rows() throws SQLException {
        try (Connection connection = h2.getConnection()) {
            return Dialect.run(connection, "SELECT n FROM t");
        }
    }

    @Test
    void aForcedRetryRepeatsOnlyTheSideEffects() throws SQLException {
        List<String> events = new ArrayList<>();
        mode.forceRetry(true);
        transaction.maxRetries(1).run(() -> {
            events.add("run");
            execute("INSERT INTO t VALUES (1)");
            Concordat.addPayload("kv", "{\"n\": [1.50, null, \"a\"]}");
            Concordat.afterCommit(() -> events.add("commit"));
        });
        transaction.run(() -> events.add("once"));

        assertThat(events).containsExactly("run", "run", "commit", "once");
        assertThat(rows()).containsExactly("1");
        assertThat(mode.payloads()).containsExactly(new TestMode.Payload("kv", "{\"n\":[1.50,null,\"a\"]}"));
    }

    @Test
    void aRunSurvivesAPauseInADebugger() throws SQLException {
        mode.forceRetry(true);
        Duration instant = Duration.ofMillis(1);
        transaction.maxRetries(1).timeout(instant).deadline(instant).run(() -> {
            Timers.sleep(5);
            execute("INSERT INTO t VALUES (1)");
        });
        assertThat(rows()).containsExactly("1");
    }

    @Test
    void aConflictIsRetried() {
        List<String> runs = new ArrayList<>();
        assertThatThrownBy(() -> transaction.maxRetries(1).run(() -> {
                    runs.add("run");
                    throw new ConcordatException.Conflict("id", "a deadlock", "", null);
                }))
                .isInstanceOf(ConcordatException.Conflict.class);
        assertThat(runs).hasSize(2);
    }

    @Test
    void aRequestOfATestClientJoinsTheRun() throws Exception {
        assertThatThrownBy(() -> transaction.run(() -> post(409))).hasMessageEndingWith("[test-request-failed]");
        assertThatThrownBy(() -> transaction.run(() -> {
                    post(200, 409);
                    throw new IllegalStateException("declined");
                }))
                .hasMessage("declined");
        transaction.run(() -> post(200, 404));
        assertThat(rows()).containsExactly("1");

        assertThatThrownBy(() -> transaction.run(() -> join(null))).hasMessageEndingWith("[route-not-enabled]");
        assertThat(join(Route.ACCEPT.withIncoming(Route.Incoming.REQUIRE))).isNull();
    }

    @Test
    void everyKindOfCallbackKeepsAFailedRequestFromCommitting() {
        List<Runnable> handlers = List.of(
                () -> Concordat.afterCommit(() -> {}),
                () -> Concordat.afterRollback(() -> {}),
                () -> Concordat.afterCompletion(outcome -> {}));
        for (Runnable handler : handlers) {
            assertThatThrownBy(() -> transaction.run(() -> {
                        IncomingRequest request = join(Route.ACCEPT);
                        request.run(handler::run);
                        request.finish(410);
                    }))
                    .hasMessageEndingWith("[test-request-failed]");
        }
    }

    private static IncomingRequest join(Route route) throws Service.Answered {
        return Service.builder().testMode(true).build().join(route, "POST", "/", name -> List.of());
    }

    private void post(int... statuses) throws Exception {
        for (int status : statuses) {
            IncomingRequest request = join(Route.ACCEPT);
            request.run(() -> execute(status == 404 ? "SELECT 1" : "INSERT INTO t VALUES (1)"));
            request.finish(status);
        }
    }

    @Test
    void anotherUserNeedsAPoolUnlessItsWorkMayCommitAlone() throws SQLException {
        execute("CREATE USER clerk PASSWORD 'secret' ADMIN");
        Action<SQLException> withCredentials = () -> {
            try (Connection connection = source.getConnection("clerk", "secret")) {
                Dialect.run(connection, "INSERT INTO t VALUES (1)");
            }
        };
        assertThatThrownBy(() -> transaction.run(withCredentials)).hasMessageEndingWith("[not-wrapped]");

        JdbcDataSource pool = new JdbcDataSource();
        pool.setURL(h2.getURL());
        pool.setUser("clerk");
        pool.setPassword("secret");
        DataSource clerks = ConcordatDataSource.ofAnyDatabase(pool);
        Action<SQLException> withPool = () -> {
            try (Connection connection = clerks.getConnection();
                    Statement statement = connection.createStatement()) {
                statement.execute("INSERT INTO t VALUES (2)");
            }
        };

        transaction.run(withPool);
        assertThatThrownBy(() -> transaction.run(() -> {
                    withPool.run();
                    Concordat.outside(withCredentials);
                    throw new IllegalStateException("declined");
                }))
                .hasMessage("declined");
        assertThat(rows()).containsExactlyInAnyOrder("1", "2");
    }

    @Test
    void aFailedRunLeavesNothing() throws SQLException {
        assertThatThrownBy(() -> transaction.run(() -> {
                    execute("INSERT INTO t VALUES (1)");
                    Concordat.setRollbackOnly("declined");
                }))
                .isInstanceOf(ConcordatException.RollbackOnly.class)
                .hasMessageContaining("declined");
        assertThat(rows()).isEmpty();
    }

    @Test
    void aLocalRollbackDropsOnlyTheCallbacksOfTasksThatItHasStarted() throws InterruptedException {
        List<String> ran = new ArrayList<>();
        Function<String, Thread> task =
                name -> new Thread(Concordat.propagate(() -> Concordat.afterCommit(() -> ran.add(name))));
        transaction.run(() -> {
            Thread earlier = task.apply("earlier");
            LocalScope scope = LocalScope.begin();
            for (Thread thread : List.of(earlier, task.apply("inside"))) {
                thread.start();
                thread.join();
            }
            scope.rolledBack();
        });
        assertThat(ran).containsExactly("earlier");
    }

    @Test
    void theRollbackOfAConnectionsSecondTransactionCoversItsStart() {
        assertThatThrownBy(() -> transaction.run(() -> {
                    try (Connection connection = source.getConnection()) {
                        connection.setAutoCommit(false);
                        connection.commit();
                        Concordat.addPayload("kv", "{}");
                        connection.rollback();
                    }
                }))
                .hasMessageContaining("would still commit");
    }

    @Test
    void aFunctionThatJoinsCannotChooseAnId() {
        assertThatThrownBy(() -> transaction.run(() -> transaction.id("key").run(() -> {})))
                .hasMessageEndingWith("[wrong-context]");
    }

    @Test
    void aSerializableRunRefusesWhatCannotBeValidated() throws SQLException {
        Transaction serializable = transaction.isolation(Isolation.SERIALIZABLE);
        assertRefused(serializable, () -> Concordat.addPayload("kv", "{}"), "weaker level");
        assertRefused(serializable, Concordat::independentCalls, "one service");
        assertRefused(transaction, () -> serializable.run(() -> {}), "outermost");
        assertThatThrownBy(() -> serializable.submit(Map.of("kv", "{}"))).hasMessageContaining("weaker level");
        assertThat(mode.payloads()).isEmpty();

        serializable.run(() -> serializable.run(() -> execute("INSERT INTO t VALUES (1)")));
        assertThat(rows()).containsExactly("1");
    }

    /** Asserts that the run fails even though its function catches the exception. */
    private static void assertRefused(Transaction outer, Runnable step, String remedy) {
        assertThatThrownBy(() -> outer.run(() -> assertThatThrownBy(step::run).hasMessageContaining(remedy)))
                .isInstanceOf(ConcordatException.RollbackOnly.class)
                .hasMessageContainingAll("serializable", remedy);
    }

    @Test
    void callsTakeNoPartAndAChosenIdCommitsOnce() {
        assertThat(transaction.id("a").call(OutgoingCall::begin).value()).isNull();
        assertThatThrownBy(() -> transaction.id("a").run(() -> {}))
                .isInstanceOf(ConcordatException.AlreadyCommitted.class);
    }
}
